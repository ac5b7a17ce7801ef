"""``match=``: chooses a message's handler by a field of its JSON, such as ``kind``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from recipes._core.handlers.attempt import Handler
from recipes.pubsub.consumer_group.delivery.delivery import Delivery
from recipes.pubsub.subscriber import Message
from recipes.service.handlers.handler_signature import InvalidPayloadError
from recipes.service.topics.ambiguous_unions import Schema, union_members
from recipes.service.topics.group_kinds import Kinds
from recipes.service.topics.subscription import MessageParser

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_PUBLISHED_AS = "x-published-as"


class MissingKindError(InvalidPayloadError):
    """A message lacks the field that ``match=`` names."""


class KindHandler(NamedTuple):
    """One of the functions that share a subscription."""

    label: str
    parser: MessageParser
    handler: Handler[Delivery]


class KindRouter:
    """The handler of each kind.

    Attributes:
        kinds: What the handlers declare.

    Raises:
        TypeError: A handler's annotation declares no kind, or cannot be resolved.
        ValueError: Two handlers declare the same kind.
    """

    def __init__(self, field: str, handlers: Sequence[KindHandler]) -> None:
        self._field = field
        self._expected = f"expected a JSON object with a string or a number in {field!r}"
        self._handlers: dict[object, KindHandler] = {}
        declared = [_declared_fields(field, handler) for handler in handlers]
        aliases: set[str] = set()
        for handler, fields in zip(handlers, declared, strict=True):
            for one in fields:
                aliases |= {one.read_as, one.published_as}
                for kind in one.kinds:
                    self._add(kind, handler)
        usable = [name for name in aliases - {field} if all(_preserves_kind(name, fields) for fields in declared)]
        self.kinds = Kinds((field, *sorted(usable)), frozenset(self._handlers))

    def _add(self, kind: object, handler: KindHandler) -> None:
        if (other := self._handlers.setdefault(kind, handler)) is not handler:
            raise ValueError(
                f"{handler.label} and {other.label} both handle {self._field}={kind!r}: call one from the other, or "
                "give one of them another group="
            )

    def handler_for(self, unmatched: Handler[Delivery], delivery: Delivery) -> Handler[Delivery]:
        """Return the handler of a message's kind, or else ``unmatched``. A message without a kind is rejected."""
        kind = self.kinds.kind_of(delivery.message)
        if kind is None:
            return Handler(self._reject)
        chosen = self._handlers.get(kind)
        return unmatched if chosen is None else chosen.handler

    def parser_for(self, message: Message) -> MessageParser | None:
        """Return the parser of a message's kind, if it has a handler. Without a kind, raise ``MissingKindError``."""
        kind = self.kinds.kind_of(message)
        if kind is None:
            raise MissingKindError(self._expected)
        chosen = self._handlers.get(kind)
        return None if chosen is None else chosen.parser

    async def _reject(self, delivery: Delivery) -> None:
        await delivery.reject(f"invalid message: {self._expected}")


def _declared_fields(field: str, handler: KindHandler) -> list[_KindField]:
    """Return the kind's field in each of the handler's models."""
    adapter = handler.parser.payload_adapter()
    fields = []
    for declared in [None] if adapter is None else _kind_fields(adapter, field):
        if declared is None or not declared.kinds:
            raise TypeError(
                f"{handler.label}: match={field!r} needs a model with a Literal or an enum in that field of "
                f"its JSON, such as {field}: Literal['placed'] = 'placed'"
            )
        fields.append(declared)
    if not _preserves_kind(field, fields):
        raise TypeError(
            f"{handler.label}: match={field!r} names a field that its models publish but do not read, so one kind "
            f"would be parsed as another; declare the field with Field(alias={field!r})"
        )
    return fields


def _preserves_kind(name: str, fields: Sequence[_KindField]) -> bool:
    """Return whether a handler's models parse a message as the kind that it has under this name.

    A model that does not read the name uses its default, which is certain to be right only if there is one kind.
    """
    return all(one.read_as == name for one in fields) or sum(len(one.kinds) for one in fields) == 1


class _KindField(NamedTuple):
    """A field of one model: the names under which it is read and published, and the constants that it allows."""

    read_as: str
    published_as: str
    kinds: list[object]


def _kind_fields(adapter: TypeAdapter[Any], name: str) -> Iterator[_KindField | None]:
    """Yield the field with this name of a model, or of each model of a union. Yield None for a model without it.

    With aliases, a field has up to three names: the one that its model reads, its serialization alias, and its name in
    Python. A publish uses the serialization alias if the value can be read back that way, and otherwise the name in
    Python.

    If an alias makes a model read the field under one name and publish it under another, ``match`` accepts either name,
    provided that each such handler has only one kind. For several kinds, use ``Field(alias=...)``.
    """
    schema = _json_schema(adapter)
    definitions = schema.get("$defs", {})
    for properties in _properties(schema):
        fields = [
            _KindField(read_as, field.get(_PUBLISHED_AS, read_as), _constants(field, definitions))
            for read_as, field in properties.items()
            # A JSON schema may be a bool instead of a dict.
            if isinstance(field, dict) and name in (read_as, field.get(_PUBLISHED_AS))
        ]
        yield max(fields, key=lambda field: field.read_as == name, default=None)


def _properties(schema: Schema) -> Iterator[Schema]:
    """Yield the properties of a model, or of each model of a union."""
    definitions = schema.get("$defs", {})
    for member in union_members(schema, definitions):
        # A union with a discriminator lists its models under "oneOf".
        for model in member.get("oneOf", [member]):
            for alternative in union_members(model, definitions):
                yield alternative.get("properties", {})


def _constants(field: Schema, definitions: Schema) -> list[object]:
    allowed = union_members(field, definitions)
    return [kind for one in allowed for kind in ([one["const"]] if "const" in one else one.get("enum", ()))]


def _json_schema(adapter: TypeAdapter[Any]) -> Schema:
    from pydantic.json_schema import GenerateJsonSchema

    class Generator(GenerateJsonSchema):
        """Adds each field's published name, and accepts other fields whose types have no schema."""

        def generate_inner(self, schema: Any) -> dict[str, Any]:
            # Add each field's name to its schema. Pydantic includes the name only for the fields of a dataclass.
            if schema.get("type") in ("model-fields", "typed-dict"):
                fields = {name: {**field, "name": name} for name, field in schema["fields"].items()}
                schema = {**schema, "fields": fields}
            generated = super().generate_inner(schema)
            if schema.get("type") not in ("model-field", "typed-dict-field", "dataclass-field"):
                return generated
            return {**generated, _PUBLISHED_AS: schema.get("serialization_alias", schema["name"])}

        def handle_invalid_for_json_schema(self, schema: object, error_info: str) -> dict[str, Any]:
            return {}

    return adapter.json_schema(schema_generator=Generator)
