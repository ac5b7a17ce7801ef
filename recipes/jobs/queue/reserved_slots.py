"""The slots that a worker loop has taken from its lane, but not yet given to a job."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from recipes._base.lifecycle import start_detached
from recipes._core.dispatcher import Lane


class ReservedSlots:
    """Takes slots without blocking the loop, which has to send acknowledgements in the meantime.

    Args:
        lane: The loop's lane.
        on_granted: Called when a slot arrives after a wait.

    Attributes:
        count: The reserved slots. Whoever starts a job subtracts one, and later releases it to the lane.
    """

    def __init__(self, lane: Lane, on_granted: Callable[[], None]) -> None:
        self._lane = lane
        self._on_granted = on_granted
        self._waiter: asyncio.Task[None] | None = None
        self.count = 0

    @property
    def is_waiting(self) -> bool:
        """Whether the loop waits for its turn, because other lanes use all slots of the process."""
        return self._waiter is not None

    def reserve(self, wanted: int) -> int:
        """Return how many of ``wanted`` slots are reserved. If there is none, start waiting for one."""
        self.count += self._lane.try_acquire(wanted - self.count)
        if wanted > 0 and not self.count and self._waiter is None:
            self._waiter = start_detached(self._wait(), name="recipes-slot")
        return max(0, min(wanted, self.count))

    async def _wait(self) -> None:
        await self._lane.acquire()
        self.count += 1
        self._waiter = None
        self._on_granted()

    def release(self) -> None:
        """Return the reserved slots to the lane."""
        self._lane.release(self.count)
        self.count = 0

    def close(self) -> None:
        """Also stop waiting."""
        if self._waiter is not None:
            self._waiter.cancel()
        self.release()
