"""Reads from pydantic's core schema under which names each class takes its fields, and with which defaults. No I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from recipes.config.documents.document import Path
from recipes.config.flags import Flag

ABSENT: Any = dataclasses.MISSING
"""Stands for no value at all, since None is a value."""


class InputField(NamedTuple):
    """A field of a model or a dataclass.

    Attributes:
        paths: Where the model looks for it in a document, in that order.
        dump_key: Its name in a dump, or None if it is excluded from dumps.
        default: Its default, if that is a constant. An empty container or a nested model counts as one if its class
            is the default factory.
        factory: Any other default factory. Its result may differ between processes.
        is_required: Whether it has no default, or may be the tag of a union.
    """

    paths: tuple[Path, ...]
    dump_key: str | None
    default: object = ABSENT
    factory: Callable[..., object] | None = None
    is_required: bool = False


InputFields = dict[type, dict[str, InputField]]


def input_fields(core_schema: Mapping[str, Any]) -> InputFields:
    """Return the fields of each class in a model, by attribute name."""
    schemas = {one["cls"]: one for one in _class_schemas(core_schema) if not one.get("root_model")}
    constants = [list, dict, set, tuple, frozenset, Flag, *schemas]
    table: InputFields = {
        Flag: {one.name: InputField(((one.name,),), one.name, one.default) for one in dataclasses.fields(Flag)}
    }
    for kind, schema in schemas.items():
        inner = schema["schema"]
        # A model validator wraps the schema that has the fields, so unwrap it.
        while "fields" not in inner and "schema" in inner:
            inner = inner["schema"]
        fields = inner.get("fields", {})
        named = fields if isinstance(fields, dict) else {one["name"]: one for one in fields}
        table[kind] = {name: _field(name, one, schema.get("config", {}), constants) for name, one in named.items()}
    return table


def accepted_paths(name: str, field: Mapping[str, Any], config: Mapping[str, Any]) -> list[list[str | int]]:
    """Return the paths at which a class looks for a field of its core schema, in that order."""
    alias = field.get("validation_alias")
    if not alias or not config.get("validate_by_alias", True):
        return [[name]]
    is_choice = isinstance(alias[0], list)
    paths: list[list[str | int]] = [[alias]] if isinstance(alias, str) else alias if is_choice else [alias]
    return [*paths, [name]] if config.get("validate_by_name") or config.get("populate_by_name") else paths


def _class_schemas(schema: object) -> Iterator[dict[str, Any]]:
    if isinstance(schema, dict):
        if schema.get("type") in ("model", "dataclass") and "cls" in schema:
            yield schema
        is_default = schema.get("type") == "default"
        schema = [schema.get("schema")] if is_default else list(schema.values())
    for part in schema if isinstance(schema, list | tuple) else ():
        yield from _class_schemas(part)


def _field(name: str, field: Mapping[str, Any], config: Mapping[str, Any], constants: list[type]) -> InputField:
    paths = [tuple(map(str, path)) for path in accepted_paths(name, field, config) if int not in map(type, path)]
    dump_key = None if field.get("serialization_exclude") else field.get("serialization_alias") or name
    schema = field["schema"]
    is_required = schema["type"] != "default" or schema["schema"]["type"] == "literal"
    default, factory = schema.get("default", ABSENT), schema.get("default_factory")
    if factory in constants:
        try:
            default, factory = factory(), None
        except Exception:
            # The default factory fails in this process, so treat the field as required.
            is_required = True
    return InputField(tuple(paths) or ((name,),), dump_key, default, factory, is_required)
