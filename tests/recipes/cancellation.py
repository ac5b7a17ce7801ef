"""Cancelling a coroutine at its n-th await, for every n.

Two moments exist at each await: the task is cancelled while what it waits for is pending (``early``), and it is
cancelled when the result is there already but the task has not seen it (``late``), the one that loses results.

The recipes run what a call does in a task of its own (:func:`recipes.client.cancellation.opening` and ``closing``): its
awaits count too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import ContextVar
from typing import Any, Literal, TypeVar

from recipes.client import cancellation

T = TypeVar("T")
Moment = Literal["early", "late"]

PATIENCE_SECONDS = 15.0
"""How long a cancelled call may clean up here: what is left behind is judged, and not the speed of a busy machine."""


class Counter:
    """Counts suspensions, and acts at the n-th.

    Attributes:
        hit: Whether there was an n-th.
    """

    def __init__(self, number: int) -> None:
        self._left = number
        self.hit = False

    def next(self) -> bool:
        """Return whether this is the n-th suspension."""
        self._left -= 1
        self.hit = self.hit or self._left == 0
        return self._left == 0


class CancelAt(Awaitable[T]):
    """Awaits a coroutine and cancels the current task at its n-th suspension.

    Attributes:
        hit: Whether there was an n-th suspension.
    """

    def __init__(self, work: Coroutine[Any, Any, T], number: int, moment: Moment) -> None:
        self._work = work
        self._counter = Counter(number)
        self._moment = moment

    @property
    def hit(self) -> bool:
        return self._counter.hit

    def __await__(self) -> Generator[Any, Any, T]:
        caller = asyncio.current_task()
        assert caller is not None

        def cancelling(work: Coroutine[Any, Any, T], kind: str) -> Coroutine[Any, Any, T]:
            async def counted() -> T:
                own = asyncio.current_task()
                assert own is not None
                # Only a task that opens a recipe is cancelled together with its caller. A task that closes one is not.
                return await _Suspending(work, lambda: self._tasks(caller, own if kind == "recipes-opening" else None))

            return counted()

        token = _wrapping.set(cancelling)
        cleanup_seconds, cancellation.CLEANUP_SECONDS = cancellation.CLEANUP_SECONDS, PATIENCE_SECONDS
        try:
            return (yield from _Suspending(self._work, lambda: self._tasks(caller, None)).__await__())
        finally:
            cancellation.CLEANUP_SECONDS = cleanup_seconds
            _wrapping.reset(token)

    def _tasks(self, caller: asyncio.Task[Any], own: asyncio.Task[Any] | None) -> Callable[[Any], None] | None:
        """Return what to do with the future that is waited for, None to go on."""
        if not self._counter.next():
            return None

        def cancel(_: object = None) -> None:
            if own is not None:
                own.cancel()
            caller.cancel()

        def act(waited_for: Any) -> None:
            if self._moment == "early" or waited_for is None:
                cancel()
            else:
                # This callback runs before the one that wakes the task, because it is added first. The task is
                # therefore cancelled when its result is ready, and never receives it.
                waited_for.add_done_callback(cancel)

        return act


class _Suspending(Awaitable[T]):
    """Awaits a coroutine; asks at each suspension what to do with the future that it waits for."""

    def __init__(self, work: Coroutine[Any, Any, T], ask: Callable[[], Callable[[Any], None] | None]) -> None:
        self._work = work
        self._ask = ask

    def __await__(self) -> Generator[Any, Any, T]:
        inner = self._work.__await__()
        sent: Any = None
        error: BaseException | None = None
        while True:
            try:
                waited_for = inner.send(sent) if error is None else inner.throw(error)
            except StopIteration as stop:
                result: T = stop.value
                return result
            error = None
            if (act := self._ask()) is not None:
                act(waited_for)
            try:
                sent = yield waited_for
            except BaseException as thrown:
                error = thrown


Wrapping = Callable[[Coroutine[Any, Any, Any], str], Coroutine[Any, Any, Any]]

_wrapping: ContextVar[Wrapping | None] = ContextVar("wrapping", default=None)
_start = cancellation._start


def _start_counted(work: Coroutine[Any, Any, T], kind: str) -> asyncio.Task[T]:
    wrap = _wrapping.get()
    return _start(
        work if wrap is None or kind not in ("recipes-opening", "recipes-closing") else wrap(work, kind), kind
    )


cancellation._start = _start_counted


class ActAt(Awaitable[T]):
    """Awaits a coroutine and lets something else happen, to its end, at its n-th suspension.

    Attributes:
        hit: Whether there was an n-th suspension.
    """

    def __init__(self, work: Coroutine[Any, Any, T], number: int, act: Callable[[], Awaitable[None]]) -> None:
        self._work = work
        self._counter = Counter(number)
        self._act = act

    @property
    def hit(self) -> bool:
        return self._counter.hit

    def __await__(self) -> Generator[Any, Any, T]:
        def acting(work: Coroutine[Any, Any, T], _: str) -> Coroutine[Any, Any, T]:
            async def counted() -> T:
                return await _Interrupted(work, self._counter, self._act)

            return counted()

        token = _wrapping.set(acting)
        try:
            return (yield from _Interrupted(self._work, self._counter, self._act).__await__())
        finally:
            _wrapping.reset(token)


class _Interrupted(Awaitable[T]):
    """Awaits a coroutine; awaits something else first at the suspension that a counter says."""

    def __init__(self, work: Coroutine[Any, Any, T], counter: Counter, act: Callable[[], Awaitable[None]]) -> None:
        self._work = work
        self._counter = counter
        self._act = act

    def __await__(self) -> Generator[Any, Any, T]:
        inner = self._work.__await__()
        error: BaseException | None = None
        while True:
            try:
                waited_for = inner.send(None) if error is None else inner.throw(error)
            except StopIteration as stop:
                result: T = stop.value
                return result
            error = None
            if self._counter.next():
                token = _wrapping.set(None)
                try:
                    yield from self._act().__await__()
                finally:
                    _wrapping.reset(token)
            try:
                yield waited_for
            except BaseException as thrown:
                error = thrown


async def at_every_await(
    make: Callable[[], Coroutine[Any, Any, T]],
    check: Callable[[int, str], Awaitable[None]],
    *,
    moment: Moment,
    unless_done: Callable[[T], Awaitable[None]],
    start: int = 1,
) -> int:
    """Run ``make()`` again and again, cancelled at its first await, its second, and so on until it has no such await.

    Args:
        make: Makes a new run.
        check: Called after each run with the number and what happened.
        moment: Early or late.
        unless_done: Called with the result of a run that finished although it was cancelled at its end.
        start: The first await to cancel at.

    Returns:
        How many awaits there were.
    """
    number = start
    while True:
        cancelling: CancelAt[T] = CancelAt(make(), number, moment)

        async def run(awaitable: CancelAt[T] = cancelling) -> T:
            return await awaitable

        task = asyncio.ensure_future(run())
        await asyncio.wait({task}, timeout=20)
        assert task.done(), f"cancelled at await {number}: it hangs"
        if task.cancelled():
            outcome = "cancelled"
        else:
            outcome = "done" if task.exception() is None else repr(task.exception())
            if task.exception() is None:
                await unless_done(task.result())
        await check(number, outcome)
        if not cancelling.hit:
            assert outcome == "done", outcome
            return number - 1
        number += 1
