"""Resolves a dotted field name to a path, although the keys of a dictionary may contain dots themselves."""

from __future__ import annotations

from collections.abc import Mapping

from recipes.client.types import Json
from recipes.config.documents.document import Path, has_field, value_at
from recipes.config.documents.model_tree import declared_fields
from recipes.config.json_schema.field_type import FieldType
from recipes.config.json_schema.schema import Schema, rules_at


def path_of(name: str, plain: Json, schema: Schema, value: object = None) -> Path:
    """Return the path that a dotted name means. The stored keys decide first, and then the schema and the value.

    Raises:
        ValueError: The name could mean a new key with dots or a new group.

    >>> path_of("limits.example.com", {"limits": {"example.com": 5}}, {}), path_of("db.port", None, {})
    (('limits', 'example.com'), ('db', 'port'))
    """
    rest = tuple(name.split("."))
    path: Path = ()
    while rest:
        length = _key_length(path, rest, plain, schema, value) if len(rest) > 1 else 1
        path += (".".join(rest[:length]),)
        rest = rest[length:]
    return path


def path_in_use(name: str, plain: Json, schema: Schema) -> Path:
    """Like :func:`path_of`, but spelled as the value that programs read, which may have an alias or another case."""
    return FieldType.of(schema).stored_path(plain, path_of(name, plain, schema))


def _key_length(parent: Path, rest: Path, plain: Json, schema: Schema, value: object) -> int:
    """Return how many of the remaining segments form the next key."""
    group = value_at(plain, parent)
    if has_field(group, rest):
        return 1
    stored = group if isinstance(group, dict) else {}
    keys = {length: ".".join(rest[:length]) for length in range(1, len(rest) + 1)}
    for length, key in reversed(keys.items()):
        can_hold_remainder = length == len(rest) or isinstance(stored.get(key), dict | list)
        if key in stored and can_hold_remainder:
            return length
    may_be_model = value is None or isinstance(value, Mapping) or bool(declared_fields(value))
    for length, key in keys.items():
        path = (*parent, key, *rest[length:])
        owner = FieldType.of(schema).at(path[:-1])
        kind = owner.at(path[-1:])
        # A single value cannot be a whole entry of a mapping of models, so its name ends in a misspelled field.
        is_model = not kind.is_raw and all("properties" in one or one.get("type") == "null" for one in kind.rules)
        if rules_at(schema, path) and (may_be_model or not is_model or owner.declares(path[-1])):
            return length
    example = next((key for key in stored if "." in key), None)
    has_groups = any(isinstance(value, dict) for value in stored.values())
    uses_dotted_keys = example is not None and not has_groups
    if len(rest) > 1 and uses_dotted_keys and not rules_at(schema, (*parent, rest[0])):
        raise ValueError(
            f"the dots in {keys[len(rest)]!r} could be part of a new key, like {example!r}, or separate nested fields: "
            f"set {'.'.join(parent) or 'the document'} as a whole"
        )
    return 1
