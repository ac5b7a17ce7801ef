"""Functions that are called after each swap: one after the other, in the order of the swaps, on a task of their own."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Generic, TypeAlias

from recipes._base.callables import called_by, check_function, leave_running, perform
from recipes.client.background import call_user_code
from recipes.client.forking import keep
from recipes.config.binding import Model

logger = logging.getLogger(__name__)

Callback: TypeAlias = Callable[..., Awaitable[None] | None]

CHANGES_MAX = 100
"""Swaps that wait for callbacks; when these are slower than the changes, the newest two become one."""


class Callbacks(Generic[Model]):
    """The functions of one configuration.

    Args:
        key: The configuration's key, for messages.
    """

    def __init__(self, key: str) -> None:
        self._key = key
        self._functions: list[tuple[str | None, Callback]] = []
        self._changes: deque[tuple[Model, Model]] = deque()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def add(self, field: str | None, function: Callback) -> None:
        """Have a function called when a field changes, or anything if ``field`` is None."""
        self._functions.append((field, check_function("callback", function)))

    def tell(self, old: Model, new: Model) -> None:
        """Note a swap."""
        if len(self._changes) >= CHANGES_MAX:
            old, _ = self._changes.pop()
        self._changes.append((old, new))
        self._changed.set()

    def start(self) -> None:
        """Begin to call the functions."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    def forget(self) -> None:
        """Let go of the task in a forked child: it is the parent's."""
        keep(self._task)
        self._task = None

    async def close(self) -> None:
        """Call no more functions. One that is under way is cancelled and waited for, unless it is the caller."""
        task, self._task = self._task, None
        if task is None:
            return
        if called_by.get() is self:
            self._changed.set()
            leave_running(task)
        else:
            task.cancel()
            await asyncio.wait({task})

    async def _run(self) -> None:
        """Call the functions until closed; one that fails is logged and hurts no other."""
        called_by.set(self)
        task = asyncio.current_task()
        self._changed = asyncio.Event()  # of this loop: a forked child runs it anew
        if self._changes:
            self._changed.set()
        while self._task is task:
            await self._changed.wait()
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
            await perform(function, *change)


def _change(field: str | None, old: object, new: object) -> tuple[object, object] | None:
    before, after = (old, new) if field is None else (field_of(old, field), field_of(new, field))
    return (before, after) if before != after else None


def field_of(value: object, path: str) -> object:
    """Return a field by its dotted path.

    >>> field_of({"db": {"host": "h"}}, "db.host")
    'h'
    """
    for name in path.split("."):
        value = value.get(name) if isinstance(value, dict) else getattr(value, name)
    return value
