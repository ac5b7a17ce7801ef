"""The life of what the recipes make: opening and closing it, reading it until it is closed, waiting for news of it.

:class:`Openable` and :class:`Reader` are the two kinds of ``async with``; :class:`Condition` wakes tasks that wait for
a change in this process. :func:`any_thread` marks what may be asked from any thread at any moment.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from datetime import timedelta
from types import TracebackType
from typing import ParamSpec, Self, TypeVar

from recipes._base.arguments import TimeLimit

P = ParamSpec("P")
T = TypeVar("T")


def any_thread(function: Callable[P, T]) -> Callable[P, T]:
    """Mark a method or property that may be called on any thread, also by a signal's handler.

    It takes no lock that its caller may hold and changes nothing. The blocking recipes call it directly instead of on
    their loop: the loop may itself wait for the interrupted thread, for instance for a lock of ``logging``.
    """
    return function


async def result_of(task: asyncio.Future[T]) -> T:
    """Return the result of a task that goes on if the caller is cancelled.

    ``asyncio.shield`` does the same, but in Python 3.14 logs an error for a task that fails after that.
    """
    await asyncio.wait({task})
    return task.result()


class Openable:
    """Something that works between :meth:`open` and :meth:`close`; ``async with`` calls both."""

    async def open(self) -> Self:
        """Begin; return the object itself."""
        raise NotImplementedError

    async def close(self) -> None:
        """End it."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()


class Reader:
    """An async iterator that needs no opening; ``async with`` calls :meth:`close` at the end."""

    def close(self) -> None:
        """End it; a waiting reader sees its end. May be called again."""
        raise NotImplementedError

    def __aiter__(self) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class Condition:
    """Wakes all that wait. Nothing is kept: whoever waits has looked just before, with no ``await`` in between. ::

        while not condition():
            await condition.wait()

    Args:
        crowded: What to tell a second task that waits at the same time; any number may when it is empty.

    Attributes:
        error: Why there will be no more news, None while there may be.
    """

    __slots__ = ("_crowded", "_process", "_waiters", "error")

    def __init__(self, crowded: str = "") -> None:
        self._crowded = crowded
        self.error: Exception | None = None
        self._process = os.getpid()
        self._waiters: set[asyncio.Future[None]] = set()

    async def wait(self) -> None:
        """Wait for the next :meth:`notify_all`.

        Raises:
            Exception: what :meth:`end` was given.
            RuntimeError: another task waits, and only one may.
        """
        if self.error is not None:
            raise self.error
        self._forget_the_parents()
        if self._crowded and self._waiters:
            raise RuntimeError(self._crowded)
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            await waiter
        finally:
            self._waiters.discard(waiter)

    async def wait_for(
        self, condition: Callable[[], bool], timeout: float | timedelta | None, sentence: Callable[[str], str]
    ) -> None:
        """Wait until a condition holds, looking at all news.

        Args:
            condition: What to wait for.
            timeout: Seconds to wait; for ever when None.
            sentence: Given the time as text, returns what to say when it has passed.

        Raises:
            WaitTimeoutError: it did not come true in time.
            Exception: what :meth:`end` was given.
        """
        async with TimeLimit(timeout, sentence):
            while not condition():
                await self.wait()

    def notify_all(self) -> None:
        """Wake all that wait now."""
        self._forget_the_parents()
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _forget_the_parents(self) -> None:
        """Drop who waited when this process was forked: their tasks are in the parent."""
        if self._process != os.getpid():
            self._process = os.getpid()
            self._waiters = set()

    def end(self, error: Exception) -> None:
        """Tell that there will be no more news: raise ``error`` in all that wait, now and later."""
        self.error = error
        self.notify_all()
