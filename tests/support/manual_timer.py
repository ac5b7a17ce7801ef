"""A ``call_later`` whose time passes only when a test says so."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count


class ManualTimer:
    """Runs callbacks in the order of their due times."""

    def __init__(self) -> None:
        self._now = 0.0
        self._numbers = count()
        self._due: list[tuple[float, int, Callable[[], None]]] = []

    @property
    def is_idle(self) -> bool:
        """Whether no callback is pending."""
        return not self._due

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Schedule a callback."""
        heapq.heappush(self._due, (self._now + seconds, next(self._numbers), callback))

    def advance(self, seconds: float) -> None:
        """Let time pass, and run the callbacks that become due."""
        until = self._now + seconds
        while self._due and self._due[0][0] <= until:
            self._now, _, callback = heapq.heappop(self._due)
            callback()
        self._now = until
