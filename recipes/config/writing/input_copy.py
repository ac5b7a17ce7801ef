"""Copies a document or a model when a write is called, so that the caller's later changes do not reach the store.

The value cannot be serialized at that point, because serializing depends on the stored document and runs the model's
validators. ``deepcopy`` is unsuitable too: a model's private attributes may hold a connection pool, and secrets are
recognized by object identity.
"""

from __future__ import annotations

import dataclasses
from collections import OrderedDict, defaultdict
from copy import copy
from typing import Any

from pydantic import BaseModel


def copy_input(value: Any) -> Any:
    """Return a copy of the containers and models in a value. All other objects are shared with the original."""
    try:
        return _copied(value)
    except RecursionError:
        # The value contains itself, or is nested too deeply. The write reports that later, with a clearer error.
        return value


def _copied(value: Any) -> Any:
    kind = type(value)
    if kind in (str, int, float, bool):
        return value
    if kind in (list, tuple):
        return kind([_copied(item) for item in value])
    if kind in (set, bytearray):
        return copy(value)
    if kind is dict:
        return {name: _copied(item) for name, item in value.items()}
    if kind in (OrderedDict, defaultdict):
        result = copy(value)
        _copy_values(result)
        return result
    if isinstance(value, BaseModel):
        result = copy(value)
        _copy_values(vars(result))
        _copy_values(result.__pydantic_extra__ or {})
        return result
    if dataclasses.is_dataclass(kind):
        result = copy(value)
        for field in dataclasses.fields(result):
            if hasattr(result, field.name):
                object.__setattr__(result, field.name, _copied(getattr(result, field.name)))
        return result
    return value


def _copy_values(entries: dict[Any, Any]) -> None:
    for name, value in entries.items():
        entries[name] = _copied(value)
