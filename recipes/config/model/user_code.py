"""Tells whether work on a document can run any of the application's code. No I/O.

The blocking API runs such code on a pooled thread, because it may block. A model that only declares types and
constraints needs no thread. Every kind of schema that is not listed here counts as running the application's code.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from typing import Any

from pydantic import BaseModel

from recipes.config.documents.model_tree import parts_of

_SCALARS = ("any", "none", "bool", "int", "float", "str", "bytes", "literal", "date", "time", "datetime", "timedelta")
_CLASSES = ("model", "model-fields", "model-field", "dataclass", "dataclass-args", "dataclass-field")
_WRAPPERS = ("list", "dict", "nullable", "default", "definitions", "definition-ref")
_DECLARATIVE = frozenset((*_SCALARS, *_CLASSES, *_WRAPPERS))

_INNER_SCHEMAS = ("schema", "items_schema", "keys_schema", "values_schema", "extras_schema", "extras_keys_schema")

_PLAIN_TYPES = (type(None), bool, int, float, str, bytes, date, time, datetime, timedelta)
# The depth is limited, because a default may contain itself.
_DEFAULT_DEPTH_MAX = 10


def runs_user_code(schema: Mapping[str, Any]) -> bool:
    """Return whether a pydantic core schema may call a validator, a default factory or a constructor."""
    if schema["type"] not in _DECLARATIVE or schema.get("post_init") or schema.get("custom_init"):
        return True
    if schema.get("default_factory") not in (None, list, dict) or not _is_plain(schema.get("default")):
        return True
    if schema.get("cls", object).__new__ is not object.__new__:
        return True
    # A dataclass lists only the names of its fields. Their schemas are in its inner schema.
    fields = () if schema["type"] == "dataclass" else schema.get("fields", ())
    parts = [
        *(schema[name] for name in _INNER_SCHEMAS if name in schema),
        *(fields.values() if isinstance(fields, dict) else fields),
        *schema.get("definitions", ()),
    ]
    return any(runs_user_code(part) for part in parts)


def _is_plain(default: object, depth: int = 0) -> bool:
    """Return whether a default is only data. Each validation makes a deep copy of a mutable one."""
    parts = parts_of(default)
    if parts is None:
        return type(default) in _PLAIN_TYPES
    if depth > _DEFAULT_DEPTH_MAX or getattr(type(default), "__deepcopy__", None) not in (None, BaseModel.__deepcopy__):
        return False
    return all(_is_plain(part, depth + 1) for part in parts.values())
