"""A clock whose time passes only when a test says so.

Sans-I/O code takes its ``call_later`` as an argument. For code that uses the event loop's timers, see
:meth:`Clock.control`.
"""

from __future__ import annotations

import asyncio
import inspect
from types import ModuleType

import pytest

from recipes.client import lease_clock
from tests.support.timers import Timers

NEVER = 1e9
"""A delay in seconds that no test outlasts, even after it is multiplied by a random fraction."""


class Clock(Timers):
    """Timers that can also replace the time of the library's modules."""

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
