"""Subscriptions: a consumer group whose messages are parsed by the handler's annotation."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from recipes._base.serialization import validation_summary
from recipes.pubsub.consumer_group.group_subscriber import Delivery
from recipes.pubsub.subscriber import Message
from recipes.service.handler_signature import HandlerSignature, InvalidPayloadError, Invoke


class MessageHandler:
    """Parses each delivery and calls a ``@subscribe`` function with it.

    Raises:
        TypeError: The function does not take exactly one message, or its annotation cannot be read from JSON.
    """

    def __init__(self, signature: HandlerSignature, invoke: Invoke) -> None:
        self._label = signature.label
        self._invoke = invoke
        required = [one for one in signature.arguments() if one.default is one.empty]
        receives_nothing = not required and not signature.context
        if len(required) > 1 or receives_nothing:
            raise TypeError(f"{self._label}: declare one parameter for the message, such as 'event: OrderPlaced'")
        self._parsers = {
            one.name: self._parser(Any if one.annotation is one.empty else one.annotation) for one in required
        }

    def _parser(self, annotation: Any) -> Callable[[Message], object]:
        import pydantic

        if annotation is Message:
            return lambda message: message
        if annotation is bytes:
            return lambda message: message.value
        if annotation is str:
            return lambda message: message.value.decode()
        try:
            adapter: pydantic.TypeAdapter[object] = pydantic.TypeAdapter(annotation)
        except pydantic.PydanticSchemaGenerationError as error:
            raise TypeError(
                f"{self._label}: {annotation!r} cannot be read from JSON; use a dataclass, a pydantic model or Message"
            ) from error
        return lambda message: adapter.validate_json(message.value)

    def _parse(self, message: Message) -> dict[str, object]:
        try:
            return {name: parse(message) for name, parse in self._parsers.items()}
        except ValueError as error:
            raise InvalidPayloadError(validation_summary(error)) from None

    async def handle_broadcast(self, message: Message) -> None:
        """Handle a message that has no delivery to settle."""
        await self._invoke(None, partial(self._parse, message))

    async def handle(self, delivery: Delivery) -> None:
        """Handle one delivery. An invalid message is dead-lettered immediately, since a retry cannot succeed."""
        try:
            await self._invoke(delivery, partial(self._parse, delivery.message))
        except InvalidPayloadError as error:
            await delivery.reject(f"invalid message: {error}")
