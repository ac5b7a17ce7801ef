"""Blocking forms of asynchronous context managers and iterators."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from types import TracebackType
from typing import Any, Generic, TypeAlias, TypeVar, cast

from recipes._core.blocking.blocking_block import entering, leave
from recipes._core.blocking.blocking_call import finish, run, start_task
from recipes._core.blocking.with_statement import watched
from recipes._runtime.arguments import check_timeout
from recipes._runtime.event_loops.background import post
from recipes._runtime.event_loops.concurrency import runs_greenlets
from recipes._runtime.event_loops.forking import Origin
from recipes.sync._proxy import wrap

T = TypeVar("T")

TakeBuffered: TypeAlias = Callable[[], T | None]
"""Returns an iterator's next item if that is already in memory, and otherwise None.

It runs on the calling thread, which saves two thread switches that cost far more than the item.
"""


class Within(Generic[T]):
    """A blocking adapter for an asynchronous context manager."""

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self._manager = manager

    def __enter__(self) -> T:
        entry = entering(self, self._manager)
        try:
            return cast(T, wrap(entry.run()))
        except BaseException:
            entry.abandon()
            raise

    @watched
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._manager, kind, error, traceback)


class WithinHere(Within[T]):
    """Like :class:`Within`, on the calling thread, for a context manager that never waits."""

    def __enter__(self) -> T:
        return _without_waiting(self._manager.__aenter__())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        _without_waiting(self._manager.__aexit__(kind, error, traceback))


def _without_waiting(work: Coroutine[Any, Any, T]) -> T:
    try:
        work.send(None)
    except StopIteration as done:
        return cast(T, done.value)
    raise AssertionError(f"{work!r} is marked any_thread, but it waits")


def buffered(take: TakeBuffered[T] | None, timeout: float | timedelta | None = None) -> T | None:
    """Return the next item if it is already in memory. A timeout is only validated."""
    if timeout is not None:
        check_timeout(timeout)
    # Under gevent, always go through the event loop. Other greenlets run only while the caller waits for the loop, so
    # they would otherwise stall during a long replay.
    return None if take is None or runs_greenlets() else take()


def advance(items: AsyncIterator[T], take_buffered: TakeBuffered[T] | None = None) -> T:
    """Return the next item of an asynchronous iterator.

    Raises:
        StopIteration: there is none.
    """
    if (item := buffered(take_buffered)) is not None:
        return item

    async def work() -> T:
        return await anext(items)

    return run(work())


class Stream(Iterator[T]):
    """A blocking iterator over an asynchronous one. If you stop early, close it or drop the reference.

    Threads may share a stream; each item is delivered to one of them.
    """

    def __init__(self, items: AsyncIterator[T], take_buffered: TakeBuffered[T] | None = None) -> None:
        self._items = items
        self._take_buffered = take_buffered
        self._turn = asyncio.Lock()
        self._origin = Origin()

    def _is_stuck(self) -> bool:
        """Return whether a parent thread was reading during the fork; that read never finishes in the child."""
        return self._origin.is_parent and self._turn.locked()

    def __next__(self) -> T:
        if not self._turn.locked() and (item := buffered(self._take_buffered)) is not None:
            return item

        async def work() -> T:
            if self._is_stuck():
                self._origin.check("the iterator")
            if self._origin.is_parent:
                # A forked child needs a new lock, because a thread of the parent may have held the old one during the
                # fork.
                self._turn = asyncio.Lock()
                self._origin = Origin()
            async with self._turn:
                return await anext(self._items)

        return cast(T, wrap(run(work())))

    def close(self) -> None:
        """Close the stream and release its resources."""
        self._take_buffered = None
        if not self._is_stuck():
            finish(_close(self._items))

    def __del__(self) -> None:
        items = getattr(self, "_items", None)
        if items is not None and not self._is_stuck():
            post(_close_soon, items)


async def _close(items: AsyncIterator[object]) -> None:
    close = getattr(items, "aclose", None)
    if close is not None:
        await close()


def _close_soon(items: AsyncIterator[object]) -> None:
    start_task(_close(items))
