"""Cleanup that outlives a call: undoing attempts and releasing resources.

A call that is cancelled or times out does not wait for an unreachable cluster. Its cleanup continues here, at most
until the client is closed. Any keys and leases left after that expire with their TTL.
"""

from __future__ import annotations

import asyncio
from typing import Any
from weakref import WeakSet

from recipes._runtime.lifecycle import CLOSED_ERRORS
from recipes._runtime.loggers import for_recipe, get_logger
from recipes.errors import RecipeError

logger = for_recipe(get_logger(__name__), "client")

CLOSE_SECONDS_MAX = 1.0
"""How long closing the client waits for cleanup tasks before cancelling them."""

CUT_OFF = "the client was closed"
"""The cancellation message that stops cleanup tasks, including shielded ones."""


class BackgroundTasks:
    """Tasks that outlive the calls that started them."""

    __slots__ = ("_idle", "_tasks")

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._idle: WeakSet[asyncio.Task[Any]] = WeakSet()

    def __len__(self) -> int:
        return len(self._tasks)

    def __contains__(self, task: object) -> bool:
        return task in self._tasks

    def adopt(self, task: asyncio.Task[Any], *, idle: bool = False) -> None:
        """Take ownership of a task that has no waiter, and log its failure.

        Args:
            idle: The task only watches for an event that may never come, so closing the client cancels it immediately.
        """
        self._tasks.add(task)
        if idle:
            self._idle.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            defect = None if isinstance(error, (RecipeError, *CLOSED_ERRORS)) else error
            logger.warning("background task %s failed: %r", task.get_name(), error, exc_info=defect)

    async def wait(self) -> None:
        """Wait until no cleanup is in progress, including any that the current tasks start."""
        while at_work := {task for task in self._tasks.difference(self._idle) if not task.done()}:
            await asyncio.wait(at_work)

    async def close(self) -> None:
        """Give the tasks a short grace period, then cancel them."""
        if at_work := self._tasks.difference(self._idle):
            await asyncio.wait(at_work, timeout=CLOSE_SECONDS_MAX)
        left = list(self._tasks)
        for task in left:
            logger.info("cancelling %s: %s", task.get_name(), CUT_OFF)
            task.cancel(CUT_OFF)
        if left:
            await asyncio.wait(left, timeout=CLOSE_SECONDS_MAX)
