"""One memory budget for the requests of all connections, from their first bytes until they are answered.

A request that does not arrive in one piece has a :class:`Reservation` for its declared length. It is admitted whole, so
partial requests cannot deadlock. Until then its transport withholds flow control window, or stops reading::

    waiting --(fits)--> receiving --(complete)--> handled --(response)--> released
                            '--(no progress)--> stalled --^

- Small and large requests wait in separate lanes. Within a lane, senders take turns.
- A sender that stalls while others wait loses its share, but may still finish its requests.
- Waiting and stalled requests hold the bytes that were already on their way. If these exceed their own limit, requests
  are rejected, stalled ones first. So are the waiters of a lane that has stopped moving.
- Requests that arrive in one piece, and writes whose caller has given up, have no reservation. They are counted by
  sampling the node's backlog, which keeps the budget off the hot path. While that is too large, each lane admits one
  request at a time, and only when the backlog shrinks: writes through other members must not starve this one.

Waiters are admitted from a timer callback, never inside another request's call. Sans-I/O: it is given its timer.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from kvserver import limits
from kvserver.response_budget import CallLater

_STALL_TICKS = round(limits.REQUEST_STALL_SECONDS / limits.REQUEST_TICK_SECONDS)
_STUCK_TICKS = round(limits.REQUEST_STUCK_SECONDS / limits.REQUEST_TICK_SECONDS)


class RequestShares(NamedTuple):
    """The limits on admitted large requests, and on the bytes that waiting and stalled requests hold."""

    admitted_bytes: int = sys.maxsize
    unadmitted_bytes: int = sys.maxsize

    @classmethod
    def of(cls, process_bytes: int) -> RequestShares:
        """Return the shares of the memory that a process may use, which is 0 if unknown.

        >>> [size >> 20 for size in RequestShares.of(1 << 30)]
        [8, 120]
        """
        known_bytes = process_bytes or limits.REQUEST_MEMORY_BYTES_IF_UNKNOWN
        usable = max(known_bytes, limits.MEMORY_BUDGET_BYTES_MIN) - limits.MEMORY_BASE_BYTES
        admitted = min(int(usable * limits.MEMORY_REQUEST_SHARE), limits.REQUEST_ADMITTED_BYTES_MAX)
        return cls(admitted, int(usable * limits.MEMORY_UNADMITTED_SHARE))

    @property
    def window_bytes(self) -> int:
        """The HTTP/2 connection window, which is what a client can send before it learns that it must slow down."""
        share = self.unadmitted_bytes // limits.REQUEST_WINDOWS
        return min(max(share, limits.REQUEST_WINDOW_BYTES_MIN), limits.WIRE_CONNECTION_WINDOW_BYTES)


class _State(Enum):
    RELEASED = 0
    WAITING = 1
    RECEIVING = 2
    STALLED = 3
    HANDLED = 4


@dataclass(slots=True, eq=False)
class Reservation:
    """One request's claim on a :class:`RequestBudget`. It can be used again after its release.

    Attributes:
        sender: identifies the connection.
        on_admitted: resumes the request after it had to wait.
        on_rejected: fails the request, which has not been handled and is already released.
        size: the declared length.
        held_bytes: how much of it has arrived.
    """

    sender: object
    on_admitted: Callable[[], None]
    on_rejected: Callable[[], None]
    size: int = 0
    held_bytes: int = 0
    state: _State = _State.RELEASED

    @property
    def is_waiting(self) -> bool:
        """Whether the sender must not be asked for more."""
        return self.state is _State.WAITING


@dataclass(slots=True)
class _Uploads:
    """The admitted requests that one sender is still sending."""

    progress_tick: int
    progress_bytes: int = 0
    size: int = 0
    reservations: dict[Reservation, None] = field(default_factory=dict)


@dataclass(slots=True)
class _Lane:
    """The requests of one size class. Both dicts are by sender, ``waiting`` in the order of their turns."""

    limit_bytes: int
    used_bytes: int = 0
    moved_tick: int = 0
    waiting: dict[object, dict[Reservation, None]] = field(default_factory=dict)
    uploads: dict[object, _Uploads] = field(default_factory=dict)

    def fits(self, size: int) -> bool:
        """Return whether there is room. A request larger than the lane is admitted alone."""
        return not self.used_bytes or self.used_bytes + size <= self.limit_bytes

    def is_within_share(self, sender: object) -> bool:
        """Return whether a sender may begin another upload."""
        uploads = self.uploads.get(sender)
        return uploads is None or uploads.size < self.limit_bytes * limits.REQUEST_SENDER_SHARE

    def next_waiter(self) -> Reservation | None:
        """Return the request whose turn it is."""
        for sender, queue in self.waiting.items():
            if self.is_within_share(sender):
                return next(iter(queue))
        return None


class RequestBudget:
    """Admits requests. Without arguments it has no limit.

    Args:
        shares: the limits.
        call_later: the timer, which only a budget with limits needs.
        backlog_bytes: returns the size of the writes that are proposed and not yet applied.

    Attributes:
        waiting: the number of waiting requests.
        rejections: the number of rejected requests.
    """

    def __init__(
        self,
        shares: RequestShares | None = None,
        call_later: CallLater | None = None,
        backlog_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._shares = shares or RequestShares()
        self._call_later = call_later
        self._backlog_bytes = backlog_bytes
        self._large = _Lane(self._shares.admitted_bytes)
        self._small = _Lane(self._shares.admitted_bytes // 2)
        self._stalled: dict[Reservation, None] = {}
        self._unadmitted_bytes = 0
        self._unsampled_bytes = 0
        self._sampled_backlog = 0
        self._is_congested = False
        self._ticks = 0
        self._scheduled: set[Callable[[], None]] = set()
        self.waiting = 0
        self.rejections = 0

    @property
    def used_bytes(self) -> int:
        """The bytes that are reserved or held."""
        return self._large.used_bytes + self._small.used_bytes + self._unadmitted_bytes

    @property
    def is_spent(self) -> bool:
        """Whether requests have to wait."""
        return self._is_congested or self.waiting > 0

    # -- for the transports -------------------------------------------------------------------------------------------

    def note_read(self, size: int) -> bool:
        """Count bytes read from a socket; return whether the backlog is too large, so that senders must slow down."""
        self._unsampled_bytes += size
        if self._unsampled_bytes >= limits.REQUEST_SAMPLE_BYTES:
            self._sample_backlog()
        return self._is_congested

    def update(self, reservation: Reservation, size: int, held_bytes: int) -> None:
        """Record that ``held_bytes`` of a request of ``size`` bytes have arrived. May reject this or other requests."""
        if size != reservation.size:
            self.release(reservation)
            if size <= limits.REQUEST_UNRESERVED_BYTES:
                return
            reservation.size = size
            self._enter(reservation)
        growth = held_bytes - reservation.held_bytes
        reservation.held_bytes = held_bytes
        if reservation.state is _State.RECEIVING:
            lane = self._lane(reservation)
            uploads = lane.uploads[reservation.sender]
            uploads.progress_bytes += growth
            if uploads.progress_bytes >= limits.REQUEST_PROGRESS_BYTES:
                uploads.progress_bytes = 0
                uploads.progress_tick = self._ticks
                lane.moved_tick = self._ticks
        elif reservation.state in (_State.WAITING, _State.STALLED):
            self._unadmitted_bytes += growth
            self._shed(reservation)

    def complete(self, reservation: Reservation) -> None:
        """Record that a request is passed to its handler. It counts until its release, whether or not it fits."""
        if reservation.size:
            self._move(reservation, _State.HANDLED)

    def release(self, reservation: Reservation) -> None:
        """Return a request's bytes and end its wait. Idempotent."""
        if reservation.size:
            self._move(reservation, _State.RELEASED)
            reservation.size = 0
            reservation.held_bytes = 0

    # -- accounting ---------------------------------------------------------------------------------------------------

    def _lane(self, reservation: Reservation) -> _Lane:
        return self._small if reservation.size <= limits.REQUEST_SMALL_BYTES else self._large

    def _move(self, reservation: Reservation, state: _State) -> None:
        lane = self._lane(reservation)
        self._remove(reservation, lane)
        reservation.state = state
        self._add(reservation, lane)
        if self.waiting:
            self._schedule(0, self._admit)
            self._schedule(limits.REQUEST_TICK_SECONDS, self._tick)

    def _add(self, reservation: Reservation, lane: _Lane) -> None:
        state = reservation.state
        if state is _State.WAITING:
            lane.waiting.setdefault(reservation.sender, {})[reservation] = None
        elif state is _State.STALLED:
            self._stalled[reservation] = None
        elif state is _State.RECEIVING:
            uploads = lane.uploads.setdefault(reservation.sender, _Uploads(self._ticks))
            uploads.reservations[reservation] = None
            uploads.size += reservation.size
        self._count(reservation, lane, +1)

    def _remove(self, reservation: Reservation, lane: _Lane) -> None:
        state = reservation.state
        sender = reservation.sender
        if state is _State.WAITING:
            del lane.waiting[sender][reservation]
            if not lane.waiting[sender]:
                del lane.waiting[sender]
        elif state is _State.STALLED:
            del self._stalled[reservation]
        elif state is _State.RECEIVING:
            uploads = lane.uploads[sender]
            del uploads.reservations[reservation]
            uploads.size -= reservation.size
            if not uploads.reservations:
                del lane.uploads[sender]
        self._count(reservation, lane, -1)

    def _count(self, reservation: Reservation, lane: _Lane, sign: int) -> None:
        if reservation.state in (_State.RECEIVING, _State.HANDLED):
            lane.used_bytes += sign * reservation.size
        elif reservation.state in (_State.WAITING, _State.STALLED):
            self._unadmitted_bytes += sign * reservation.held_bytes
        if reservation.is_waiting:
            self.waiting += sign

    # -- admission ----------------------------------------------------------------------------------------------------

    def _enter(self, reservation: Reservation) -> None:
        lane = self._lane(reservation)
        if not lane.waiting:
            lane.moved_tick = self._ticks
        is_next = not lane.waiting and lane.is_within_share(reservation.sender)
        has_room = not self._is_congested and lane.fits(reservation.size)
        self._move(reservation, _State.RECEIVING if is_next and has_room else _State.WAITING)

    def _admit(self) -> None:
        if self._is_congested:
            return
        for lane in (self._small, self._large):
            while (waiter := lane.next_waiter()) and lane.fits(waiter.size):
                self._admit_one(lane, waiter)

    def _admit_one(self, lane: _Lane, waiter: Reservation) -> None:
        lane.waiting[waiter.sender] = lane.waiting.pop(waiter.sender)  # its next request goes last
        lane.moved_tick = self._ticks
        self._move(waiter, _State.RECEIVING)
        waiter.on_admitted()

    def _shed(self, newest: Reservation | None = None) -> None:
        """Reject stalled requests, and then the one that has just grown, while too many bytes are not admitted."""
        while self._unadmitted_bytes > self._shares.unadmitted_bytes:
            victim = next(iter(self._stalled), newest)
            if victim is None or not victim.size:
                return
            self._reject(victim)

    def _reject(self, reservation: Reservation) -> None:
        self.rejections += 1
        self.release(reservation)
        reservation.on_rejected()

    def _sample_backlog(self) -> None:
        self._unsampled_bytes = 0
        self._sampled_backlog = self._backlog_bytes()
        self._is_congested = self._sampled_backlog > 2 * self._shares.admitted_bytes  # more than both lanes hold
        if self._is_congested:
            self._schedule(limits.REQUEST_SAMPLE_SECONDS, self._poll_backlog)
        elif self.waiting:
            self._schedule(0, self._admit)

    def _poll_backlog(self) -> None:
        before = self._sampled_backlog
        self._sample_backlog()
        if self._sampled_backlog < before:
            for lane in (self._small, self._large):
                if not lane.used_bytes and (waiter := lane.next_waiter()):
                    self._admit_one(lane, waiter)

    def _tick(self) -> None:
        """Enforce the deadlines. They count ticks, so that a pause of the server is not blamed on its clients."""
        self._ticks += 1
        for lane in (self._small, self._large):
            if not lane.waiting:
                continue
            for uploads in list(lane.uploads.values()):
                if self._ticks - uploads.progress_tick >= _STALL_TICKS:
                    for reservation in list(uploads.reservations):
                        self._move(reservation, _State.STALLED)
            if self._ticks - lane.moved_tick >= _STUCK_TICKS:
                for waiter in [waiter for queue in lane.waiting.values() for waiter in queue]:
                    self._reject(waiter)
        self._shed()
        if self.waiting:
            self._schedule(limits.REQUEST_TICK_SECONDS, self._tick)

    def _schedule(self, seconds: float, callback: Callable[[], None]) -> None:
        """Run a callback later, unless it is already scheduled."""

        def run() -> None:
            self._scheduled.remove(callback)
            callback()

        if callback not in self._scheduled:
            assert self._call_later is not None
            self._scheduled.add(callback)
            self._call_later(seconds, run)
