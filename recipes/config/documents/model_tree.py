"""Walks and copies instances of the application's model: pydantic models, dataclasses, dictionaries and lists."""

from __future__ import annotations

import copy
import dataclasses
import sys
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple, TypeVar, cast

import pydantic
from pydantic.fields import FieldInfo

T = TypeVar("T")

SCALARS = frozenset((str, int, float, bool, type(None)))
"""The scalar types, which contain no further values. Most values have one of them."""


def is_settings(kind: type) -> bool:
    """Return whether a class is a pydantic-settings model, without importing that optional package."""
    module = sys.modules.get("pydantic_settings")
    return module is not None and issubclass(kind, module.BaseSettings)


class DeclaredField(NamedTuple):
    """A field of a model or a dataclass.

    Attributes:
        key: Its name in documents.
        is_required: Whether it lacks a default.
        factory: Its default factory, unless that depends on other fields.
        is_shown: Whether it appears in both ``repr()`` and dumps.
    """

    key: str
    is_required: bool
    factory: Callable[[], object] | None
    is_shown: bool


def declared_fields(value: object) -> Mapping[str, DeclaredField]:
    """Return the fields that a document can set in a model or a dataclass, by attribute name."""
    kind: type = type(value)
    return _fields_of(kind)


@lru_cache(maxsize=1024)
def _fields_of(kind: type) -> Mapping[str, DeclaredField]:
    if issubclass(kind, pydantic.BaseModel):
        return {name: _declared(name, info) for name, info in kind.model_fields.items()}
    if not dataclasses.is_dataclass(kind):
        return {}
    fields = {}
    for field in dataclasses.fields(kind):
        info = getattr(kind, "__pydantic_fields__", {}).get(field.name, field.default)
        if isinstance(info, FieldInfo):
            fields[field.name] = _declared(field.name, info)
        elif field.init:
            factory = None if field.default_factory is dataclasses.MISSING else field.default_factory
            is_required = info is dataclasses.MISSING and factory is None
            fields[field.name] = DeclaredField(field.name, is_required, factory, field.repr)
    return fields


def _declared(name: str, info: FieldInfo) -> DeclaredField:
    alias = info.validation_alias
    choices = alias.choices if isinstance(alias, pydantic.AliasChoices) else [alias]
    key = next((choice for choice in choices if isinstance(choice, str)), name)
    # Use `getattr`, because this attribute exists only since pydantic 2.10.
    is_derived = getattr(info, "default_factory_takes_validated_data", False)
    factory = cast("Callable[[], object] | None", None if is_derived else info.default_factory)
    return DeclaredField(key, info.is_required(), factory, info.repr and not info.exclude)


def parts_of(value: Any) -> dict[Any, object] | None:
    """Return the fields or items of a value by attribute name, key or index, or None for a scalar.

    Unlike reading an attribute, this raises no warning for a deprecated field.
    """
    if isinstance(value, dict):
        return value
    if type(value) in (list, tuple):
        return dict(enumerate(value))
    if isinstance(value, pydantic.BaseModel):
        return vars(value) | (value.__pydantic_extra__ or {})
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return None


def with_parts(value: T, parts: Mapping[Any, object]) -> T:
    """Return a shallow copy with some fields or items replaced. No validator runs."""
    if isinstance(value, list | tuple):
        return cast(T, type(value)(parts.get(index, item) for index, item in enumerate(value)))
    result = copy.copy(value)
    items = result if isinstance(result, dict) else getattr(result, "__pydantic_extra__", None) or {}
    for name, part in parts.items():
        if name in items:
            items[name] = part
        elif isinstance(result, pydantic.BaseModel):
            # Write to `__dict__`, because a deprecated field has a descriptor that rejects even `object.__setattr__`.
            vars(result)[name] = part
        else:
            # Use `object.__setattr__`, because a plain assignment would fail on a frozen dataclass.
            object.__setattr__(result, name, part)
    return result


def editable_copy(value: T, _inside: tuple[int, ...] = ()) -> T:
    """Copy the models and containers in a value. Other objects are shared: they may be clients, files or locks.

    >>> original = {"hosts": ["a"]}
    >>> editable_copy(original)["hosts"].append("b")
    >>> original
    {'hosts': ['a']}
    """
    parts = parts_of(value)
    is_compared_by_identity = type(value).__eq__ is object.__eq__
    if parts is None or is_compared_by_identity or id(value) in _inside:
        return copy.copy(value) if isinstance(value, set) else value
    inside = (*_inside, id(value))
    copies = {name: editable_copy(part, inside) for name, part in parts.items() if type(part) not in SCALARS}
    return with_parts(value, copies) if copies else copy.copy(value)


def is_volatile(field: DeclaredField) -> bool:
    """Return whether a field's default factory returns another value at each call."""
    try:
        return field.factory is not None and bool(field.factory() != field.factory())
    except Exception:
        # A factory can fail, for example because an environment variable is missing. In that case the field's value did
        # not come from the factory, so the field is not volatile.
        return False
