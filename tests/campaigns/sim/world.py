"""Virtual time: a queue of events, the one source of chance, and a trace of what happened.

Nothing in a run may look at anything else that could differ between two runs: no real clock, no ``id()``, no order of
sets or hashes. The trace's checksum proves it.
"""

from __future__ import annotations

import heapq
import zlib
from collections.abc import Callable
from random import Random


class Event:
    """Something that will happen, unless it is cancelled."""

    __slots__ = ("callback",)

    def __init__(self, callback: Callable[[], object] | None) -> None:
        self.callback = callback

    def cancel(self) -> None:
        """Let it not happen."""
        self.callback = None


class World:
    """Time, chance, and what happened.

    Args:
        seed: decides everything.
        log: gets a line for each thing that happens, if anybody wants to read it.
    """

    def __init__(self, seed: int, log: Callable[[str], None] | None = None) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.now = 0.0
        self.trace = 0
        self.counts: dict[str, int] = {}
        self.violation: Exception | None = None
        """Set by who finds one where a raised error would be taken for the member's own."""
        self._log = log
        self._queue: list[tuple[float, int, Event]] = []
        self._number = 0

    def after(self, seconds: float, callback: Callable[[], object]) -> Event:
        """Let something happen later."""
        return self.at(self.now + seconds, callback)

    def at(self, time: float, callback: Callable[[], object]) -> Event:
        """Let something happen at a time; what happens at one time happens in the order it was asked for.

        Whoever knows the time has to say it here: ``after(time - now)`` rounds, each time otherwise, and what was to
        happen together happens in any order.
        """
        assert time >= self.now, "time does not run backwards"
        event = Event(callback)
        self._number += 1
        heapq.heappush(self._queue, (time, self._number, event))
        return event

    def run_until(self, time: float) -> None:
        """Let everything happen up to a time."""
        queue = self._queue
        while queue and queue[0][0] <= time:
            self.now, _, event = heapq.heappop(queue)
            if event.callback is not None:
                event.callback()
                if self.violation is not None:
                    raise self.violation
        self.now = time

    def note(self, kind: str, *what: object) -> None:
        """Count a thing that happened, and put it into the trace."""
        self.counts[kind] = self.counts.get(kind, 0) + 1
        line = f"{self.now:.6f} {kind} {what}"
        self.trace = zlib.crc32(line.encode(), self.trace)
        if self._log is not None:
            self._log(line)

    def chance(self, probability: float) -> bool:
        """Return True that often."""
        return self.rng.random() < probability

    def between(self, low: float, high: float) -> float:
        """Return a time between two, short ones more often."""
        return low + (high - low) * self.rng.random() ** 3
