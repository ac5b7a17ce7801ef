"""Counts the calls of all threads during a number of operations, independently of the machine's speed."""

from __future__ import annotations

import selectors
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

SLOWDOWN = 200
"""The clocks run this many times slower during a count. Timers then add almost no work, and whatever adapts to
durations, such as the size of a batch, sees a fast machine."""


class SlowClock:
    """A monotonic clock whose rate can be changed."""

    def __init__(self) -> None:
        self._real = time.monotonic
        # This holds a real time, this clock's reading at that time, and the slowdown. It is one tuple so that other
        # threads read all three atomically.
        self._line = (0.0, 0.0, 1)

    def install(self) -> None:
        """Replace this process's clocks. The library binds them when it is imported, so this has to come first."""
        select = selectors.DefaultSelector.select

        def select_slowly(selector: selectors.DefaultSelector, timeout: float | None = None) -> Any:
            return select(selector, timeout and timeout * self._line[2])

        time.monotonic = time.perf_counter = time.clock_gettime = self.now  # type: ignore[assignment]
        selectors.DefaultSelector.select = select_slowly  # type: ignore[assignment,method-assign]

    def now(self, clock_id: int | None = None) -> float:
        real, shown, slowdown = self._line
        return shown + (self._real() - real) / slowdown

    def set_slowdown(self, slowdown: int) -> None:
        self._line = (self._real(), self.now(), slowdown)


class Meter:
    """Counts calls as cProfile does, on this thread and on all that start later."""

    def __init__(self) -> None:
        self.clock = SlowClock()
        self.finished = threading.Event()
        self._callers: list[CodeType] = []
        self._is_counting = False
        self._done = 0
        self._operations = 0

    def install(self) -> None:
        self.clock.install()
        threading.setprofile(self._record)
        sys.setprofile(self._record)

    def _record(self, frame: FrameType, event: str, argument: object) -> None:
        if self._is_counting and event in ("call", "c_call"):
            self._callers.append(frame.f_code)

    def expect(self, operations: int, *, warm_up: int) -> None:
        """Begin a measurement of ``operations``, which follow those of the warm-up."""
        self._done, self._operations = -warm_up, operations
        self._callers.clear()
        self.finished.clear()

    def tick(self, operations: int = 1) -> None:
        """Report completed operations. Any thread may call this, but only one at a time."""
        before = self._done
        self._done += operations
        if before < 0 <= self._done:
            # The batch that ends the warm-up may include further operations. Deduct them, as they were not measured.
            self._operations -= self._done
            self._done = 0
            self.clock.set_slowdown(SLOWDOWN)
            self._is_counting = True
        elif before < self._operations <= self._done:
            self._operations = self._done
            self._is_counting = False
            self.clock.set_slowdown(1)
            self.finished.set()

    def calls_per_operation(self) -> dict[str, float]:
        """Return the calls by function, without the benchmark's own. A built-in function counts for its caller."""
        calls: Counter[str] = Counter()
        for code, count in Counter(self._callers).items():
            path = Path(code.co_filename)
            if path.parent != Path(__file__).parent:
                calls[f"{path.name}:{code.co_qualname}"] += count
        return {function: count / self._operations for function, count in calls.items()}
