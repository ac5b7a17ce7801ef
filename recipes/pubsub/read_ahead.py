"""Reads a replay's next page while the caller handles the current one, so that server and client work concurrently."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from recipes._runtime.event_loops.cross_thread import post_unless_closed
from recipes._runtime.lifecycle import start_detached
from recipes._runtime.loggers import get_logger
from recipes.errors import RecipeError

logger = get_logger(__name__)

T = TypeVar("T")


class ReadAhead(Generic[T]):
    """Holds at most one read that was started before its result is needed."""

    def __init__(self) -> None:
        self._task: asyncio.Task[T | None] | None = None

    async def start(self, read: Callable[[], Awaitable[T]]) -> None:
        """Start a read, and yield to the event loop until its request has been sent."""
        self._task = start_detached(_attempt(read))
        # Yield twice, because the caller may not yield again until it needs the result. The task needs one iteration of
        # the event loop to make the request, and the connection needs another to send it.
        await asyncio.sleep(0)
        await asyncio.sleep(0)

    async def take(self) -> T | None:
        """Wait for the read. Return None if there is none or it has failed, so that the caller reads by itself."""
        task, self._task = self._task, None
        if task is None or task.cancelled() or task.get_loop() is not asyncio.get_running_loop():
            return None
        return await task

    def cancel(self) -> None:
        """Abandon the read. Any thread may call this."""
        task, self._task = self._task, None
        if task is not None:
            post_unless_closed(task.get_loop(), task.cancel)


async def _attempt(read: Callable[[], Awaitable[T]]) -> T | None:
    # Ignore a failure. Its cause may be gone by the time the result is needed, or it may be a timeout caused by a
    # handler that blocked the event loop. If the cause persists, the caller's own read reports the error. RuntimeError
    # means that the client was closed.
    try:
        return await read()
    except (RecipeError, RuntimeError) as error:
        logger.debug("reading ahead failed: %s", error)
        return None
