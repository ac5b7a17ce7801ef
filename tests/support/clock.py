"""A clock whose time passes only when a test says so.

Sans-I/O code takes its ``call_later`` as an argument. For code that uses the event loop's timers, see
:meth:`Clock.control`.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from types import ModuleType

import pytest

from recipes.client import lease_clock

NEVER = 1e9
"""A delay in seconds that no test outlasts, even after it is multiplied by a random fraction."""


@dataclass(eq=False)
class Timer:
    """A callback that a :class:`Clock` has scheduled."""

    due: float
    callback: Callable[[], object]
    loop_handle: asyncio.TimerHandle | None = None
    _is_cancelled: bool = False

    def cancel(self) -> None:
        self._is_cancelled = True

    def cancelled(self) -> bool:
        return self._is_cancelled or (self.loop_handle is not None and self.loop_handle.cancelled())


class Clock:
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

    def control(self, patch: pytest.MonkeyPatch, *modules: ModuleType) -> None:
        """Take over the ``now`` of some modules, and the timers that they start on any of asyncio's own loops.

        That covers ``sleep``, ``timeout``, ``wait`` and ``call_later``. All other code, including the test, keeps the
        real time.
        """
        names = {module.__name__ for module in modules}
        start = lease_clock.now() - self.elapsed
        real_call_at = asyncio.BaseEventLoop.call_at

        def call_at(loop: asyncio.BaseEventLoop, when: float, *args, **options) -> asyncio.TimerHandle:
            if _module_that_called_asyncio() not in names:
                return real_call_at(loop, when, *args, **options)
            handle = real_call_at(loop, when + NEVER, *args, **options)
            timer = self.call_later(when - loop.time(), loop.call_soon_threadsafe, _fire, handle)
            timer.loop_handle = handle
            return handle

        patch.setattr(asyncio.BaseEventLoop, "call_at", call_at)
        for module in modules:
            if getattr(module, "now", None) is lease_clock.now:
                patch.setattr(module, "now", lambda: start + self.elapsed)


def _module_that_called_asyncio() -> str:
    frame = inspect.currentframe()
    while frame is not None:
        name = frame.f_globals["__name__"]
        if name != __name__ and not name.startswith("asyncio."):
            return name
        frame = frame.f_back
    return ""


def _fire(handle: asyncio.TimerHandle) -> None:
    if not handle.cancelled():
        handle._run()
        handle.cancel()
