"""Finds the part of an annotation that makes pydantic reject every JSON payload. No I/O.

Only required fields count. The search ends at a union, a container or the application's own validator, because any of
those may accept some payloads.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

_PYTHON_ONLY = {"is-instance": "an arbitrary class", "is-subclass": "a class object", "callable": "a function"}
_WRAPPERS = ("definitions", "function-after", "model", "dataclass")


def find_unreadable(core_schema: Mapping[str, Any]) -> str | None:
    """Return which part of a pydantic core schema cannot be read from JSON, and why, or None."""
    definitions = {one["ref"]: one for one in core_schema.get("definitions", ())}
    pending = [("its type", "", core_schema)]
    while pending:
        subject, path, schema = pending.pop()
        kind = schema["type"]
        if reason := _PYTHON_ONLY.get(kind) or _why_not_instantiable(schema):
            return f"{subject} is {reason}"
        if kind == "definition-ref" and schema["schema_ref"] in definitions:
            # Follow each reference only once, because a model may refer to itself.
            pending.append((subject, path, definitions.pop(schema["schema_ref"])))
        elif kind in _WRAPPERS and not schema.get("custom_init"):
            pending.append((subject, path, schema["schema"]))
        for name, field in _required_fields(schema).items():
            pending.append((f"its field {path + name!r}", f"{path}{name}.", field["schema"]))
    return None


def _why_not_instantiable(schema: Mapping[str, Any]) -> str | None:
    from pydantic import BaseModel

    if schema["type"] not in ("model", "dataclass"):
        return None
    model = schema["cls"]
    if model is BaseModel:
        return "BaseModel, which has no fields"
    # A class with its own `__new__` may return an instance of a subclass.
    return "an abstract class" if inspect.isabstract(model) and model.__new__ is object.__new__ else None


def _required_fields(schema: Mapping[str, Any]) -> dict[str, Any]:
    if schema["type"] == "dataclass-args":
        return {field["name"]: field for field in schema["fields"] if field.get("init", True)}
    if schema["type"] in ("model-fields", "typed-dict"):
        return {name: field for name, field in schema["fields"].items() if field.get("required", True)}
    return {}
