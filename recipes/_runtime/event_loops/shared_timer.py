"""One timer for many calls that have the same short delay, and that are usually cancelled before it has passed.

Each timer of asyncio costs an insertion into the loop's heap and a removal, even if it is cancelled. So these calls
collect in a batch until its first one is due. Only those that are still wanted by then get timers of their own.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from weakref import WeakValueDictionary

from recipes._runtime.event_loops.loop_shutdown import start_later


@dataclass(slots=True)
class DelayedCall:
    """A function, and the loop time at which it is due."""

    start: Callable[[], None] | None
    due: float

    def __call__(self) -> None:
        if self.start is not None:
            self.start()

    def cancel(self) -> None:
        """Do not call the function."""
        self.start = None


# The batches are keyed by the loop's ID and the delay. Only a batch's timer keeps the batch alive, so the entry
# disappears with the loop. The key holds the ID instead of the loop, so that a loop that is dropped without being
# closed can be garbage-collected.
_batches: WeakValueDictionary[tuple[int, float], deque[DelayedCall]] = WeakValueDictionary()


def start_on_shared_timer(seconds: float, start: Callable[[], None]) -> DelayedCall:
    """Like :func:`~recipes._runtime.event_loops.loop_shutdown.start_later`, for a delay that many calls have."""
    loop = asyncio.get_running_loop()
    call = DelayedCall(start, loop.time() + seconds)
    key = id(loop), seconds
    if not (batch := _batches.get(key)):
        batch = _batches[key] = deque()
        start_later(seconds, partial(_set_timers, loop, batch))
    batch.append(call)
    return call


def _set_timers(loop: asyncio.AbstractEventLoop, batch: deque[DelayedCall]) -> None:
    wanted = [call for call in batch if call.start is not None]
    batch.clear()
    for call in wanted:
        start_later(call.due - loop.time(), call)
