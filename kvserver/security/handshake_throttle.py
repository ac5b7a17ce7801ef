"""Whose turn it is to work on a handshake: so much computing in each pass of the loop, whatever number connects.

A step takes a twentieth of a millisecond or several of them, by the kind of the keys, so its time counts. Steps of
handshakes that have begun go first: the first clients of a thousand are served at once, and not all of them at the end.
Connections that are open are served between the passes.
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
    """The turns of one loop.

    Args:
        loop: whose passes count.
        clock: monotonic seconds.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float] = time.monotonic) -> None:
        self._loop = loop
        self._clock = clock
        self._is_taken = False
        """Whether a step was taken in this pass, or others wait."""
        self._begun: deque[tuple[Callable[[], Any], asyncio.Future[Any]]] = deque()
        self._new: deque[tuple[Callable[[], Any], asyncio.Future[Any]]] = deque()

    async def take(self, step: Callable[[], T], *, has_begun: bool) -> T:
        """Take a step of a handshake when it is its turn; return what it returns, or raise what it raises."""
        if not self._is_taken:
            self._is_taken = True
            self._loop.call_soon(self._work)
            return step()
        done: asyncio.Future[T] = self._loop.create_future()
        (self._begun if has_begun else self._new).append((step, done))
        return await done

    def _work(self) -> None:
        """Take the steps that wait, as many as there is time for in one pass."""
        if not self._begun and not self._new:
            self._is_taken = False
            return
        self._loop.call_soon(self._work)
        until = self._clock() + TLS_HANDSHAKES_SLICE_SECONDS
        while waiting := self._begun or self._new:
            step, done = waiting.popleft()
            if done.done():
                continue  # given up meanwhile
            try:
                done.set_result(step())
            except Exception as error:
                done.set_exception(error)
                done.exception()  # marks it as seen: who waits may be cancelled before it wakes
            if self._clock() >= until:
                break


_turns: WeakKeyDictionary[asyncio.AbstractEventLoop, Turns] = WeakKeyDictionary()


def turns_of(loop: asyncio.AbstractEventLoop) -> Turns:
    """Return the turns of a loop."""
    turns = _turns.get(loop)
    if turns is None:
        turns = _turns[loop] = Turns(loop)
    return turns
