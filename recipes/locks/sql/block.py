"""The ``with`` block of a lock or a leadership, as the hooks of SQLAlchemy and Django see it.

Code belongs to a block if it runs in the block's context: the holder, the tasks that it starts, and the calls that it
passes to ``asyncio.to_thread`` or ``sync_to_async``. Once the lock is lost, that code cannot write or commit, except
to record the failure:

==============================================  =====================================================================
code                                            may write after the loss
==============================================  =====================================================================
the holder, or a leader's plain function        while it handles an exception
a task or a call that an async holder started   also if it begins its work after the holder's cancellation, because
                                                then an ``except`` or ``finally`` clause has started it
the same, after the block has ended             unless it continues a transaction or a call that the block abandoned
==============================================  =====================================================================

A statement costs the same under one lock as under a thousand. The open blocks form a tree, in which a block's parent is
the block that encloses it. A statement is recorded once, in the innermost block, and a block hands its :class:`Record`
to its parent when it ends. Events carry a :func:`tick`, so that each block can tell which of them concern it.

Any number of threads may run under one block. There is no mutex, because a signal handler or a finalizer may send a
statement. So shared containers are changed by single operations, and copied before they are iterated.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from math import inf
from operator import attrgetter, is_not
from typing import Any, NamedTuple, Protocol, TypeVar
from weakref import WeakKeyDictionary, ref

from recipes._core.blocking.owner import EnclosingBlock, enclosing_blocks, forget_ended_blocks, stand_ins
from recipes._core.blocking.pooled_caller import PooledCaller, pooled_caller, pooled_caller_of
from recipes._core.blocking.with_statement import is_entered_by_dependency
from recipes._runtime.event_loops.forking import after_fork_in_child
from recipes._runtime.event_loops.loop_bypass import running_loop
from recipes._runtime.loggers import get_logger
from recipes.client.lease_clock import EarlyLosses, now
from recipes.errors import SessionLostError
from recipes.locks.acquisition import Acquisition
from recipes.locks.executor_calls import IsRunning, running_calls
from recipes.locks.fencing import HeldObject

K = TypeVar("K")
V = TypeVar("V")

logger = get_logger(__name__)

_NO_ROW = frozenset({"ObjectDoesNotExist", "NoResultFound"})
"""The exceptions with which Django and SQLAlchemy report a missing row.

Code that handles one, such as ``get_or_create()``, creates the row. That write does not count as recording a failure.
"""

tick = itertools.count(1).__next__
"""Returns the time on a logical clock, which orders statements and the beginnings of blocks."""

_queried_at: ContextVar[Mapping[_Holder, int] | None] = ContextVar("recipes_queried_at", default=None)
"""For each async holder that was not cancelled, the tick at which the current thread's call last sent a statement."""

_pooled: dict[object, tuple[Block, ...]] = {}
"""Each request's innermost blocks on AnyIO's threads.

An endpoint finds a FastAPI dependency's block here, because the two run in different contexts.
"""

after_fork_in_child(_pooled.clear)

_has_effect = attrgetter("has_effect")
_is_open = attrgetter("is_open")


class Worker:
    """The task or thread that has sent a statement. The reference is weak, because a task keeps its result alive."""

    def __init__(self) -> None:
        task = _current_task()
        self.is_task = task is not None
        self.get: Callable[[], Any] = ref(task or threading.current_thread())


class Work(Protocol):
    """A transaction or a session that a block has used."""

    def uncommitted(self, block: Block, record: Record) -> str | None:
        """Return the cause and the remedy, if this has an update of the block that is not committed."""


class Read(NamedTuple):
    """A read of a table. It concerns only the blocks that began after ``exempt_until``."""

    table: str
    exempt_until: int


class Record:
    """What has been done in a block.

    Attributes:
        reads: The tick of each first read.
        work: The transactions and sessions that are still in use, each with the tables that were changed in it.
    """

    def __init__(self) -> None:
        self.reads: dict[Read, int] = {}
        self.work: WeakKeyDictionary[Work, set[str]] = WeakKeyDictionary()

    def add(self, inner: Record, began: int) -> None:
        """Add the record of an inner block to this one, whose block began at the tick ``began``."""
        for read, at in inner.reads.copy().items():
            if read.exempt_until < began:
                self.reads[read] = min(at, self.reads.get(read, at))
        for work, tables in _items(inner.work):
            self.work.setdefault(work, set()).update(tables.copy())

    def first_reads(self) -> dict[str, int]:
        """Return the tick at which each table was first read."""
        first: dict[str, int] = {}
        for (table, _), at in self.reads.copy().items():
            first[table] = min(at, first.get(table, at))
        return first


