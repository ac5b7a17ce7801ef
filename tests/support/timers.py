"""Timers that fire only when a test says so. The server's fuzzer uses them, so they must not import ``recipes``."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial


@dataclass(eq=False)
class Timer:
    """A callback that :class:`Timers` has scheduled."""

    due: float
    callback: Callable[[], object]
    loop_handle: asyncio.TimerHandle | None = None
    _is_cancelled: bool = False

    def cancel(self) -> None:
        self._is_cancelled = True

    def cancelled(self) -> bool:
        return self._is_cancelled or (self.loop_handle is not None and self.loop_handle.cancelled())


class Timers:
    """Runs callbacks in the order of their due times. Safe on any thread.

    Attributes:
        elapsed: The seconds that have passed.
    """

    def __init__(self) -> None:
        self.elapsed = 0.0
        self._timers: list[Timer] = []
        self._lock = threading.RLock()

    @property
    def pending(self) -> int:
        """How many callbacks have neither run nor been cancelled."""
        with self._lock:
            return sum(not timer.cancelled() for timer in self._timers)

    def call_later(self, seconds: float, callback: Callable[..., object], *args: object, **_: object) -> Timer:
        """Schedule a callback, as an event loop's method does."""
        with self._lock:
            self._timers.append(Timer(self.elapsed + seconds, partial(callback, *args)))
            return self._timers[-1]

    def advance(self, seconds: float) -> None:
        """Let time pass, and run the callbacks that become due. Those of an event loop are posted to that loop."""
        until = self.elapsed + seconds
        while timer := self._take_next(until):
            self.elapsed = timer.due
            timer.callback()
        self.elapsed = until

    def _take_next(self, until: float) -> Timer | None:
        with self._lock:
            self._timers = [timer for timer in self._timers if not timer.cancelled()]
            timer = min(self._timers, key=lambda timer: timer.due, default=None)
            if timer is None or timer.due > until:
                return None
            self._timers.remove(timer)
            return timer
