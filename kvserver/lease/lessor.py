"""The lessor: tracks leases, their attached keys and their expiry.

There are two kinds of state:
- replicated: IDs, granted TTLs, checkpoints and attached keys. Changed only by applied entries, equal on all members.
- leader-only: expiry times, on the leader's clock. A lessor is *promoted* while its member leads, and *demoted*
  otherwise. On promotion every lease gets its full TTL plus an extension, because the old leader may have just renewed
  it. ``resume`` then shortens the leases that have a *checkpoint*, a replicated record of the remaining TTL (see
  ``node.core.lease_checkpoints``).

``expired`` only reports leases. They are removed when their revocation is committed and applied. The caller passes in
the time, in seconds on any monotonic clock.

Invariants: a key is attached to at most one lease; IDs are nonzero; iteration order never depends on hashes.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from math import inf
from typing import NamedTuple

from kvserver import errors
from kvserver.limits import LEASE_LIST_SLICE, LEASE_TTL_MAX_SECONDS

LeaseRow = tuple[int, ...]
"""A lease in a snapshot or backup: ID, TTL and, if checkpointed, the remaining seconds."""


class Lease:
    """A lease with its ID, TTL in seconds and attached keys."""

    __slots__ = ("access", "attachments", "expiry", "is_inherited", "keys", "lease_id", "queued", "ttl")

    def __init__(self, lease_id: int, ttl: int) -> None:
        self.lease_id = lease_id
        self.ttl = ttl
        self.keys: dict[bytes, None] = {}
        """The attached keys, in attachment order."""
        self.attachments = 0
        """How often a key has been attached on this member. Detaching a key does not decrease it."""
        self.access: object = None
        """The cache of ``kvserver.auth.requests``. It is stored here so that it is freed with the lease."""
        self.expiry: float | None = None
        self.is_inherited = False
        """Whether the expiry was carried over from an earlier leader, and the lease has not been renewed since."""
        self.queued = 0.0
        """The time at which the lessor next checks whether this lease has expired. It is never after ``expiry``."""

    def newest_keys(self, count: int) -> list[bytes]:
        """Return up to ``count`` of the keys that were attached last, in time that is proportional to ``count``."""
        if count >= len(self.keys):
            return list(self.keys)
        # `reversed` would step over the dict's slots of all recently detached keys on every call. `popitem` does that
        # only once, because it also discards those slots.
        newest = [self.keys.popitem()[0] for _ in range(count)]
        self.keys.update(dict.fromkeys(reversed(newest)))
        return newest


class TimeToLive(NamedTuple):
    """A lease's remaining seconds (truncated, as in etcd), granted TTL and sorted keys."""

    remaining: int
    granted: int
    keys: list[bytes]


def _by_expiry(lease: Lease) -> tuple[float, int]:
    return inf if lease.expiry is None else lease.expiry, lease.lease_id