class _Holder:
    """A task that holds locks. Its nested blocks share this object, unless it was cancelled between their beginnings.

    Attributes:
        used_at: When each task or transaction last sent a statement under these blocks before their cancellation.
    """

    def __init__(self, task: asyncio.Task[Any], cancellations: int) -> None:
        self.task = task
        self.cancellations = cancellations
        self.used_at: WeakKeyDictionary[object, int] = WeakKeyDictionary()

    @property
    def is_cancelled(self) -> bool:
        return self.task.cancelling() > self.cancellations


class Block(EnclosingBlock):
    """The ``with`` block of one acquisition. Create it in the task that enters the block.

    Args:
        what: The lock, for messages.
        stops_writes: Whether a loss stops the block's writes. It does not with ``on_lost="event"``.
        prepare_thread: Installs the hooks that only a blocking holder's own thread can install.

    Attributes:
        began: The tick at which the block began.
        record: What was done directly in this block, and in the inner blocks that have ended.
        tables_read: The tables that any block of this block's tree has read. A change of another table is harmless.
    """

    def __init__(
        self,
        what: str,
        held: HeldObject,
        acquisition: Acquisition,
        *,
        stops_writes: bool,
        prepare_thread: Callable[[], None],
    ) -> None:
        self.acquisition = acquisition
        self.began = tick()
        self.record = Record()
        self.tables_read: set[str] = set()
        self._what = what
        self._held = held
        self._contenders = list(acquisition.holders) if stops_writes else []
        self._prepare_thread = prepare_thread
        self._pid = os.getpid()
        self._parent: Block | None = None
        self._children: set[Block] = set()
        self._holder: _Holder | None = None
        """The task that holds the lock, or None if the holder is blocking code."""
        self._holders: Sequence[_Holder] = ()
        """The async holders of this block and of those around it."""
        self._thread: threading.Thread | None = None
        self._request: PooledCaller | None = None
        self._abandoned_calls: list[IsRunning] = []
        self._is_in_ended_block = False
        """Whether a block around this one has ended with its lock lost."""
        self._held_until: tuple[object, float] = (None, -inf)
        """A value of ``EarlyLosses.latest``, and until when it guarantees this lock and all locks around it."""
        self._enclose(asyncio.current_task())

    def _enclose(self, task: asyncio.Task[Any] | None) -> None:
        """Put the block into the current context, and into the tree below that context's innermost open block."""
        # The block may itself be inside an `except` clause. Remember that exception, so that it is not mistaken for the
        # block's own failure.
        self._outer_error_id = id(sys.exception())
        self._is_in_dependency = is_entered_by_dependency()
        forget_ended_blocks()
        outer: Sequence[Any] = enclosing_blocks.get()
        if outer and outer[-1]._pid != self._pid:
            outer = ()
        self._is_in_ended_block = not all(map(_is_open, outer))
        parent: Block | None = next(filter(_is_open, reversed(outer)), None)
        self._move_to(parent)
        self._holder = None
        self._holders = ()
        if parent is not None:
            self.tables_read = parent.tables_read
            self._holders = [holder for holder in parent._holders if not holder.task.done()]
        if task is not None:
            same = (one for one in self._holders if one.task is task and one.cancellations == task.cancelling())
            self._holder = next(same, None) or _Holder(task, task.cancelling())
            self._holders = list(dict.fromkeys((*self._holders, self._holder)))
        enclosing_blocks.set((*outer, self))

    def _move_to(self, parent: Block | None) -> None:
        if self._parent is not None:
            self._parent._children.discard(self)
        self._parent = parent
        if parent is not None:
            parent._children.add(self)

    def enter_thread(self, owner: object) -> None:
        vars(self._held).pop("_block", None)
        self._thread = threading.current_thread()
        self._enclose(None)
        self._prepare_thread()
        if isinstance(owner, PooledCaller):
            self._request = owner
            _pooled[owner] = (*(block for block in _pooled.get(owner, ()) if block is not self._parent), self)

    def outwards(self) -> Iterator[Block]:
        """Yield this block, and then the open blocks around it."""
        block: Block | None = self
        while block is not None:
            yield block
            block = block._parent

    @property
    def is_lost(self) -> bool:
        """Whether the lock is lost, or was lost when an async block ended."""
        if not self.is_open:
            return self.has_effect
        # Ask the contenders instead of reading `held.lost`. At process exit, `held.lost` is set early, while the lock
        # still protects a daemon thread's last write.
        return not (self._held._given_up or all(contender.is_held for contender in self._contenders))

    def may_be_in_lost_block(self) -> bool:
        """Return False if neither this block nor one around it is lost. Usually only this block has to be examined."""
        if not self.is_open or self.is_lost:
            return True
        latest_loss = EarlyLosses.latest
        present = now()
        until = inf
        unchecked = []
        for block in self.outwards():
            checked_after, known_until = block._held_until
            if checked_after is latest_loss and present < known_until:
                until = known_until
                break
            unchecked.append(block)
        for block in reversed(unchecked):
            # A block that has just ended on another thread no longer knows the blocks around it.
            if block.is_lost or block._is_in_ended_block or not block.is_open:
                return True
            if not block._held._given_up:
                until = min([until, *(present + contender.session.remaining for contender in block._contenders)])
            block._held_until = latest_loss, until
        return False

    def note_statement(self, transaction: object = None) -> None:
        """Record that the current task or thread sends a statement, for each async holder that is not cancelled yet."""
        if not (holders := [holder for holder in self._holders if not holder.is_cancelled]):
            return
        at = tick()
        task = _current_task()
        if task is None:
            earlier = _queried_at.get() or {}
            kept = {holder: earlier[holder] for holder in self._holders if holder in earlier}
            _queried_at.set(kept | dict.fromkeys(holders, at))
        for holder in holders:
            for user in (task, transaction):
                if user is not None:
                    holder.used_at[user] = at

    def stops_caller(self, transaction: object = None) -> bool:
        """Return whether the lock's loss forbids the current code to write, unless it is handling an exception.

        The rules are in the module's table.

        Args:
            transaction: The caller's transaction, as it was passed to :meth:`note_statement`.
        """
        if not self.is_lost:
            return False
        task = _current_task()
        holder = self._holder
        if holder is None or task is holder.task:
            return self.is_open
        is_early_transaction = transaction is not None and holder.used_at.get(transaction, 0) > self.began
        if is_early_transaction or threading.current_thread() in stand_ins:
            return True
        if not self.is_open:
            return task is None and any(is_running() for is_running in self._abandoned_calls)
        queried_at = (_queried_at.get() or {}).get(holder, 0) if task is None else holder.used_at.get(task, 0)
        return queried_at > self.began or not holder.is_cancelled

    def is_failure(self, error: BaseException | None) -> bool:
        """Return whether ``error`` can be a failure of the block, which an ``except`` clause may record in SQL."""
        if error is None or id(error) == self._outer_error_id:
            return False
        return _NO_ROW.isdisjoint(kind.__name__ for kind in type(error).__mro__)

    def cancel_holder(self) -> None:
        """Check for the lock's loss now, without waiting for its timer. This works only on the holder's loop."""
        self._held.lost.is_set()

    def refusal(self) -> SessionLostError:
        """Return the error for a write or a commit after the loss."""
        return SessionLostError(f"{self._held.lost_error()}; its block cannot write to the database or commit")

    def has_waited_for(self, worker: Worker) -> bool:
        """Return whether a task's or thread's transaction belongs to the block, and not to ongoing background work."""
        sender = worker.get()
        if worker.is_task:
            is_holder = self._holder is not None and sender is self._holder.task
            is_dependencys_request = self._request is not None and sender is self._request.task()
            return sender is None or sender.done() or is_holder or is_dependencys_request
        if self._holder is None:
            return sender is self._thread or self._request is not None
        return not self._running_calls()

    def _running_calls(self) -> list[IsRunning]:
        return running_calls(lambda context: self in context.get(enclosing_blocks, ()), self.acquisition.session.ttl)

    def _whole_record(self) -> Record:
        """Return the block's record, together with those of the inner blocks that are still open."""
        whole = Record()
        blocks = [self]
        while blocks:
            block = blocks.pop()
            whole.add(block.record, self.began)
            blocks.extend(block._children.copy())
        return whole

    def _uncommitted_error(self) -> RuntimeError | None:
        record = self._whole_record()
        causes = [work.uncommitted(self, record) for work, _ in _items(record.work)]
        if (found := next(filter(None, causes), None)) is None:
            return None
        error = RuntimeError(f"{self._what} ended before the commit of its update, which could then be lost: {found}")
        # Only log the error in a FastAPI dependency, which ends after the response was sent. Raising it would roll back
        # work that the response has reported as done.
        if self._is_in_dependency:
            logger.error("%s", error)
            return None
        return error

    def end(self, *, must_have_committed: bool) -> RuntimeError | None:
        """Record that the holder has left the block. Return an error if one of its updates is not committed yet."""
        try:
            return self._uncommitted_error() if must_have_committed and self._pid == os.getpid() else None
        finally:
            self._close()

    def _close(self) -> None:
        self.has_effect = self._holder is not None and self.is_lost
        if self._holder is not None and self.has_effect:
            self._abandoned_calls = self._running_calls()
            # Stop sharing the holder with the outer blocks, whose later statements do not concern this block.
            shared = self._holder
            self._holder = _Holder(shared.task, shared.cancellations)
            self._holder.used_at.update(_items(shared.used_at))
        self.is_open = False
        self._leave_request()
        self._leave_tree()
        vars(self._held).pop("_block", None)
        if self in (blocks := enclosing_blocks.get()):
            enclosing_blocks.set(tuple(filter(partial(is_not, self), blocks)))

    def _leave_request(self) -> None:
        if (request := self._request) is None:
            return
        innermost = [block for block in _pooled.get(request, ()) if block is not self]
        if self._parent is not None and self._parent._request is request and self._parent not in innermost:
            innermost.append(self._parent)
        if innermost:
            _pooled[request] = tuple(innermost)
        else:
            _pooled.pop(request, None)

    def _leave_tree(self) -> None:
        """Hand the record, and the inner blocks that are still open, to the parent."""
        if (parent := self._parent) is not None:
            parent.record.add(self.record, parent.began)
        self.record = Record()
        for child in self._children.copy():
            child._is_in_ended_block |= self.has_effect or self._is_in_ended_block
            child._move_to(parent)
        self._move_to(None)


