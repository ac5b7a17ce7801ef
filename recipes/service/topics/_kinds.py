"""``match=``: chooses a message's handler by a field of its JSON, such as ``kind``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from recipes._base.instruments import instruments
from recipes._base.loggers import get_logger
from recipes._core.attempt import Handler
from recipes.pubsub.consumer_group._delivery import Delivery
from recipes.service.topics.ambiguous_unions import Schema, union_members
from recipes.service.topics.subscription import MessageParser

if TYPE_CHECKING:
    from pydantic import TypeAdapter

logger = get_logger("recipes.service.topics.subscription")

LOGGED_KINDS_MAX = 100
"""How many ignored kinds a member names in its log, each once."""


class KindHandler(NamedTuple):
    """One of the functions that share a subscription."""

    label: str
    parser: MessageParser
    handler: Handler[Delivery]


class KindRouter:
    """The handler of each kind.

    Raises:
        TypeError: A handler's annotation declares no kind, or cannot be resolved.
        ValueError: Two handlers declare the same kind.
    """

    def __init__(self, field: str, handlers: Sequence[KindHandler]) -> None:
        self._field = field
        self._handlers: dict[object, KindHandler] = {}
        self._logged: set[object] = set()
        for one in handlers:
            for kind in _declared_kinds(field, one):
                if (other := self._handlers.setdefault(kind, one)) is not one:
                    raise ValueError(
                        f"{one.label} and {other.label} both handle {field}={kind!r}: call one from the other, or "
                        "give one of them another group="
                    )

    def handler_for(self, delivery: Delivery) -> Handler[Delivery]:
        """Return the handler of a message's kind, or one that ignores or rejects the message."""
        kind = self._kind_of(delivery)
        if kind is None:
            return Handler(self._reject)
        chosen = self._handlers.get(kind)
        return Handler(self._ignore) if chosen is None else chosen.handler

    def _kind_of(self, delivery: Delivery) -> object:
        import pydantic_core

        try:
            kind = pydantic_core.from_json(delivery.message.value)[self._field]
        except (ValueError, LookupError, TypeError):  # not JSON, or not an object with the field
            return None
        return None if isinstance(kind, list | dict) else kind

    async def _reject(self, delivery: Delivery) -> None:
        await delivery.reject(f"invalid message: expected a JSON object with a string or a number in {self._field!r}")

    async def _ignore(self, delivery: Delivery) -> None:
        topic = delivery.message.topic
        if (metrics := instruments()) is not None:
            labels = {"messaging.destination.name": topic, "messaging.consumer.group.name": delivery.group}
            metrics.ignored_messages.add(1, labels)
        if len(self._logged) < LOGGED_KINDS_MAX and (kind := repr(self._kind_of(delivery))[:80]) not in self._logged:
            self._logged.add(kind)
            logger.info("group %r of topic %r ignores messages with %s=%s", delivery.group, topic, self._field, kind)


def _declared_kinds(field: str, handler: KindHandler) -> Iterator[object]:
    """Yield the values that the handler's model allows in the field, or that the models of its union allow."""
    adapter = handler.parser.payload_adapter()
    schema = {} if adapter is None else _json_schema(adapter)
    definitions = schema.get("$defs", {})
    for member in union_members(schema, definitions):
        for model in member.get("oneOf", [member]):  # a union with a discriminator
            for alternative in union_members(model, definitions):
                allowed = union_members(alternative.get("properties", {}).get(field, {}), definitions)
                kinds = [
                    kind for one in allowed for kind in ([one["const"]] if "const" in one else one.get("enum", ()))
                ]
                if not kinds:
                    raise TypeError(
                        f"{handler.label}: match={field!r} needs a model with a Literal or an enum in that field of "
                        f"its JSON, such as {field}: Literal['placed'] = 'placed'"
                    )
                yield from kinds


def _json_schema(adapter: TypeAdapter[Any]) -> Schema:
    from pydantic.json_schema import GenerateJsonSchema

    class Lenient(GenerateJsonSchema):
        """Other fields may have types without a schema."""

        def handle_invalid_for_json_schema(self, schema: object, error_info: str) -> dict[str, Any]:
            return {}

    return adapter.json_schema(schema_generator=Lenient)
