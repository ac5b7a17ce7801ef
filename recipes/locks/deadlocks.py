"""Detects the two ways in which a process can wait for a lock that it holds itself.

**A blocking lock on an event loop's thread.** While it waits, no task of that loop runs. If one of them holds the lock,
or is ahead in its queue, the wait never ends, so it raises an error. For this, each acquisition by an asyncio task is
recorded, whether it is blocking or not.

**A caller that waits because of a lock of its own.** Every lock and semaphore records its keys under their owner, which
is a task or a thread. A wait that has lasted for a while is compared with the waiter's own keys, and with those under
which its task or thread was started. That needs no request.

This is a warning and not an error, because such a wait can end:

- A lock that was taken with ``acquire()`` may have been passed to another thread, which releases it. For the permits
  of a dispatcher that is the normal case, so those are ignored.
- A holder need not wait for a task that it has started. If nothing awaits that task, it is probably a follow-up, so it
  is reported only after a much longer wait.

Only a ``with`` block of the waiter itself is a certain cause. The other warnings say that the library cannot tell, and
appear once for each declaration.

The library does not notice a wait in a thread that does not inherit the holder's context variables, or in a thread that
was started under a lock class of ``recipes.sync``.
"""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, cast
from weakref import WeakKeyDictionary, ref

from recipes._core.blocking.owner import blocking_caller, context_mark, is_running
from recipes._core.blocking.pooled_caller import pooled_caller_of
from recipes._core.stop_signal import current_stop
from recipes._runtime.event_loops.background import on_background_thread
from recipes._runtime.event_loops.write_order import blocking_call
from recipes._runtime.loggers import get_logger
from recipes.errors import AcquireTimeoutError
from recipes.locks.contender import Contender
from recipes.locks.fencing import Held

logger = get_logger(__name__)

LONG_WAIT_SECONDS = 1.0
"""How long a contender waits in the queue before the check for a self-deadlock runs."""

OVERDUE_SECONDS = 60.0
"""The delay before the second check for a self-deadlock. A wait this long is too long even for a follow-up task."""

WARNINGS_MAX = 256
"""The maximum number of warnings. It matters if a program's lock names begin with a variable part."""

declared_as: ContextVar[str | None] = ContextVar("recipes_lock_declaration", default=None)
"""Identifies the locked function or the template for which a service is acquiring a lock."""


# A blocking lock on an event loop's thread

_REMEDY = "use `async with` and the classes of recipes instead of recipes.sync, or move the code to a thread"

_tasks: WeakKeyDictionary[Contender, ref[asyncio.Future[Any]]] = WeakKeyDictionary()
"""The task of the application for which each contender has joined its queue. It may have left since."""

_has_warned = False


def blocked_task() -> asyncio.Task[Any] | None:
    """Return the task that is blocked, together with its loop, in the call that the current coroutine serves."""
    call = blocking_call.get()
    task = None if call is None else call.blocked_task
    return task if task is not None and on_background_thread() else None


def record_contender(contender: Contender) -> None:
    """Record the task, if there is one, for which a contender is about to join its queue."""
    is_blocking = blocking_call.get() is not None and on_background_thread()
    task = blocked_task() if is_blocking else asyncio.current_task()
    if task is not None:
        _tasks[contender] = ref(task)


def record_future(held: Held, future: object) -> None:
    """Record that a lock is held until a future is done. An asyncio future needs its loop to run, as a task does."""
    contender = cast(Contender, held._contender)
    contender.is_in_block = False
    if isinstance(future, asyncio.Future):
        _tasks[contender] = ref(future)


def task_of(contender: Contender) -> ref[asyncio.Future[Any]] | None:
    """Return the application's task for which a contender has joined its queue, if there is one."""
    return _tasks.get(contender)


def warn_if_loop_is_blocked(what: str) -> None:
    """Warn, once per process, if the acquisition that the current coroutine serves blocks an event loop."""
    global _has_warned
    if not _has_warned and blocked_task() is not None:
        _has_warned = True
        logger.warning(
            "blocking %s was used in async code, where waiting for it stops the event loop; %s", what, _REMEDY
        )


