"""Lessor: leases, the keys that hang on them, and when they run out.

Two kinds of state:
- replicated: ids, granted TTLs, checkpoints and attached keys. Changed by applied entries alone, equal on every member.
- the leader's: when each lease runs out, by the leader's clock. A member that does not lead (*demoted*) has no expiry
  times; on promotion every lease gets its full TTL and an extension, since the old leader may have renewed it last.
  ``resume`` then shortens those that have a checkpoint (see ``node.core.lease_checkpoints``).

``expired`` only names leases; they end when their revoke has been agreed and applied. Time arrives as an argument, in
seconds of any monotonic clock.

Invariants: a key hangs on at most one lease; an id is positive; order of iteration never depends on hashes.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from math import inf
from typing import NamedTuple

from kvserver import errors
from kvserver.limits import LEASE_LIST_SLICE, LEASE_TTL_MAX_SECONDS

LeaseRow = tuple[int, ...]
"""A lease in a snapshot or backup: id, TTL and, only if it has a checkpoint, the remaining seconds."""


class Lease:
    """A lease: its id, its TTL in seconds, its keys."""

    __slots__ = ("expiry", "is_inherited", "keys", "lease_id", "queued", "ttl")

    def __init__(self, lease_id: int, ttl: int) -> None:
        self.lease_id = lease_id
        self.ttl = ttl
        self.keys: dict[bytes, None] = {}
        self.expiry: float | None = None
        self.is_inherited = False  # neither granted nor renewed since this member began to lead
        self.queued = 0.0  # time of the one queue item that counts; at or before the expiry


class TimeToLive(NamedTuple):
    """What is left of a lease in seconds, cut off as etcd does, its TTL, and its keys in order."""

    remaining: int
    granted: int
    keys: list[bytes]


def _by_expiry(lease: Lease) -> tuple[float, int]:
    return inf if lease.expiry is None else lease.expiry, lease.lease_id


class Lessor:
    """The leases of a member: which there are, what hangs on them, when they run out."""

    def __init__(self, minimum_ttl: int = 1) -> None:
        """Make a lessor without leases.

        Args:
            minimum_ttl: shortest TTL in seconds; shorter grants get it. Must be the same on every member.
        """
        self.minimum_ttl = minimum_ttl
        self._leases: dict[int, Lease] = {}
        self.checkpoints: dict[int, int] = {}
        """The remaining seconds of the leases that have a checkpoint."""
        self._promoted = False
        self._judged_at = -inf  # the time as of which ``expired`` named leases last
        # (time to look at it, id). Renewing leaves the item where it is: it is put back when its time comes, so a
        # renewal costs no more than an assignment and the queue is as long as there are leases.
        self._heap: list[tuple[float, int]] = []

    def __len__(self) -> int:
        return len(self._leases)

    # -- replicated state -----------------------------------------------------------------------------------------

    def check_grant(self, lease_id: int, ttl: int) -> None:
        """Check a grant.

        Raises:
            LeaseTtlTooLargeError: the TTL is above the protocol's maximum.
            LeaseNotFoundError: the id is 0.
            LeaseExistsError: the id is taken.
        """
        if lease_id == 0:
            raise errors.LeaseNotFoundError
        if ttl > LEASE_TTL_MAX_SECONDS:
            raise errors.LeaseTtlTooLargeError
        if lease_id in self._leases:
            raise errors.LeaseExistsError

    def grant(self, lease_id: int, ttl: int, now: float = 0.0) -> Lease:
        """Grant a lease.

        Args:
            lease_id: its id, not 0; whoever proposes the grant chooses it.
            ttl: seconds it lives without renewal; raised to the minimum.
            now: the time; looked at only while promoted.

        Raises:
            LeaseNotFoundError, LeaseTtlTooLargeError, LeaseExistsError: as :meth:`check_grant`.
        """
        self.check_grant(lease_id, ttl)
        lease = self._leases[lease_id] = Lease(lease_id, max(ttl, self.minimum_ttl))
        if self._promoted:
            lease.expiry = now + lease.ttl
            self._queue(lease, lease.expiry)
        return lease

    def revoke(self, lease_id: int) -> list[bytes]:
        """End a lease; return the keys to delete, in order.

        Raises:
            LeaseNotFoundError: there is no such lease.
        """
        lease = self._leases.pop(lease_id, None)
        if lease is None:
            raise errors.LeaseNotFoundError
        lease.expiry = None
        self.checkpoints.pop(lease_id, None)
        if len(self._heap) > 2 * len(self._leases) + LEASE_LIST_SLICE:
            # The item of a revoked lease would stay for its whole TTL, outside of any budget.
            self._heap[:] = [(one.queued, one.lease_id) for one in self._leases.values()]
            heapq.heapify(self._heap)
        return sorted(lease.keys)

    def checkpoint(self, lease_id: int, seconds: int) -> None:
        """Record the remaining seconds of a lease, if it exists; 0 clears the record."""
        if seconds and lease_id in self._leases:
            self.checkpoints[lease_id] = seconds
        else:
            self.checkpoints.pop(lease_id, None)

    def keys(self, lease_id: int) -> list[bytes]:
        """Return the keys of a lease that exists, in the order in which they were attached."""
        return list(self._leases[lease_id].keys)

    def key_count(self, lease_id: int) -> int:
        """Return how many keys hang on a lease; 0 if there is no such lease."""
        lease = self._leases.get(lease_id)
        return 0 if lease is None else len(lease.keys)

    def exists(self, lease_id: int) -> bool:
        """Return whether there is such a lease."""
        return lease_id in self._leases

    def attach(self, lease_id: int, key: bytes) -> None:
        """Hang a key on a lease; the store tells it when it writes the key."""
        lease = self._leases.get(lease_id)
        if lease is not None:
            lease.keys[key] = None

    def detach(self, lease_id: int, key: bytes) -> None:
        """Take a key off a lease; nothing happens if the lease has ended."""
        lease = self._leases.get(lease_id)
        if lease is not None:
            lease.keys.pop(key, None)

    def leases(self) -> list[int]:
        """Return the ids of all leases, those that run out first first."""
        return [lease_id for some in self.lease_slices() for lease_id in some]

    def lease_slices(self) -> Iterator[list[int]]:
        """Yield the ids of all leases as of the first step, some at a time, and none while they are being sorted.

        Each step is short, however many leases there are. Others may come and go between two steps.
        """
        leases = list(self._leases.values())
        runs = []
        for start in range(0, len(leases), LEASE_LIST_SLICE):
            runs.append(sorted(map(_by_expiry, leases[start : start + LEASE_LIST_SLICE])))
            yield []
        merged = heapq.merge(*runs)
        while some := [lease_id for _, lease_id in islice(merged, LEASE_LIST_SLICE)]:
            yield some

    def all(self) -> list[Lease]:
        """Return all leases in the order of their grants."""
        return list(self._leases.values())

    def snapshot(self) -> list[LeaseRow]:
        """Return all leases in order of ids; keys are found again in the store."""
        return sorted(chain.from_iterable(self.snapshot_slices()))

    def snapshot_slices(self) -> Iterator[list[LeaseRow]]:
        """Return all leases as they are at this call, some at a time, in the order of their grants."""
        leases, checkpoints = self.all(), self.checkpoints.copy()

        def row(lease: Lease) -> LeaseRow:
            seconds = checkpoints.get(lease.lease_id)
            return (lease.lease_id, lease.ttl, seconds) if seconds else (lease.lease_id, lease.ttl)

        return (
            list(map(row, leases[start : start + LEASE_LIST_SLICE]))
            for start in range(0, len(leases), LEASE_LIST_SLICE)
        )

    def restore(self, leases: Sequence[LeaseRow], attachments: Iterable[tuple[int, bytes]] = ()) -> None:
        """Replace all leases by those of a snapshot.

        Args:
            leases: as :meth:`snapshot` returned them.
            attachments: (id, key) of the keys that hang on leases, as ``Store.leased_keys`` finds them.
        """
        for _ in self.restore_slices(leases):
            pass
        for lease_id, key in attachments:
            self.attach(lease_id, key)

    def restore_slices(self, leases: Sequence[LeaseRow]) -> Iterator[None]:
        """Replace all leases by those of a snapshot, some of them a step."""
        self._leases = {}
        self.checkpoints = {}
        self._heap.clear()
        self._promoted = False
        for start in range(0, len(leases), LEASE_LIST_SLICE):
            for row in leases[start : start + LEASE_LIST_SLICE]:
                self._leases[row[0]] = Lease(row[0], row[1])
                if len(row) > 2:
                    self.checkpoints[row[0]] = row[2]
            yield

    def adopt(self, other: Lessor) -> None:
        """Take over the leases of another lessor, which must not be used any more; this one decides about nothing."""
        self._leases = other._leases
        self.checkpoints = other.checkpoints
        self._heap.clear()
        self._promoted = False

    # -- the leader's state ---------------------------------------------------------------------------------------

    @property
    def promoted(self) -> bool:
        """Whether this member decides about expiry."""
        return self._promoted

    def promote(self, now: float, extend: float = 0.0) -> None:
        """Begin to decide about expiry: every lease gets its full TTL and ``extend`` seconds."""
        self._promoted = True
        self._judged_at = -inf
        self._heap.clear()
        for lease in self._leases.values():
            lease.expiry = lease.queued = now + lease.ttl + extend
            lease.is_inherited = True
            self._heap.append((lease.queued, lease.lease_id))
        heapq.heapify(self._heap)

    def resume(self, now: float, extend: float = 0.0) -> None:
        """Shorten leases to their checkpoints and ``extend`` seconds, once all entries of earlier leaders are applied.

        Before that, a checkpoint may be one that an acknowledged renewal has cleared.
        """
        for lease_id, seconds in self.checkpoints.items():
            lease = self._leases[lease_id]
            if lease.expiry is not None and now + seconds + extend < lease.expiry:
                lease.expiry = now + seconds + extend
                lease.is_inherited = True
                self._queue(lease, lease.expiry)

    def demote(self) -> None:
        """Stop deciding about expiry."""
        self._promoted = False
        self._heap.clear()
        for lease in self._leases.values():
            lease.expiry = None

    def renew(self, lease_id: int, now: float) -> int:
        """Give a lease its full TTL again, and return that TTL.

        A lease ends when it is judged (:meth:`expired`), not by itself: a renewal that comes before that is in time.

        Raises:
            LeaseNotFoundError: there is no such lease, or its time was over and it waits to be revoked.
            NotLeaderError: this member does not decide about expiry.
        """
        lease = self._leases.get(lease_id)
        if lease is None:
            raise errors.LeaseNotFoundError
        if lease.expiry is None:
            raise errors.NotLeaderError
        if lease.expiry <= self._judged_at:
            # Its revoke is on the way: a success now would be taken back.
            raise errors.LeaseNotFoundError
        lease.expiry = now + lease.ttl
        lease.is_inherited = False
        return lease.ttl

    def _queue(self, lease: Lease, time: float) -> None:
        lease.queued = time
        heapq.heappush(self._heap, (time, lease.lease_id))

    def expired(self, now: float, limit: int) -> list[int]:
        """Return up to ``limit`` leases whose time is over, the longest overdue first, until they are revoked."""
        heap = self._heap
        self._judged_at = max(self._judged_at, now)
        overdue: list[Lease] = []
        while heap and heap[0][0] <= now and len(overdue) < limit:
            time, lease_id = heapq.heappop(heap)
            lease = self._leases.get(lease_id)
            if lease is None or lease.expiry is None or lease.queued != time:
                continue  # of a lease that was revoked
            if lease.expiry > time:
                self._queue(lease, lease.expiry)  # it was renewed
            else:
                lease.queued = inf  # a second item of the same time must not count
                overdue.append(lease)
        for lease in overdue:
            if lease.expiry is not None:
                self._queue(lease, lease.expiry)
        return [lease.lease_id for lease in overdue]

    def time_to_live(self, lease_id: int, now: float, keys: bool = False) -> TimeToLive:
        """Return what is left of a lease.

        Raises:
            LeaseNotFoundError: there is no such lease.
        """
        lease = self._leases.get(lease_id)
        if lease is None:
            raise errors.LeaseNotFoundError
        remaining = lease.ttl if lease.expiry is None else max(0, int(lease.expiry - now))
        return TimeToLive(remaining, lease.ttl, sorted(lease.keys) if keys else [])
