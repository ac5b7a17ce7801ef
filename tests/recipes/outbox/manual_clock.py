"""A clock for the outbox's background loops, which then run one iteration at a time, with their real intervals."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import NamedTuple

import pytest

from tests.support.waiting import SECONDS_MAX

START = 1000.0
"""A monotonic clock does not start at zero."""


class Timer(NamedTuple):
    """A ``sleep`` or a ``timeout`` that a loop has begun."""

    kind: str
    seconds: float
    expire: Callable[[], object]


class ManualClock:
    """Replaces ``now``, ``asyncio.sleep`` and ``asyncio.timeout`` in some modules. The test runs on another thread.

    Attributes:
        elapsed: The seconds that have passed.
        timer: The result of the last :meth:`next_timer`.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *modules: ModuleType) -> None:
        self.elapsed = 0.0
        self.timer: Timer | None = None
        self._timers: queue.SimpleQueue[Timer] = queue.SimpleQueue()
        replacement = SimpleNamespace(**{**vars(asyncio), "sleep": self.sleep, "timeout": self.timeout})
        for module in modules:
            monkeypatch.setattr(module, "asyncio", replacement, raising=False)
            monkeypatch.setattr(module, "now", lambda: START + self.elapsed, raising=False)

    async def sleep(self, seconds: float) -> None:
        expired = asyncio.Event()
        self._begin("sleep", seconds, expired.set)
        await expired.wait()

    @asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncIterator[None]:
        async with asyncio.timeout(None) as limit:
            self._begin("timeout", seconds, partial(limit.reschedule, 0))
            yield

    def _begin(self, kind: str, seconds: float, expire: Callable[[], object]) -> None:
        self._timers.put(Timer(kind, seconds, partial(asyncio.get_running_loop().call_soon_threadsafe, expire)))

    @property
    def has_new_timer(self) -> bool:
        """Whether :meth:`next_timer` would return immediately."""
        return not self._timers.empty()

    def next_timer(self) -> Timer:
        """Block until a loop begins to wait, and return its timer."""
        self.timer = self._timers.get(timeout=SECONDS_MAX)
        return self.timer

    def tick(self, seconds: float | None = None) -> Timer:
        """Expire the last timer after its own or the given time. Return the next, which follows one iteration."""
        assert self.timer is not None
        self.elapsed += self.timer.seconds if seconds is None else seconds
        self.timer.expire()
        return self.next_timer()