async def refuse_deadlock(what: str, contender: Contender, *, has_timeout: bool) -> None:
    """Raise if a contender would wait for another task of the event loop that it blocks.

    Raises:
        AcquireTimeoutError: The wait has a timeout, which would certainly expire.
        RuntimeError: It has none.
    """
    task = blocked_task()
    if task is None or not await contender.is_blocked_by(_keys_of_other_tasks(task)):
        return
    cause = f"blocking {what} would wait for another task of the event loop that it blocks; {_REMEDY}"
    raise AcquireTimeoutError(cause) if has_timeout else RuntimeError(cause)


def _keys_of_other_tasks(task: asyncio.Task[Any]) -> set[bytes]:
    keys = set()
    # `keyrefs` returns a copy, which is needed because other threads add to the dict.
    for reference in _tasks.keyrefs():
        contender = reference()
        other = None if contender is None else _tasks[contender]()
        if contender is None or other is None or other is task:
            continue
        if other.get_loop() is task.get_loop() and not other.done():
            keys.add(contender._full_key)
    return keys


# A caller that waits because of a lock of its own


@dataclass(slots=True)
class _Hold:
    """How an owner holds one key.

    Attributes:
        number: Counts the owner's acquisitions.
        what: The lock, for messages.
        context: The context in which a thread acquired it.
    """

    number: int
    what: str
    context: object


class _Holder:
    """The keys that one owner has acquired. A released key stays until its contender is garbage-collected."""

    __slots__ = ("acquisitions", "holds", "owner")

    def __init__(self, owner: object) -> None:
        self.owner = ref(owner)
        self.acquisitions = 0
        self.holds: dict[ref[Contender], _Hold] = {}

    def held(self) -> Iterator[tuple[Contender, _Hold]]:
        """Yield what is still held. Safe on any thread."""
        for reference, hold in self.holds.copy().items():
            if (contender := reference()) is not None and contender.is_held:
                yield contender, hold

    def holds_any(self) -> bool:
        """Return whether anything is still held. Safe on any thread."""
        return any(self.held())


_holders: WeakKeyDictionary[object, _Holder] = WeakKeyDictionary()

_enclosing: ContextVar[tuple[tuple[_Holder, int], ...]] = ContextVar("recipes_enclosing_holders", default=())
"""The lock holders from which the current code was started, each with its number of acquisitions at that time."""

_warned: set[str] = set()
"""The declarations whose wait was reported as a possible deadlock."""


def first_word(name: str) -> str:
    """Return a lock name's first word, which identifies the call site even if an f-string varies the rest.

    >>> first_word("orders/7"), first_word("user17")
    ('orders', 'user')
    """
    return re.split(r"[\W\d_]", name)[0]


def record_hold(owner: object, context: object, what: str, contenders: Sequence[Contender]) -> None:
    """Record that ``owner`` has acquired a lock. Hot path: the lock benchmarks cover it."""
    try:
        holder = _holders[owner]
    except KeyError:
        holder = _holders[owner] = _Holder(owner)
    holder.acquisitions += 1
    for contender in contenders:
        holder.holds[ref(contender, holder.holds.pop)] = _Hold(holder.acquisitions, what, context)
    _enclose(holder)
    if (signal := current_stop.get()) is not None:
        signal.lock_owners[holder] = holder.holds_any


def enclose_in_holds(owner: object) -> None:
    """Record that the tasks and threads that inherit the current context run under the locks that ``owner`` has now.

    A blocking caller needs this, because its locks are acquired in a copy of its context. In an event loop's
    callback, the owner is None.
    """
    if owner is not None and (holder := _holders.get(owner)) is not None:
        _enclose(holder)


def _enclose(holder: _Holder) -> None:
    others = [(other, count) for other, count in _enclosing.get() if other is not holder and other.holds]
    _enclosing.set((*others, (holder, holder.acquisitions)))


def started_under(contender: Contender, context: Context) -> bool:
    """Return whether a context belongs to code that was started while the contender's lock was held."""
    holds = ((holder.holds.get(ref(contender)), acquisitions) for holder, acquisitions in context.get(_enclosing, ()))
    return any(hold is not None and hold.number <= acquisitions for hold, acquisitions in holds)


