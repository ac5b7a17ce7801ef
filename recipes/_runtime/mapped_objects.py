"""Finds SQLAlchemy's mapped objects in a payload, and loads their expired fields, without importing SQLAlchemy.

SQLAlchemy expires an attribute by removing it from the object's ``__dict__``, and a commit expires all attributes.
Pydantic serializes that dictionary, so it would silently omit an expired field.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Any

from recipes._runtime.loggers import get_logger

logger = get_logger(__name__)

CLASSES_MAX = 256
"""The size of the caches that are keyed by class."""

REFRESH_BEFORE_COPYING = "call session.refresh() on the original before you copy it"
CHECK_THE_COPY = f"ignore this if your copy leaves them out on purpose, and otherwise {REFRESH_BEFORE_COPYING}"

_SCALARS = frozenset({str, bytes, int, float, bool, type(None)})

_is_checked = ContextVar("recipes_checks_expired_fields", default=True)


def mapped_objects(payload: object) -> Iterator[tuple[object, Any, tuple[str, ...]]]:
    """Yield each mapped object at any depth, with its ``InstanceState`` and the names of its serialized fields.

    This sends no query. If the caller loads fields of the object that it was given, they are searched too.
    The state is None for a partial copy, such as ``row.copy(include=...)``.
    """
    # The dict keeps the visited values alive, so that their IDs stay unique.
    seen: dict[int, object] = {}
    waiting: list[Any] = [payload]
    for value in waiting:
        kind: type = type(value)
        if kind in _SCALARS or (identity := id(value)) in seen:
            continue
        seen[identity] = value
        if (fields := _serialized_fields(kind)) is not None:
            # Fields are read from `__dict__`, because pydantic warns when a deprecated field is read as an attribute.
            attributes = getattr(value, "__dict__", {})
            if "_sa_instance_state" in attributes or "_sa_class_manager" in kind.__dict__:
                yield value, attributes.get("_sa_instance_state"), fields
                waiting += map(attributes.get, fields)
            else:
                for name in fields:
                    field = attributes[name] if name in attributes else getattr(value, name, None)
                    if type(field) not in _SCALARS:
                        waiting.append(field)
            if extra := getattr(value, "__pydantic_extra__", None):
                waiting.append(extra)
        elif isinstance(value, list | tuple | set | frozenset | deque):
            waiting += value
        elif isinstance(value, Mapping):
            waiting += value.values()


@lru_cache(maxsize=CLASSES_MAX)
def _serialized_fields(kind: type) -> tuple[str, ...] | None:
    """Return the names of the fields that a dataclass or a pydantic model serializes, or None for another class."""
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    if hasattr(kind, "model_dump_json"):
        return tuple(name for name, field in getattr(kind, "model_fields", {}).items() if not field.exclude)
    return None


def load_expired_fields(payload: object) -> bool:
    """Load the fields that a flush has expired, and return whether the payload must be serialized again.

    Call this after serializing the payload, because a serializer may load the fields itself.

    Raises:
        ValueError: All fields of an object in the payload are expired, or an expired field cannot be loaded.
    """
    if "sqlalchemy.orm" not in sys.modules or not _is_checked.get():
        return False
    has_loaded = False
    for value, state, fields in mapped_objects(payload):
        if state is None:
            if omitted := omitted_fields(value, fields):
                _warn_once(type(value).__name__, ", ".join(omitted), CHECK_THE_COPY)
            continue
        is_copy = value is not state.obj()
        if not (state.expired_attributes or is_copy):
            continue
        columns = [name for name in fields if name in state.mapper.column_attrs]
        # A shallow copy shares the state of its original, but keeps its own fields when the original expires.
        missing = [name for name in columns if name not in value.__dict__ and not _is_deferred(state, name)]
        expired = [name for name in missing if name in state.expired_attributes]
        if expired and state.dict.keys().isdisjoint(columns):
            raise ValueError(
                f"SQLAlchemy has expired all fields of this {type(value).__name__}, so it would be stored empty: "
                "call session.refresh() on it after the commit, or create its session with expire_on_commit=False"
            )
        if is_copy:
            if lacking := missing if is_copy_of_expired(value, state) else expired:
                _warn_once(type(value).__name__, ", ".join(lacking), CHECK_THE_COPY)
        elif expired:
            if not state.persistent or state.async_session is not None:
                raise ValueError(
                    f"SQLAlchemy has expired some fields of this {type(value).__name__} ({', '.join(expired)}), so it "
                    "would be stored without them: call session.refresh() on it first"
                )
            for name in expired:
                getattr(value, name)
            has_loaded = True
    return has_loaded


def omitted_fields(copy: object, fields: tuple[str, ...]) -> list[str]:
    """Return the fields that a copy without a state lacks. Nothing shows whether they were left out or expired.

    Raises:
        ValueError: It lacks all fields.
    """
    omitted = [name for name in fields if name not in copy.__dict__]
    if omitted and len(omitted) == len(fields):
        raise expired_copy_error(copy)
    return omitted


def expired_copy_error(copy: object) -> ValueError:
    """Return the error for a copy that cannot be published, because its original was expired."""
    return ValueError(
        f"this copy of {type(copy).__name__} lacks the fields that SQLAlchemy had expired: {REFRESH_BEFORE_COPYING}"
    )


def is_copy_of_expired(value: object, state: Any) -> bool:
    """Return whether a mapped object was copied while its original was expired, even if that has been loaded since.

    Such a copy lacks the primary key, which a query cannot defer. Any other field may have been left out on purpose.
    """
    if value is state.obj() or not state.has_identity:
        return False
    mapper = state.mapper
    return any(mapper.get_property_by_column(column).key not in value.__dict__ for column in mapper.primary_key)


def _is_deferred(state: Any, column: str) -> bool:
    """A column that the mapping or a query defers stays marked as expired when the others are loaded again."""
    return state.mapper.column_attrs[column].deferred or column in state.callables


@lru_cache(maxsize=CLASSES_MAX)
def _warn_once(model: str, fields: str, remedy: str) -> None:
    logger.warning(
        "SQLAlchemy has expired some fields of %s (%s), so it is stored without them: %s", model, fields, remedy
    )


@contextmanager
def allowing_expired_fields() -> Iterator[None]:
    """Turn :func:`load_expired_fields` off, for a caller that has reported those fields itself."""
    token = _is_checked.set(False)
    try:
        yield
    finally:
        _is_checked.reset(token)
