"""The slots in which a process runs handlers.

Each queue, subscription and cron job has a :class:`Lane` with its own limit, and all lanes share the limit of their
:class:`Dispatcher`. A loop acquires a slot before it claims work, so a process claims only what it can start.

A freed slot goes to the caller that has waited longest and whose lane has room, so a busy lane cannot starve the
others. Everything here runs on one event loop.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque

UNLIMITED = sys.maxsize


class Dispatcher:
    """Hands out a process's slots to its lanes.

    Args:
        limit: How many handlers may run concurrently in all lanes together.

    Attributes:
        running: The number of slots in use.
    """

    def __init__(self, limit: int = UNLIMITED) -> None:
        self._limit = limit
        self.running = 0
        self._waiters: deque[tuple[Lane, asyncio.Future[None]]] = deque()

    def lane(self, concurrency: int = UNLIMITED) -> Lane:
        """Return a new lane that runs at most ``concurrency`` handlers."""
        return Lane(self, concurrency)

    def room(self, lane: Lane) -> int:
        """Return how many slots a lane can take now. No waiter can use them, since each release serves the waiters."""
        return min(self._limit - self.running, lane.concurrency - lane.running)

    def count(self, lane: Lane, slots: int) -> None:
        """Record that a lane has taken slots, or returned them if the number is negative."""
        lane.running += slots
        self.running += slots
        if slots < 0 and self._waiters:
            self._serve_waiters()

    async def wait(self, lane: Lane) -> None:
        """Wait until one slot has been taken for a lane."""
        granted = asyncio.get_running_loop().create_future()
        waiter = (lane, granted)
        self._waiters.append(waiter)
        try:
            await granted
        except asyncio.CancelledError:
            if granted.cancelled():
                self._waiters.remove(waiter)
            else:  # the slot arrived together with the cancellation
                self.count(lane, -1)
            raise

    def _serve_waiters(self) -> None:
        for waiter in list(self._waiters):
            lane, granted = waiter
            if self.room(lane) > 0 and not granted.cancelled():
                self._waiters.remove(waiter)
                self.count(lane, 1)
                granted.set_result(None)


class Lane:
    """The slots of one queue, subscription or cron job. It needs no closing once its slots are released.

    Attributes:
        concurrency: The lane's own limit.
        running: The number of slots that it holds.
    """

    def __init__(self, dispatcher: Dispatcher, concurrency: int) -> None:
        self._dispatcher = dispatcher
        self.concurrency = concurrency
        self.running = 0

    def try_acquire(self, wanted: int = 1) -> int:
        """Take up to ``wanted`` slots without waiting, and return how many were taken."""
        taken = max(0, min(wanted, self._dispatcher.room(self)))
        self._dispatcher.count(self, taken)
        return taken

    async def acquire(self) -> None:
        """Wait for one slot. A cancelled call holds none."""
        if not self.try_acquire():
            await self._dispatcher.wait(self)

    def release(self, slots: int = 1) -> None:
        """Return slots."""
        assert 0 <= slots <= self.running, "a lane releases only slots that it holds"
        self._dispatcher.count(self, -slots)
