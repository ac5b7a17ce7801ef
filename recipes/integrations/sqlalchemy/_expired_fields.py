"""Loads the fields of a payload's mapped objects that a flush or a commit has expired.

SQLAlchemy expires an attribute by removing it from the object's ``__dict__``. Pydantic serializes that dictionary, so
it would silently omit the field. A column that a query has deferred is not expired, and stays out of the event.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from sqlalchemy import inspect
from sqlalchemy.orm import InstanceState

from recipes._base.loggers import get_logger
from recipes.integrations.sqlalchemy._flushes import reading_own_writes

logger = get_logger("recipes.outbox")

_SCALARS = (str, bytes, int, float, type(None))


class ExpiredFieldLoader:
    """Completes the payloads of one outbox. It warns once for each class whose fields cannot be loaded."""

    def __init__(self) -> None:
        self._warned_of: set[type] = set()

    def load(self, payload: object) -> None:
        """Load the expired fields of the mapped objects in a payload, at any depth. The others cost no query."""
        seen: dict[int, object] = {}  # It keeps the values alive, so that their ids stay unique.
        waiting = [payload]
        while waiting:
            value = waiting.pop()
            if not isinstance(value, _SCALARS) and id(value) not in seen:
                seen[id(value)] = value
                waiting.extend(self._loaded_members(value))

    def _loaded_members(self, value: Any) -> Iterable[object]:
        if isinstance(value, Mapping):
            return value.values()
        if isinstance(value, list | tuple | set | frozenset | deque):
            return value
        if not (fields := _fields_of(value)):
            return ()
        state = inspect(value, raiseerr=False)
        if not isinstance(state, InstanceState):
            return [getattr(value, name, None) for name in fields]
        self._load_fields(value, state, fields)
        return [state.dict.get(name) for name in fields]

    def _load_fields(self, value: object, state: InstanceState[Any], fields: list[str]) -> None:
        expired = [name for name in fields if name in state.expired_attributes and name not in state.dict]
        if not expired:
            return
        if state.session is not None and not state.deleted:
            with reading_own_writes(state.session):
                for name in expired:
                    getattr(value, name)  # The first read loads all columns. Unlike refresh(), it works in a flush.
        elif type(value) not in self._warned_of:
            self._warned_of.add(type(value))
            logger.warning(
                "the outbox cannot load the expired fields of %s (%s), so its event lacks them: %s",
                type(value).__name__,
                ", ".join(expired),
                "publish the object before you delete it"
                if state.was_deleted
                else "add the object to the session, or create its own session with expire_on_commit=False",
            )


def _fields_of(value: Any) -> list[str]:
    """Return the names of the fields that are serialized, if the value is a dataclass or a pydantic model."""
    if dataclasses.is_dataclass(type(value)):
        return [field.name for field in dataclasses.fields(value)]
    if not hasattr(type(value), "model_dump_json"):
        return []
    declared = getattr(type(value), "model_fields", {})
    extra = getattr(value, "__pydantic_extra__", None) or ()
    return [*(name for name, field in declared.items() if not field.exclude), *extra]
