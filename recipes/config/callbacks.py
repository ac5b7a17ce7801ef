"""Change callbacks. They run sequentially, in the order of the changes, in a dedicated task."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Generic, TypeAlias

from recipes._base.callables import called_by, check_callback, perform_in_task, run_in_background
from recipes._base.lifecycle import Condition, start_detached
from recipes._base.loggers import get_logger
from recipes.client.event_loops.background import call_user_code
from recipes.client.event_loops.forking import keep
from recipes.config.binding import Model
from recipes.config.model_tree import parts_of

logger = get_logger(__name__)

Callback: TypeAlias = Callable[..., Awaitable[None] | None]

CHANGES_MAX = 100
"""Maximum number of queued changes. If the callbacks fall further behind, the newest two are coalesced."""


class Callbacks(Generic[Model]):
    """The change callbacks of one configuration.

    Args:
        key: The configuration key, used in log messages.
    """

    def __init__(self, key: str) -> None:
        self._key = key
        self._functions: list[tuple[str | None, Callback]] = []
        self._changes: deque[tuple[Model, Model]] = deque()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._is_calling = False
        self._finished = Condition()

    def add(self, field: str | None, function: Callback) -> None:
        """Register a callback for changes to a field, or for any change if ``field`` is None."""
        self._functions.append((field, check_callback("callback", function, "old", "new")))

    def tell(self, old: Model, new: Model) -> None:
        """Queue a change for the callbacks."""
        if not self._functions:
            return
        if len(self._changes) >= CHANGES_MAX:
            old, _ = self._changes.pop()
        self._changes.append((old, new))
        self._changed.set()

    async def wait_until_idle(self) -> None:
        """Wait until the callbacks of all queued changes have returned."""
        while self._changes or self._is_calling:
            await self._finished.wait()

    def drop_changes(self) -> None:
        """Discard the changes that were still queued when the callbacks were closed."""
        self._changes.clear()

    def start(self) -> None:
        """Start the task that runs the callbacks."""
        self._task = start_detached(self._run())

    def forget(self) -> None:
        """Drop the parent's task in a forked child."""
        keep(self._task)
        self._task = None

    async def close(self) -> None:
        """Stop running callbacks. A running callback is cancelled and awaited, unless it is the caller."""
        task = self._task
        self._task = None
        if task is None:
            return
        if called_by.get() is self:
            self._changed.set()
            run_in_background(task)
        else:
            task.cancel()
            await asyncio.wait({task})

    async def _run(self) -> None:
        """Run callbacks until closed. An exception is logged and does not affect other callbacks."""
        called_by.set(self)
        task = asyncio.current_task()
        self._changed = asyncio.Event()  # bound to this loop; a forked child has a new one
        if self._changes:
            self._changed.set()
        while self._task is task:
            self._is_calling = False
            self._finished.notify_all()
            await self._changed.wait()
            self._is_calling = True
            self._changed.clear()
            while self._changes:
                old, new = self._changes.popleft()
                for field, function in list(self._functions):
                    if self._task is not task:
                        return
                    try:
                        await self._call(field, function, old, new)
                    except Exception:
                        logger.exception("configuration %s: a callback for %s failed", self._key, field or "changes")

    @staticmethod
    async def _call(field: str | None, function: Callback, old: Model, new: Model) -> None:
        if change := await call_user_code(_change, field, old, new):  # a field may be a property
            await perform_in_task(function, *change)


def _change(field: str | None, old: object, new: object) -> tuple[object, object] | None:
    before, after = (old, new) if field is None else (field_of(old, field), field_of(new, field))
    return (before, after) if before != after else None


def field_of(value: object, path: str) -> object:
    """Return a field by its dotted path, or None if an optional group, a union or a container lacks it.

    >>> field_of({"db": {"host": "h"}}, "db.host")
    'h'
    """
    for name in path.split("."):
        if isinstance(value, dict) or type(value) in (list, tuple):
            items = parts_of(value) or {}
            value = items.get(name, items.get(int(name)) if name.isdecimal() else None)
        elif hasattr(type(value), name):  # a property's own AttributeError must surface
            value = getattr(value, name)
        else:
            value = getattr(value, name, None)
    return value
