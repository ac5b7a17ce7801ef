"""Supports ``async with svc.lock`` under Django's ``async_to_sync``, whose caller may be in a transaction.

The block's queries run on that caller's thread, and so in its transaction. The lock must then be held until that
transaction ends. The block's event loop may end before the commit, so the lock is held on the background loop instead.
"""

from __future__ import annotations

import asyncio
import copy
from concurrent.futures import Executor, Future
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

from recipes._runtime.callables import run_in_background
from recipes._runtime.django_connections import sync_caller_executor
from recipes._runtime.event_loops.background import background_loop
from recipes._runtime.event_loops.cross_thread import RemoteCall, post_unless_closed
from recipes.client.session import LostEvent
from recipes.locks.executor_calls import IsRunning, all_returned, may_abandon_calls, running_calls
from recipes.locks.fencing import Held, LossScope
from recipes.locks.sql.django_hooks import hooks_of
from recipes.locks.sql.kept_acquisition import Caller, django_caller

_Lock: TypeAlias = AbstractAsyncContextManager[Held]

ANSWER_SECONDS_MAX = 1.0
"""How long to wait for the calling thread to report its transactions.

The wait needs a limit, because that thread may itself be blocked, waiting for the lock's block.
"""

_answers: WeakKeyDictionary[Executor, Future[Caller | None]] = WeakKeyDictionary()
"""The transactions of the thread that made each ``async_to_sync`` call. Each stays open until that call returns."""

_enclosing: ContextVar[tuple[object, ...]] = ContextVar("recipes_locks_in_transactions", default=())


async def context_manager_for(lock: _Lock, label: str) -> Any:
    """Return the async context manager that holds a lock for the current task. That is usually the lock itself."""
    if (executor := sync_caller_executor()) is None:
        return lock
    if (answer := _answers.get(executor)) is None:
        try:
            answer = _answers[executor] = executor.submit(Caller.on_this_thread, None)
        except RuntimeError:
            # The executor accepts no more work, because this task has outlived the call of `async_to_sync`.
            return lock
    if not answer.done():
        await asyncio.wait({asyncio.wrap_future(answer)}, timeout=ANSWER_SECONDS_MAX)
    if not answer.done():
        return _LockWithoutAnswer(lock, label, answer)
    caller = answer.result()
    return lock if caller is None or not caller.transactions else _BackgroundLock(lock, caller)


class _BackgroundLock:
    """Holds a lock on the background loop, for a block on another loop."""

    def __init__(self, lock: _Lock, caller: Caller) -> None:
        self._lock = lock
        self._caller = replace(caller, lock=lock)
        self._loop = asyncio.get_running_loop()
        self._acquired_or_failed = asyncio.Event()
        self._released = asyncio.Event()
        self._block_ended = asyncio.Event()
        """This event is used only on the background loop."""
        self._calls_left_behind: list[IsRunning] = []
        self._holding: RemoteCall[None] = RemoteCall(partial(post_unless_closed, self._loop, self._on_end))
        self._held: Held | None = None

    async def __aenter__(self) -> Held:
        background = background_loop()
        background.call_soon_threadsafe(self._holding.start, self._hold())
        try:
            await self._acquired_or_failed.wait()
        except asyncio.CancelledError:
            post_unless_closed(background, self._holding.cancel)
            raise
        if self._released.is_set():
            self._holding.result()
        assert self._held is not None
        self._scope = LossScope(self._held)
        _enclosing.set((*_enclosing.get(), self))
        return self._held

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._held is not None
        calls = []
        if kind is not None and may_abandon_calls(kind):
            calls = running_calls(lambda context: self in context.get(_enclosing, ()), self._held.session.ttl)
        _enclosing.set(tuple(one for one in _enclosing.get() if one is not self))
        try:
            await self._scope.leave(kind)
        finally:
            post_unless_closed(background_loop(), partial(self._end_block, calls))
            if not calls:
                await self._released.wait()
        if kind is None:
            self._holding.result()

    async def _hold(self) -> None:
        """Hold the lock until the block has ended. Runs on the background loop."""
        assert self._holding.task is not None
        run_in_background(self._holding.task)
        django_caller.set(self._caller)
        async with self._lock as held:
            post_unless_closed(self._loop, partial(self._on_acquired, held))
            await self._block_ended.wait()
            await all_returned(self._calls_left_behind)

    def _end_block(self, calls: list[IsRunning]) -> None:
        self._calls_left_behind = calls
        self._block_ended.set()

    def _on_acquired(self, held: Held) -> None:
        """Give the block a copy of the lock's handle, with a ``lost`` event that works on the block's own loop."""
        self._held = copy.copy(held)
        self._held.lost = LostEvent(held.lost.is_set)
        self._held.lost_error = held.lost_error  # type: ignore[method-assign]
        self._acquired_or_failed.set()

    def _on_end(self) -> None:
        if self._held is not None:
            self._held.lost.set()
        self._released.set()
        self._acquired_or_failed.set()


class _LockWithoutAnswer:
    """Holds a lock if the calling thread was too busy to report whether it is in a transaction.

    If the thread later reports a transaction, the block's writes are refused. The thread runs its calls in order, so
    the report comes before any query of the block.
    """

    def __init__(self, lock: _Lock, label: str, answer: Future[Caller | None]) -> None:
        self._lock = lock
        self._label = label
        self._answer = answer
        self._is_open = False
        self._refusing: list[Any] = []

    async def __aenter__(self) -> object:
        held = await self._lock.__aenter__()
        self._is_open = True
        self._answer.add_done_callback(self._refuse_writes)
        return held

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._is_open = False
        self._allow_writes()
        await self._lock.__aexit__(kind, error, traceback)

    def _refuse_writes(self, answer: Future[Caller | None]) -> None:
        caller = answer.result()
        for connection in caller.connections if caller is not None and caller.transactions else ():
            self._refusing.append(connection)
            hooks_of(connection).refusals[self] = (
                f"{self._label} cannot last until the commit, because it was taken while its transaction's thread was "
                "busy; take the lock before you start other queries, or around the call of async_to_sync"
            )
        # If the block has ended on another thread in the meantime, remove the refusals that were just added.
        if not self._is_open:
            self._allow_writes()

    def _allow_writes(self) -> None:
        for connection in self._refusing.copy():
            hooks_of(connection).refusals.pop(self, None)
