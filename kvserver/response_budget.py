"""One memory budget for all responses in flight: large reads, watch events, backups and their send buffers.

Whatever holds response bytes has a :class:`Charge`, and keeps its size up to date. Bytes that already exist are always
charged, so the total may exceed the limit. The budget decides only whether a *new* large response is built:

- A small response is never held back, so lease renewals, writes and small reads go on.
- A large response waits in a FIFO queue until it fits, and fails with "too many requests" after a timeout.
- A response larger than the whole budget is built once the budget is nearly unused.
- While a response waits, stalled holders are evicted, largest first. Without contention, a client may be slow.

Waiters are admitted from a timer callback and never inside :meth:`Charge.resize`, whose callers are in the middle of
writing to a connection. This module is sans-I/O: it is given its timer.

A holder is stalled if its client reads less than 256 KiB in 3 seconds. The budget is nearly unused when at most a
quarter of it is in use.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from operator import attrgetter
from typing import NamedTuple

from kvserver import limits
from kvserver.errors import KvError, TooManyRequestsError

CallLater = Callable[[float, Callable[[], None]], object]
"""Runs a callback after so many seconds, like ``loop.call_later``."""

Admitted = Callable[[KvError | None], None]
"""Called with None once the bytes are charged, or with the error if the wait timed out."""

_STALL_TICKS = round(limits.RESPONSE_STALL_SECONDS / limits.RESPONSE_TICK_SECONDS)
_WAIT_TICKS = round(limits.RESPONSE_WAIT_SECONDS / limits.RESPONSE_TICK_SECONDS)


def response_share(process_bytes: int) -> int:
    """Return the responses' share of the memory that a process may use; 0 if that is unknown.

    >>> response_share(1 << 30) >> 20, response_share(0)
    (192, 0)
    """
    if not process_bytes:
        return 0
    usable = max(process_bytes, limits.MEMORY_BUDGET_BYTES_MIN) - limits.MEMORY_BASE_BYTES
    return int(usable * limits.MEMORY_RESPONSE_SHARE)


class _Waiter(NamedTuple):
    size: int
    admitted: Admitted
    deadline_tick: int


class Charge:
    """The bytes that one holder has in flight. A charge of size 0 that is not waiting needs no cleanup.

    Args:
        budget: the budget to charge.
        evict: discards the held bytes, usually by ending the call. Without it the holder is never evicted.

    Attributes:
        size: the bytes charged.
        progress_tick: when the charge began, or last shrank by ``RESPONSE_PROGRESS_BYTES``.
    """

    __slots__ = ("_budget", "_drained_bytes", "evict", "progress_tick", "size")

    def __init__(self, budget: ResponseBudget, evict: Callable[[], None] | None = None) -> None:
        self._budget = budget
        self._drained_bytes = 0
        self.evict = evict
        self.size = 0
        self.progress_tick = 0

    def resize(self, size: int) -> None:
        """Set the size, whether or not it fits."""
        before = self.size
        if size == before:
            return
        self.size = size
        self._drained_bytes += max(before - size, 0)
        if not before or self._drained_bytes >= limits.RESPONSE_PROGRESS_BYTES:
            self._drained_bytes = 0
            self.progress_tick = self._budget.ticks
        self._budget.resized(self, before)

    def try_grow(self, size: int) -> bool:
        """Add ``size`` bytes if the result is small or the budget has room; return whether they were added."""
        if self.size + size > limits.RESPONSE_SMALL_BYTES and not self._budget.has_room(size):
            return False
        self.resize(self.size + size)
        return True

    def wait(self, size: int, admitted: Admitted) -> None:
        """Queue for ``size`` more bytes. ``admitted`` is called later, unless the charge is released first."""
        self._budget.enqueue(self, size, admitted)

    def follow(self, measure: Callable[[], int]) -> None:
        """Poll the size until the release, for a holder whose memory grows while it is not running."""
        self._budget.poll(self, measure)

    def release(self) -> None:
        """Return all bytes and stop waiting. Idempotent."""
        self._budget.forget(self)
        self.resize(0)

    def close(self) -> None:
        """Release the charge permanently. A holder that keeps its charge must call this, or they form a cycle."""
        self.release()
        self.evict = None


class ResponseBudget:
    """The total of all charges, and the queue of responses that wait for room.

    Args:
        limit_bytes: the limit; 0 for none.
        call_later: the timer, which only a budget with a limit needs.

    Attributes:
        capacity_bytes: the limit, or a number that is never reached.
        used_bytes: the total of all charges.
        ticks: the time, in ``RESPONSE_TICK_SECONDS``. It advances only while something is charged or waiting.
        rejections: responses that timed out in the queue, or found it full.
        evictions: stalled holders that were evicted.
    """

    def __init__(self, limit_bytes: int = 0, call_later: CallLater | None = None) -> None:
        assert call_later is not None or not limit_bytes
        self.limit_bytes = limit_bytes
        self.capacity_bytes = limit_bytes or sys.maxsize
        self._call_later = call_later
        self._charges: dict[Charge, None] = {}
        self._waiters: dict[Charge, _Waiter] = {}
        self._polled: dict[Charge, Callable[[], int]] = {}
        self._is_ticking = False
        self._is_admission_due = False
        self.used_bytes = 0
        self.ticks = 0
        self.rejections = 0
        self.evictions = 0

    @property
    def waiting(self) -> int:
        """The number of responses in the queue."""
        return len(self._waiters)

    @property
    def is_tight(self) -> bool:
        """Whether send buffers should stop growing, so that clients that do not read leave room for those that do."""
        return bool(self._waiters) or self.used_bytes > self.capacity_bytes // 2

    def has_room(self, size: int) -> bool:
        """Return whether a large response of ``size`` bytes may be built now, without overtaking the queue."""
        return not self._waiters and self._fits(size)

    def _fits(self, size: int) -> bool:
        # Admit a huge response once three quarters of the capacity are free. Otherwise it would wait for a usage of
        # zero, which a busy server never reaches.
        needed = min(size, self.capacity_bytes * 3 // 4)
        return self.used_bytes + needed <= self.capacity_bytes

    # -- for the charges ----------------------------------------------------------------------------------------------

    def resized(self, charge: Charge, before: int) -> None:
        """Account for a charge whose size was ``before``."""
        self.used_bytes += charge.size - before
        if not before:
            self._charges[charge] = None
            self._start_ticking()
        elif not charge.size:
            del self._charges[charge]
        if self._waiters and charge.size < before:
            self._admit_soon()

    def enqueue(self, charge: Charge, size: int, admitted: Admitted) -> None:
        """Add a waiter."""
        if len(self._waiters) >= limits.RESPONSES_WAITING_MAX:
            self._later(0, lambda: self._reject(admitted))
            return
        self._waiters[charge] = _Waiter(size, admitted, self.ticks + _WAIT_TICKS)
        self._start_ticking()
        self._admit_soon()

    def poll(self, charge: Charge, measure: Callable[[], int]) -> None:
        """Resize a charge to ``measure()`` at every tick."""
        self._polled[charge] = measure

    def forget(self, charge: Charge) -> None:
        """Stop polling a charge, and remove its waiter."""
        self._polled.pop(charge, None)
        if self._waiters.pop(charge, None) is not None:
            self._admit_soon()

    # -- admission ----------------------------------------------------------------------------------------------------

    def _later(self, seconds: float, callback: Callable[[], None]) -> None:
        assert self._call_later is not None
        self._call_later(seconds, callback)

    def _admit_soon(self) -> None:
        if not self._is_admission_due:
            self._is_admission_due = True
            self._later(0, self._admit)

    def _admit(self) -> None:
        self._is_admission_due = False
        while self._waiters:
            charge, waiter = next(iter(self._waiters.items()))
            if not self._fits(waiter.size):
                return
            del self._waiters[charge]
            charge.resize(charge.size + waiter.size)
            waiter.admitted(None)

    def _reject(self, admitted: Admitted) -> None:
        self.rejections += 1
        admitted(TooManyRequestsError())

    def _start_ticking(self) -> None:
        if self.limit_bytes and not self._is_ticking:
            self._is_ticking = True
            self._later(limits.RESPONSE_TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        self.ticks += 1
        self._is_ticking = False
        if self._charges or self._waiters:
            self._start_ticking()
        for charge, measure in self._polled.items():
            charge.resize(measure())
        if self._waiters:
            self._evict_stalled()
            self._admit()
            self._expire_waiters()

    def _evict_stalled(self) -> None:
        """Evict stalled holders until the whole queue fits."""
        wanted = sum(waiter.size for waiter in self._waiters.values())
        stalled = [charge for charge in self._charges if self.ticks - charge.progress_tick >= _STALL_TICKS]
        for charge in sorted(stalled, key=attrgetter("size"), reverse=True):
            if self._fits(wanted):
                return
            # Skip a charge that is already empty, because an earlier eviction can release several charges.
            if charge.evict is not None and charge.size:
                self.evictions += 1
                charge.evict()
                charge.release()

    def _expire_waiters(self) -> None:
        while self._waiters:
            charge, waiter = next(iter(self._waiters.items()))
            if waiter.deadline_tick > self.ticks:
                return
            self.forget(charge)
            self._reject(waiter.admitted)
