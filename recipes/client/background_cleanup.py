"""What a client still does for calls that have returned: taking back attempts, giving up what was held.

A call that is cancelled, or whose time has passed, does not wait for servers that are away. What remains to be done for
it goes on here, and ends with the client at the latest; keys and leases that are left then end with their ttl.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any
from weakref import WeakSet

logger = logging.getLogger("recipes.client.unfinished")

CLOSE_SECONDS_MAX = 1.0
"""How long closing the client waits for what is unfinished before it is cut off."""

CUT_OFF = "the client was closed"
"""The message of the cancellation that ends unfinished work, also what otherwise runs to its end."""


class Unfinished:
    """The tasks that outlast the calls which began them."""

    __slots__ = ("_idle", "_tasks")

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._idle: WeakSet[asyncio.Task[Any]] = WeakSet()

    def __len__(self) -> int:
        return len(self._tasks)

    def __contains__(self, task: object) -> bool:
        return task in self._tasks

    def adopt(self, task: asyncio.Task[Any], *, idle: bool = False) -> None:
        """Keep a task that nobody waits for any more; log its failure.

        Args:
            task: The task.
            idle: It only watches for something that may never come: closing the client ends it at once.
        """
        self._tasks.add(task)
        if idle:
            self._idle.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.warning("%s, which went on in the background, failed: %r", task.get_name(), error)

    async def close(self) -> None:
        """End all of it: after a moment to end by itself it is cut off."""
        if at_work := self._tasks.difference(self._idle):
            await asyncio.wait(at_work, timeout=CLOSE_SECONDS_MAX)
        left = list(self._tasks)
        for task in left:
            logger.info("%s is cut off: %s", task.get_name(), CUT_OFF)
            task.cancel(CUT_OFF)
        if left:
            await asyncio.wait(left, timeout=CLOSE_SECONDS_MAX)