@contextmanager
def checking_for_self_wait(what: str, caller: object, waiter: Contender) -> Iterator[None]:
    """Call :func:`warn_if_waiting_for_itself` if the body, in which a contender waits, takes long."""
    loop = asyncio.get_running_loop()
    warn = partial(warn_if_waiting_for_itself, what, caller, waiter)
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        timer = loop.call_later(OVERDUE_SECONDS, partial(warn, is_overdue=True))
        warn()

    timer = loop.call_later(LONG_WAIT_SECONDS, check)
    try:
        yield
    finally:
        timer.cancel()


def warn_if_waiting_for_itself(what: str, caller: object, waiter: Contender, *, is_overdue: bool = False) -> None:
    """Warn if ``waiter`` cannot get its turn before its caller releases a lock. Call this in the waiter's context.

    Args:
        is_overdue: Whether the wait is too long even for a follow-up task.
    """
    own = dict(_own_holds(caller, waiter))
    if blockers := waiter.blockers_among([contender for contender in own if contender.is_in_block]):
        # Warn only once. If the wait is overdue, an earlier check of the same wait has already logged this warning.
        if is_overdue:
            return
        logger.warning(
            "%s: the caller is waiting for itself, because it already holds %s; take the lock in only one of the two "
            "places, or take the same name with svc.lock or @svc.locked in both, since those are reentrant",
            what,
            own[blockers[0]],
        )
        return
    own = {contender: held for contender, held in own.items() if contender.is_in_block or not contender.is_permit}
    if blockers := waiter.blockers_among(own):
        if _is_first_warning(waiter):
            logger.warning(
                "%s: the caller is waiting for %s, which it has acquired itself; the library cannot tell whether other "
                "code will release that; if not, take the lock in only one of the two places",
                what,
                own[blockers[0]],
            )
        return
    enclosing = own | {
        contender: held for contender, held in _enclosing_holds() if contender.is_in_block or not contender.is_permit
    }
    if not (blockers := waiter.blockers_among(enclosing)):
        return
    if not is_overdue and isinstance(caller, asyncio.Task) and not _is_awaited(caller):
        return
    if _is_first_warning(waiter):
        logger.warning(
            "%s: the caller is waiting for %s, held by the call that started its task or thread; the library cannot "
            "tell whether that call waits for it, as a middleware does for an endpoint or a request for its streamed "
            "body; if so, they deadlock; take the lock in only one of the two places",
            what,
            enclosing[blockers[0]],
        )


def _is_awaited(task: asyncio.Task[Any]) -> bool:
    """Return whether a task, a ``gather`` or a task group waits for a task. A set that only keeps it alive does not."""
    owners = [getattr(callback, "__self__", None) for callback, _ in task._callbacks or ()]
    return any(not isinstance(owner, Collection) for owner in owners)


def _is_first_warning(waiter: Contender) -> bool:
    declaration = declared_as.get() or first_word(waiter.lock_name)
    if declaration in _warned or len(_warned) >= WARNINGS_MAX:
        return False
    _warned.add(declaration)
    return True


def _own_holds(caller: object, waiter: Contender) -> Iterator[tuple[Contender, str]]:
    """Yield the caller's keys. A task also has those of its pooled calls, and of the thread that runs its loop."""
    owners = [caller]
    if isinstance(caller, asyncio.Task):
        owners += [pooled_caller_of(caller), blocking_caller()]
    for owner in owners:
        if owner is None or owner not in _holders:
            continue
        for contender, hold in _holders[owner].held():
            # Skip the locks that the thread took for another task or call. A thread is recorded as the owner of the
            # blocking locks of all tasks on its loop, and of all calls that it runs for a thread pool.
            is_other_task = isinstance(owner, threading.Thread) and task_of(contender) not in (None, task_of(waiter))
            if not is_other_task and hold.context is context_mark(owner):
                yield contender, hold.what


def _enclosing_holds() -> Iterator[tuple[Contender, str]]:
    for holder, acquisitions in _enclosing.get():
        if is_running(holder.owner()):
            yield from ((contender, hold.what) for contender, hold in holder.held() if hold.number <= acquisitions)