class Enclosure(NamedTuple):
    """The blocks to which some code belongs.

    Attributes:
        innermost: The open blocks in which to record its statements. There are several only if a FastAPI request has
            taken locks in separate contexts.
        lost: All of its blocks that have lost their locks.
    """

    innermost: Sequence[Block] = ()
    lost: Sequence[Block] = ()


_OUTSIDE = Enclosure()


def current_blocks() -> Enclosure:
    """Return the blocks to which the current code belongs. Hot path: every SQL statement calls this."""
    blocks: Sequence[Any] = enclosing_blocks.get()
    # A forked child inherits the context, but does not hold the locks.
    if blocks and blocks[-1]._pid != os.getpid():
        blocks = ()
    if not blocks and not _pooled:
        return _OUTSIDE
    last = next(filter(_has_effect, reversed(blocks)), None)
    lost = [block for block in blocks if block.is_lost] if last is not None and last.may_be_in_lost_block() else []
    innermost = list(itertools.islice(filter(_is_open, reversed(blocks)), 1))
    if _pooled:
        task = _current_task()
        request = pooled_caller(threading.current_thread()) if task is None else pooled_caller_of(task)
        for block in _pooled.get(request, ()):
            if block not in innermost:
                innermost.append(block)
                outer = block.outwards() if block.may_be_in_lost_block() else ()
                lost += [one for one in outer if one._request is request and one.is_lost]
    return Enclosure(innermost, lost)


def _items(mapping: WeakKeyDictionary[K, V]) -> list[tuple[K, V]]:
    """Copy the entries. Unlike ``items()``, this works while another thread adds one."""
    return [(key, mapping[key]) for reference in mapping.keyrefs() if (key := reference()) is not None]


def _current_task() -> asyncio.Task[Any] | None:
    return None if running_loop() is None else asyncio.current_task()
