"""Subscriptions: a consumer group whose messages are parsed by the handler's annotation."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from inspect import Parameter

from recipes._base.serialization import validation_summary
from recipes.pubsub.consumer_group.group_subscriber import Delivery
from recipes.pubsub.subscriber import Message
from recipes.service.handlers.handler_signature import HandlerSignature, InvalidPayloadError, UnresolvedAnnotationError


class MessageParser:
    """Turns each message into the argument of a ``@subscribe`` function.

    Raises:
        TypeError: The function does not take exactly one message, or its annotation cannot be read from JSON.
    """

    def __init__(self, signature: HandlerSignature) -> None:
        self._signature = signature
        required = [one for one in signature.arguments() if one.default is one.empty]
        receives_nothing = not required and not signature.context
        if len(required) > 1 or receives_nothing:
            raise TypeError(f"{signature.label}: declare one parameter for the message, such as 'event: OrderPlaced'")
        self._required = required
        self._parsers: dict[str, Callable[[Message], object]] | None = None
        with suppress(UnresolvedAnnotationError):
            self.resolve()

    def resolve(self) -> dict[str, Callable[[Message], object]]:
        """Return the parser of each parameter. Raises ``TypeError`` if its annotation still cannot be resolved."""
        if self._parsers is None:
            self._parsers = {one.name: self._parser(one) for one in self._required}
        return self._parsers

    def _parser(self, parameter: Parameter) -> Callable[[Message], object]:
        annotation = self._signature.annotation(parameter)
        if annotation is Message:
            return lambda message: message
        if annotation is bytes:
            return lambda message: message.value
        if annotation is str:
            return lambda message: message.value.decode()
        adapter = self._signature.adapter(parameter)
        return lambda message: adapter.validate_json(message.value)

    def parse(self, message: Message) -> dict[str, object]:
        """Return the arguments by name, or raise ``InvalidPayloadError``."""
        try:
            return {name: parse(message) for name, parse in self.resolve().items()}
        except ValueError as error:
            raise InvalidPayloadError(validation_summary(error)) from None


async def reject_invalid(delivery: Delivery, error: Exception) -> bool:
    """Dead-letter an invalid message immediately, since a retry cannot succeed. Return whether it was one."""
    if isinstance(error, InvalidPayloadError):
        await delivery.reject(f"invalid message: {error}")
    return isinstance(error, InvalidPayloadError)
