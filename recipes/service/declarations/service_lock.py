"""``svc.lock``: a distributed lock around a block. ``@svc.locked`` is built from the same parts."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, cast

from recipes._base.arguments import whole_number
from recipes._base.callables import run_in_background
from recipes._core.owner import current_caller
from recipes._core.stop_signal import unless_stopped
from recipes._core.with_statement import WithStatement, statement_in, watched
from recipes.client.event_loops.background import background_loop, post
from recipes.client.event_loops.cross_thread import run_blocking
from recipes.client.event_loops.loop_bypass import running_loop
from recipes.locks.acquirable import Acquirable
from recipes.locks.declared_semaphore import DeclaredSemaphore
from recipes.locks.fencing import Held
from recipes.locks.lock import Lock
from recipes.service.handlers.blocking_view import BlockingView
from recipes.service.handlers.nested_locks import LockedCall
from recipes.service.runtime import Runtime

T = TypeVar("T")

WOULD_BLOCK = "this call would block the service's event loop: use an async def, and await it"


@dataclass(frozen=True, slots=True)
class LockSpec:
    """The arguments of ``svc.lock``, or of one call of a locked function. ``label`` names either in messages."""

    runtime: Runtime
    label: str
    name: str
    timeout: float | timedelta | None
    limit: int
    skips: bool = False

    def create(self) -> Acquirable[Any]:
        """Return the recipe, which validates the arguments."""
        runtime = self.runtime
        if whole_number("limit", self.limit) == 1:
            return Lock(runtime.client, self.name, ttl=runtime.ttl, timeout=self.timeout)
        return DeclaredSemaphore(runtime.client, self.name, self.limit, ttl=runtime.ttl, timeout=self.timeout)


class LockEntry:
    """One acquisition, or one reentry. Create it in the caller's task or thread, and enter it on an event loop.

    Blocks in generators can end in any order, so an entry passes its acquisition on to a reentry that outlasts it.

    Args:
        spec: The lock.
        entered: Lists this entry from its entering to its exit.
    """

    def __init__(self, spec: LockSpec, entered: list[LockEntry]) -> None:
        runtime = spec.runtime
        self.call = LockedCall(
            label=spec.label,
            service=runtime,
            keyspace=(runtime.connection.endpoints, runtime.client.namespace),
            name=spec.name,
            limit=spec.limit,
            skips=spec.skips,
        )
        self.outer_held: Any = self.call.reenter()
        self._lock = spec.create()
        self._entered = entered
        self._waiter: asyncio.Task[Any] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def __aenter__(self) -> object:
        self._loop = asyncio.get_running_loop()
        if not self.call.sharers:  # the enclosing block, if any, has ended in the meantime
            self.outer_held = None
        held = self.outer_held
        if held is None:
            self._waiter = asyncio.current_task()
            try:
                enter = self._lock.__aenter__
                held = await (unless_stopped(enter) if self.call.is_blocking else enter())
            finally:
                self._waiter = None
        self._entered.append(self)
        self.call.sharers.append(self)
        return held

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._entered.remove(self)
        self.call.sharers.remove(self)
        self.call.end()
        if self.outer_held is not None:
            if kind is None:
                self.outer_held.check()
        elif not any(sharer.take_over(self._lock) for sharer in self.call.sharers):
            await self._lock.__aexit__(kind, error, traceback)

    def take_over(self, lock: Acquirable[Any]) -> bool:
        """Make this reentry release the lock, unless it is lost or held on another loop. Return whether it will."""
        if self._loop is not asyncio.get_running_loop() or self.outer_held.lost.is_set():
            return False
        self._lock = lock
        self.outer_held = None
        return True

    async def abandon(self, error: BaseException) -> None:
        """Give up the wait or the lock, wherever a blocking caller was interrupted. Idempotent."""
        if self._waiter is not None and self._waiter.cancel():
            await asyncio.wait({self._waiter})
        if self in self._entered:
            await self.__aexit__(type(error), error, None)


class BaseServiceLock:
    """What ``svc.lock`` returns. Tasks and threads may share it: each block acquires the lock separately."""

    def __init__(self, spec: LockSpec) -> None:
        self._spec = spec
        self._entered: list[LockEntry] = []

    def _callers_entry(self) -> LockEntry:
        """Return the caller's innermost entry, or else its context's: another task closes a dropped generator."""
        entries = self._entered[::-1]
        caller = current_caller()
        return max(entries, key=lambda entry: (entry.call.owner is caller, entry.call.is_in_context))

    if not TYPE_CHECKING:  # a type checker should still reject it

        def __call__(self, *_: object) -> NoReturn:
            raise TypeError(f"svc.lock is for a with statement; for a function, write @svc.locked({self._spec.name!r})")

    def __repr__(self) -> str:
        return self._spec.label


class ServiceLock(BaseServiceLock):
    """The lock of an async service: ``async with`` on any event loop, and ``with`` on a thread.

    A thread holds it on the background loop, since the service's loop may be missing, or end in the meantime.
    """

    async def __aenter__(self) -> Held:
        entry = LockEntry(self._spec, self._entered)
        held = await entry.__aenter__()
        entry.call.begin(held)
        return cast(Held, held)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._callers_entry().__aexit__(kind, error, traceback)

    def __enter__(self) -> Held:
        if running_loop() is not None:
            raise RuntimeError(f"`with {self!r}` would block the event loop: write `async with`")
        statement = statement_in(sys._getframe().f_back, self)
        entry = LockEntry(self._spec, self._entered)
        try:
            held = _enter_from_thread(entry)
            if statement is not None:
                _end_with_statement(entry, statement)
            return held
        except BaseException as error:
            run_blocking(entry.abandon(error), background_loop())
            raise

    @watched
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        run_blocking(self._callers_entry().__aexit__(kind, error, traceback), background_loop())

    def run(self, body: Callable[[object], T]) -> T:
        """Call ``body(held)`` on this thread. Unlike ``with``, it may block a loop other than the service's."""
        entry = LockEntry(self._spec, self._entered)
        is_on_service_loop = running_loop() is not None and running_loop() is self._spec.runtime.connection.service_loop
        if is_on_service_loop and entry.outer_held is None:
            raise RuntimeError(WOULD_BLOCK)
        try:
            result = body(_enter_from_thread(entry))
            # Not in a finally, whose own first instructions may be interrupted.
            run_blocking(entry.__aexit__(None, None, None), background_loop())
            return result
        except BaseException as error:
            run_blocking(entry.abandon(error), background_loop())
            raise


def _enter_from_thread(entry: LockEntry) -> Held:
    held = run_blocking(entry.__aenter__(), background_loop())
    if entry.outer_held is None:
        held = BlockingView(held, background_loop())
    entry.call.begin(held)
    return cast(Held, held)


def _end_with_statement(entry: LockEntry, statement: WithStatement) -> None:
    """Exit the entry when the statement ends, on whichever thread, and even if an interrupt skips ``__exit__``."""

    def leave(*exception: Any) -> None:
        run_blocking(entry.__aexit__(*exception), background_loop())
        statement.unwatch()

    def abandon(_: object) -> None:
        if entry.call.pid == os.getpid():  # a forked child drops the frames of its parent's other threads
            post(lambda error: run_in_background(asyncio.create_task(entry.abandon(error))), asyncio.CancelledError())

    statement.watch(leave, abandon)
