"""Locked functions and ``svc.lock`` blocks within each other, which would otherwise wait for their own caller.

A context variable lists the locks that enclosing calls hold. If a call needs one of them:

- in the task or thread that holds it, it reenters the lock;
- in another task that the holder started, it waits. The holder need not be waiting for that task, and
  sharing the lock would let both run concurrently;
- across a bridge between async and blocking code, such as ``asyncio.to_thread``, it raises, since a bridge waits.

:mod:`recipes.locks.self_wait` warns of the waits that remain, including those that involve a bare recipe.
"""

from __future__ import annotations

import os
from collections.abc import Coroutine, Sequence
from contextvars import Context, ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary

from recipes._core.blocking.owner import current_caller
from recipes._core.blocking.pooled_caller import PooledCaller
from recipes._core.stop_signal import current_stop
from recipes._runtime.event_loops.loop_bypass import on_calling_thread
from recipes.locks.fencing import Held
from recipes.locks.self_wait import enclose_in_holds

T = TypeVar("T")

LOCKED = "_recipes_locked"
"""An attribute of each locked function. An attempt has not begun while it waits for that function's lock."""

_enclosing: ContextVar[tuple[LockedCall, ...]] = ContextVar("recipes_locked_calls", default=())

_pooled: WeakKeyDictionary[object, tuple[LockedCall, ...]] = WeakKeyDictionary()
"""The same for a task's calls on pooled threads, which do not share a context: a dependency and its endpoint."""


@dataclass(slots=True, eq=False, kw_only=True)
class LockedCall:
    """One call of a locked function, or one ``svc.lock`` block.

    Attributes:
        label: The function, for messages.
        service: The service that declared it.
        keyspace: Equal for services that share their locks.
        name: The lock's name.
        limit: The number of concurrent holders.
        skips: Whether the call returns instead of waiting indefinitely, so that it cannot deadlock.
        held: The lock's handle while the function runs. Tasks that outlive the call still see this object.
        sharers: The open blocks that share one acquisition through reentry, oldest first.
    """

    label: str
    service: object
    keyspace: object
    name: str
    limit: int
    skips: bool = False
    held: Any = None
    sharers: list[Any] = field(default_factory=list)
    owner: object = field(default_factory=current_caller)
    is_blocking: bool = field(default_factory=on_calling_thread)
    # The process id is recorded because a forked child inherits the context, but not the locks.
    pid: int = field(default_factory=os.getpid)
    # `reenter` finds the enclosing calls, and `begin` stores them in the context together with this one.
    _outer_calls: Sequence[LockedCall] = ()

    def reenter(self) -> object | None:
        """Return the handle of an enclosing call that holds this lock, or None if the lock must be acquired.

        Raises:
            RuntimeError: Acquiring it would deadlock.
            SessionLostError: The enclosing call has lost it.
        """
        self._outer_calls = _holding(self.owner)
        for outer in reversed(self._outer_calls):
            held: Held | None = outer.held
            # Skip an outer call that no longer holds its lock. Another thread may have just ended that call's block,
            # which happens if the block was interrupted.
            if held is None:
                continue
            is_same_lock = (outer.service, outer.name) == (self.service, self.name) and outer.limit <= self.limit
            if is_same_lock and outer.owner is self.owner:
                if held.lost.is_set() and outer.held is not None:
                    raise held.lost_error()
                self.sharers = outer.sharers
                return held
            if self.skips or not self._waits_for(outer):
                continue
            if outer.owner is self.owner or outer.is_blocking != self.is_blocking:
                raise RuntimeError(
                    f"{self.label}: lock {self.name!r} would wait forever for its caller, {outer.label}, which holds "
                    f"{outer.name!r}; move the shared code to a function without a lock, or use names that do not nest"
                )
        return None

    def _waits_for(self, outer: LockedCall) -> bool:
        """Return whether this call cannot start before ``outer`` ends. Lock ``a`` also waits for ``a/b``."""
        if self.keyspace != outer.keyspace:
            return False
        if self.limit == 1:
            return f"{outer.name}/".startswith(f"{self.name}/")
        return outer.limit == 1 and outer.name == self.name

    def begin(self, held: object) -> None:
        """Record that the lock is held. A thread cannot be cancelled, so it checks whether its attempt was stopped."""
        if (signal := current_stop.get()) is not None:
            if self.is_blocking:
                signal.check()
            signal.has_begun = True
        self.held = held
        calls = (*self._outer_calls, self)
        self._outer_calls = ()
        _enclosing.set(calls)
        if self.is_blocking:
            enclose_in_holds(self.owner)
        if isinstance(self.owner, PooledCaller) and (task := self.owner.task()) is not None:
            _pooled[task] = tuple(call for call in calls if call.owner is self.owner)

    @property
    def is_in_context(self) -> bool:
        """Whether the current code runs within this call, or in a task that was started within it."""
        return self in _enclosing.get()

    def end(self) -> None:
        """Record that the function has ended. Idempotent."""
        self.held = None


def _holding(caller: object) -> list[LockedCall]:
    """Return the calls that hold a lock around the caller, outermost first."""
    calls = _enclosing.get()
    task = caller.task() if isinstance(caller, PooledCaller) else caller
    if task in _pooled:
        awaited = [call for call in _pooled[task] if not cast(PooledCaller, call.owner).is_abandoned]
        calls = tuple(dict.fromkeys((*calls, *awaited)))
    return [call for call in calls if call.held is not None and call.pid == os.getpid()]


def runs_under(held: object, context: Context) -> bool:
    """Return whether a context was copied from code that holds this lock."""
    return any(sharer.call.held is held for call in context.get(_enclosing, ()) for sharer in call.sharers)


def with_callers_locks(work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Let a coroutine reenter the locks of the current thread or task, which must wait until the coroutine ends."""
    caller = current_caller()
    enclose_in_holds(caller)
    owned = [call for call in _holding(caller) if call.owner is caller]
    if not owned:
        return work

    async def borrow() -> T:
        borrowed = [replace(call, owner=current_caller(), is_blocking=False) for call in owned]
        others = [call for call in _holding(current_caller()) if call not in owned]
        _enclosing.set((*others, *borrowed))
        try:
            return await work
        finally:
            for call in borrowed:
                call.end()

    return borrow()