class Lessor:
    """Tracks a member's leases, their attached keys and their expiry times."""

    def __init__(self, minimum_ttl: int = 1) -> None:
        """Create an empty lessor.

        Args:
            minimum_ttl: The minimum TTL in seconds. Shorter TTLs are raised to it. Must be equal on all members.
        """
        self.minimum_ttl = minimum_ttl
        self._leases: dict[int, Lease] = {}
        self.checkpoints: dict[int, int] = {}
        """The last replicated remaining TTL in seconds, by lease ID. Not every lease has such a checkpoint."""
        self.on_extended: Callable[[int, float], None] | None = None
        """Called on the leader with the ID and the new expiry of each lease that is granted or renewed."""
        self.promoted = False
        """Whether this member is responsible for expiring leases."""
        self._checked_at = -inf
        """The latest time that was passed to :meth:`expired`."""
        # The expiry heap holds (time of the next check, lease ID) pairs. A renewal does not update the heap, which
        # keeps renewals cheap. Instead, `expired` reschedules a renewed lease when its old check comes due.
        self._heap: list[tuple[float, int]] = []

    def __len__(self) -> int:
        return len(self._leases)

    # -- replicated state -----------------------------------------------------------------------------------------

    def check_grant(self, lease_id: int, ttl: int) -> None:
        """Validate a grant.

        Raises:
            LeaseTtlTooLargeError: The TTL exceeds the protocol's maximum.
            LeaseNotFoundError: The ID is 0.
            LeaseExistsError: The ID is already in use.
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
            lease_id: A nonzero ID, chosen by the proposer.
            ttl: The time to live in seconds. Raised to the minimum TTL if lower.
            now: The current time. Only the leader uses it.

        Raises:
            LeaseNotFoundError, LeaseTtlTooLargeError, LeaseExistsError: See :meth:`check_grant`.
        """
        self.check_grant(lease_id, ttl)
        lease = Lease(lease_id, max(ttl, self.minimum_ttl))
        self._leases[lease_id] = lease
        if self.promoted:
            lease.expiry = now + lease.ttl
            self._queue(lease, lease.expiry)
            if self.on_extended is not None:
                self.on_extended(lease_id, lease.expiry)
        return lease

    def revoke(self, lease_id: int) -> list[bytes]:
        """Revoke a lease and return the sorted keys to delete.

        Raises:
            LeaseNotFoundError: The lease does not exist.
        """
        lease = self._leases.pop(lease_id, None)
        if lease is None:
            raise errors.LeaseNotFoundError
        lease.expiry = None
        self.checkpoints.pop(lease_id, None)
        if len(self._heap) > 2 * len(self._leases) + LEASE_LIST_SLICE:
            # Rebuild the heap without the items of revoked leases. Those items would otherwise stay in memory until
            # their original expiry times, and no quota limits that memory.
            self._heap[:] = [(one.queued, one.lease_id) for one in self._leases.values()]
            heapq.heapify(self._heap)
        return sorted(lease.keys)

    def checkpoint(self, lease_id: int, seconds: int) -> None:
        """Record the remaining seconds of a lease, if it exists. 0 clears the checkpoint."""
        if seconds and lease_id in self._leases:
            self.checkpoints[lease_id] = seconds
        else:
            self.checkpoints.pop(lease_id, None)

    def keys(self, lease_id: int) -> list[bytes]:
        """Return the keys of an existing lease, in attachment order."""
        return list(self._leases[lease_id].keys)

    def find(self, lease_id: int) -> Lease | None:
        """Return a lease, or None if it does not exist."""
        return self._leases.get(lease_id)

    def key_count(self, lease_id: int) -> int:
        """Return the number of keys attached to a lease, or 0 if the lease does not exist."""
        lease = self._leases.get(lease_id)
        return 0 if lease is None else len(lease.keys)

    def exists(self, lease_id: int) -> bool:
        """Return whether the lease exists."""
        return lease_id in self._leases

    def attach(self, lease_id: int, key: bytes) -> None:
        """Attach a key to a lease. Called by the store when it writes the key."""
        lease = self._leases.get(lease_id)
        if lease is not None:
            lease.keys[key] = None
            lease.attachments += 1

    def detach(self, lease_id: int, key: bytes) -> None:
        """Detach a key from a lease. Does nothing if the lease no longer exists."""
        lease = self._leases.get(lease_id)
        if lease is not None:
            lease.keys.pop(key, None)

    def leases(self) -> list[int]:
        """Return all lease IDs, earliest expiry first."""
        return [lease_id for some in self.lease_slices() for lease_id in some]

    def lease_slices(self) -> Iterator[list[int]]:
        """Yield the IDs of all leases in batches, earliest expiry first.

        The first steps only sort the leases, and yield empty batches. Each step is short regardless of the lease count.
        Leases may be granted and revoked between steps, but the result lists those that existed at the first step.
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
        """Return all leases in grant order."""
        return list(self._leases.values())

    def snapshot(self) -> list[LeaseRow]:
        """Return all leases, sorted by ID. Attached keys are omitted because they are recovered from the store."""
        return sorted(chain.from_iterable(self.snapshot_slices()))

    def snapshot_slices(self) -> Iterator[list[LeaseRow]]:
        """Return a point-in-time view of all leases, in batches and in grant order."""
        leases = self.all()
        checkpoints = self.checkpoints.copy()

        def row(lease: Lease) -> LeaseRow:
            seconds = checkpoints.get(lease.lease_id)
            return (lease.lease_id, lease.ttl, seconds) if seconds else (lease.lease_id, lease.ttl)

        return (
            list(map(row, leases[start : start + LEASE_LIST_SLICE]))
            for start in range(0, len(leases), LEASE_LIST_SLICE)
        )

    def restore(self, leases: Sequence[LeaseRow], attachments: Iterable[tuple[int, bytes]] = ()) -> None:
        """Replace all leases from a snapshot.

        Args:
            leases: The result of :meth:`snapshot`.
            attachments: (lease ID, key) pairs from ``Store.leased_keys``.
        """
        for _ in self.restore_slices(leases):
            pass
        for lease_id, key in attachments:
            self.attach(lease_id, key)

    def restore_slices(self, leases: Sequence[LeaseRow]) -> Iterator[None]:
        """Replace all leases from a snapshot, one batch per step."""
        self._leases = {}
        self.checkpoints = {}
        self._heap.clear()
        self.promoted = False
        for start in range(0, len(leases), LEASE_LIST_SLICE):
            for row in leases[start : start + LEASE_LIST_SLICE]:
                self._leases[row[0]] = Lease(row[0], row[1])
                if len(row) > 2:
                    self.checkpoints[row[0]] = row[2]
            yield

    def adopt(self, other: Lessor) -> None:
        """Take over the leases of ``other``, which must not be used afterwards, and stop tracking expiry."""
        self._leases = other._leases
        self.checkpoints = other.checkpoints
        self._heap.clear()
        self.promoted = False

    # -- leader-only state ----------------------------------------------------------------------------------------

    def promote(self, now: float, extend: float = 0.0) -> None:
        """Start tracking expiry. Every lease gets its full TTL plus ``extend`` seconds."""
        self.promoted = True
        self._checked_at = -inf
        self._heap.clear()
        for lease in self._leases.values():
            lease.expiry = now + lease.ttl + extend
            lease.queued = lease.expiry
            lease.is_inherited = True
            self._heap.append((lease.queued, lease.lease_id))
        heapq.heapify(self._heap)

    def resume(self, now: float, extend: float = 0.0) -> None:
        """Shorten each lease that has a checkpoint to the remaining TTL recorded there, plus ``extend`` seconds.

        Call this only after all entries of earlier leaders are applied. One of those entries may clear a checkpoint
        because its lease was renewed, and that lease must not be shortened.
        """
        for lease_id, seconds in self.checkpoints.items():
            self.shorten(lease_id, now + seconds + extend)

    def shorten(self, lease_id: int, expiry: float) -> None:
        """Make a lease expire no later than ``expiry``, unless it is renewed. An unknown lease is ignored."""
        lease = self._leases.get(lease_id)
        if lease is not None and lease.expiry is not None and expiry < lease.expiry:
            lease.expiry = expiry
            lease.is_inherited = True
            self._queue(lease, expiry)

    def demote(self) -> None:
        """Stop tracking expiry."""
        self.promoted = False
        self._heap.clear()
        for lease in self._leases.values():
            lease.expiry = None

    def renew(self, lease_id: int, now: float) -> int:
        """Reset a lease to its full TTL and return that TTL.

        A lease expires only when :meth:`expired` checks it, so any renewal that arrives earlier succeeds.

        Raises:
            LeaseNotFoundError: The lease does not exist, or has expired and is about to be revoked.
            NotLeaderError: This member is not the leader, so it does not track expiry.
        """
        lease = self._leases.get(lease_id)
        if lease is None:
            raise errors.LeaseNotFoundError
        if lease.expiry is None:
            raise errors.NotLeaderError
        if lease.expiry <= self._checked_at:
            # The lease was already overdue at the last expiry check, so it is about to be revoked. A renewal must not
            # report success, because it would not stop the revocation.
            raise errors.LeaseNotFoundError
        lease.expiry = now + lease.ttl
        lease.is_inherited = False
        if self.on_extended is not None:
            self.on_extended(lease_id, lease.expiry)
        return lease.ttl

    def _queue(self, lease: Lease, time: float) -> None:
        lease.queued = time
        heapq.heappush(self._heap, (time, lease.lease_id))

    def expired(self, now: float, limit: int) -> list[int]:
        """Return the IDs of up to ``limit`` expired leases, most overdue first.

        Later calls return an expired lease again until it is revoked.
        """
        heap = self._heap
        self._checked_at = max(self._checked_at, now)
        overdue: list[Lease] = []
        while heap and heap[0][0] <= now and len(overdue) < limit:
            time, lease_id = heapq.heappop(heap)
            lease = self._leases.get(lease_id)
            if lease is None or lease.expiry is None or lease.queued != time:
                # This item is outdated, because its lease was revoked or has been queued for another time.
                continue
            if lease.expiry > time:
                # The lease was renewed after this item was queued.
                self._queue(lease, lease.expiry)
            else:
                # Reset `queued`, so that the `lease.queued != time` check above skips any duplicate heap item for this
                # lease. Otherwise the lease could be reported twice.
                lease.queued = inf
                overdue.append(lease)
        for lease in overdue:
            if lease.expiry is not None:
                self._queue(lease, lease.expiry)
        return [lease.lease_id for lease in overdue]

    def time_to_live(self, lease_id: int, now: float, keys: bool = False) -> TimeToLive:
        """Return a lease's remaining time to live.

        Raises:
            LeaseNotFoundError: The lease does not exist.
        """
        lease = self._leases.get(lease_id)
        if lease is None:
            raise errors.LeaseNotFoundError
        remaining = lease.ttl if lease.expiry is None else max(0, int(lease.expiry - now))
        return TimeToLive(remaining, lease.ttl, sorted(lease.keys) if keys else [])
