"""Subscriptions: a consumer group whose messages are parsed by the handler's annotation."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from inspect import Parameter
from typing import TYPE_CHECKING, Any

from recipes._base.loggers import get_logger
from recipes._base.serialization import validation_summary
from recipes.jobs.queue.retry_filter import RetryFilter
from recipes.pubsub.consumer_group._delivery import Delivery, fail_delivery
from recipes.pubsub.subscriber import Message
from recipes.service.handlers.handler_signature import HandlerSignature, InvalidPayloadError, UnresolvedAnnotationError
from recipes.service.topics.ambiguous_unions import ambiguous_members

if TYPE_CHECKING:
    from pydantic import TypeAdapter

logger = get_logger(__name__)

_UNQUOTED_TYPES = ("null", "boolean", "integer", "number")


class MessageParser:
    """Turns each message into the argument of a ``@subscribe`` function.

    Raises:
        TypeError: The function does not take exactly one message, or its annotation cannot be read from JSON.
    """

    def __init__(self, signature: HandlerSignature) -> None:
        self._signature = signature
        required = [one for one in signature.arguments() if one.default is one.empty]
        receives_nothing = not required and not signature.context
        payloads = [one for one in required if one.annotation is not Message]
        if len(payloads) > 1 or receives_nothing:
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
        if not isinstance(annotation, type):
            self._warn_if_ambiguous(adapter)
        return partial(_parse_json_or_text, adapter)

    def _warn_if_ambiguous(self, adapter: TypeAdapter[Any]) -> None:
        import pydantic

        try:
            schema = adapter.json_schema()
        except pydantic.PydanticInvalidForJsonSchema:  # the application's own validator decides
            return
        options = schema.get("anyOf", ())
        if {"type": "string"} in options and any(one.get("type") in _UNQUOTED_TYPES for one in options):
            logger.warning(
                "%s: text that is valid JSON, such as null or 7, may not arrive as text; annotate the message as str, "
                "or publish a model",
                self._signature.label,
            )
        if members := ambiguous_members(schema):
            logger.warning(
                "%s: %s and %s can have the same JSON, so one may arrive as the other; use models with a discriminator "
                "field, such as kind: Literal['placed'] = 'placed'",
                self._signature.label,
                *members,
            )

    def parse(self, message: Message) -> dict[str, object]:
        """Return the arguments by name, or raise ``InvalidPayloadError``."""
        try:
            return {name: parse(message) for name, parse in self.resolve().items()}
        except ValueError as error:
            raise InvalidPayloadError(validation_summary(error)) from None


def _parse_json_or_text(adapter: TypeAdapter[Any], message: Message) -> object:
    """Validate a payload as JSON, or else as a string: ``publish`` stores strings without quotes."""
    try:
        return adapter.validate_json(message.value)
    except ValueError as json_error:
        try:
            return adapter.validate_json(json.dumps(message.value.decode()))
        except ValueError as text_error:
            if message.value.lstrip().startswith((b"{", b"[", b'"')):
                raise json_error from None
            raise ValueError(f"{validation_summary(json_error)}; as text, {validation_summary(text_error)}") from None


async def settle_without_retry(is_retried: RetryFilter, delivery: Delivery, error: Exception) -> bool:
    """Dead-letter a message whose retry cannot succeed. Return whether it was invalid, which needs no traceback."""
    if isinstance(error, InvalidPayloadError):
        await delivery.reject(f"invalid message: {error}")
    elif not is_retried(error):
        await fail_delivery(delivery, error)
    return isinstance(error, InvalidPayloadError)
