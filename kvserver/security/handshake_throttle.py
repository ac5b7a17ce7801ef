"""Limits the CPU time spent on TLS handshakes per event loop iteration, however many clients connect.

A step takes from 0.05 ms to several milliseconds depending on the key type, so the budget is time, not steps.
Handshakes in progress have priority, so the first of a thousand clients finish early instead of all finishing last.
Established connections are served between iterations.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from kvserver.limits import TLS_HANDSHAKES_SLICE_SECONDS

T = TypeVar("T")


class Turns:
    """Schedules the handshake steps of one event loop.

    Args:
        loop: the event loop.
        clock: returns monotonic seconds.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float] = time.monotonic) -> None:
        self._loop = loop
        self._clock = clock
        self._is_taken = False
        """Whether a step has run in this iteration, or steps are queued."""
        self._begun: deque[tuple[Callable[[], Any], asyncio.Future[Any]]] = deque()
        self._new: deque[tuple[Callable[[], Any], asyncio.Future[Any]]] = deque()

    async def take(self, step: Callable[[], T], *, has_begun: bool) -> T:
        """Run a handshake step when the budget allows; return its result or raise its exception."""
        if not self._is_taken:
            self._is_taken = True
            self._loop.call_soon(self._work)
            return step()
        done: asyncio.Future[T] = self._loop.create_future()
        (self._begun if has_begun else self._new).append((step, done))
        return await done

    def _work(self) -> None:
        """Run queued steps until this iteration's time slice is used up."""
        if not self._begun and not self._new:
            self._is_taken = False
            return
        self._loop.call_soon(self._work)
        until = self._clock() + TLS_HANDSHAKES_SLICE_SECONDS
        while waiting := self._begun or self._new:
            step, done = waiting.popleft()
            if done.done():
                continue  # cancelled while queued
            try:
                done.set_result(step())
            except Exception as error:
                done.set_exception(error)
                done.exception()  # mark it as retrieved: the waiter may be cancelled before it wakes
            if self._clock() >= until:
                break


_turns: WeakKeyDictionary[asyncio.AbstractEventLoop, Turns] = WeakKeyDictionary()


def turns_of(loop: asyncio.AbstractEventLoop) -> Turns:
    """Return the throttle of an event loop."""
    turns = _turns.get(loop)
    if turns is None:
        turns = _turns[loop] = Turns(loop)
    return turns
