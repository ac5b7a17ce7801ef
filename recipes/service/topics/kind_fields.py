"""Finds the field that ``match=`` names in a handler's models, from their JSON schema. No I/O.

With aliases, a field has up to three names: the one that its model reads, its serialization alias, and its name in
Python. A publish uses the serialization alias if the value can be read back that way, and otherwise the name in Python.

If an alias makes a model read the field under one name and publish it under another, ``match`` accepts either name,
provided that each such handler has only one kind. For several kinds, use ``Field(alias=...)``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from recipes.service.topics.ambiguous_unions import Schema, union_members

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_PUBLISHED_AS = "x-published-as"


class KindField(NamedTuple):
    """A field of one model: the names under which it is read and published, and the constants that it allows."""

    read_as: str
    published_as: str
    kinds: list[object]


def kind_fields(adapter: TypeAdapter[Any], name: str) -> Iterator[KindField | None]:
    """Yield the field with this name of a model, or of each model of a union. Yield None for a model without it."""
    schema = _json_schema(adapter)
    definitions = schema.get("$defs", {})
    for properties in _properties(schema):
        fields = [
            KindField(read_as, field.get(_PUBLISHED_AS, read_as), _constants(field, definitions))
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
