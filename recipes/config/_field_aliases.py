"""Lets a schema judge a document that uses aliases, although JSON Schema has only one name for each field. No I/O."""

from __future__ import annotations

from recipes.client.types import Json
from recipes.config._field_type import ACCEPTED_MARK, FieldType
from recipes.config.field_names import field_at
from recipes.config.schema import Schema


def with_main_names(plain: Json, schema: Schema) -> Json:
    """Return a document in which each value that the model reads has its name in the schema.

    An alias that the model ignores, because it finds another name first, stays and is therefore an unknown field.
    """
    return _renamed(plain, FieldType.of(schema)) if has_aliases(schema) else plain


def has_aliases(schema: Schema) -> bool:
    """Return whether a schema may say that a field is read under another name."""
    return ACCEPTED_MARK in repr(schema)


def _renamed(plain: Json, kind: FieldType) -> Json:
    if isinstance(plain, list):
        return [_renamed(item, kind.item(index)) for index, item in enumerate(plain)]
    if not isinstance(plain, dict):
        return plain
    kind = kind.narrowed(plain)
    fields = [field for variant in kind.variants for field in variant.fields]
    main_names = {field.name for field in fields}
    group = dict(plain)
    for field in fields:
        # A schema of 0.8.0 also lists names that the model does not accept.
        is_certain = isinstance(field.rules, dict) and ACCEPTED_MARK in field.rules
        path = field.path_in(plain)
        if not is_certain or path is None or path[0] in main_names:
            continue
        group[field.name] = field_at(plain, path)
        group.pop(path[0], None)
    return {name: _renamed(value, kind.field(name)) for name, value in group.items()}
