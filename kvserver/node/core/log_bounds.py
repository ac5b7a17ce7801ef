"""Size limits of the log on disk and in memory, derived from the quota and the memory budget.

On disk, a member keeps the log since its second-newest snapshot: two snapshot intervals rounded up to whole segments,
plus the preallocated next segment. In memory, it keeps applied entries only for lagging members.

A member saves a new snapshot after ``--snapshot-count`` entries, or after it has filled one segment. A segment is an
eighth of the quota, but at least 1 MiB and at most 64 MiB. A large store saves snapshots less often, because it waits
until the log has grown in proportion to the store. With less than 1 GiB of free disk space, a segment shrinks to a
sixteenth of the free space.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvserver import limits


def segment_bytes(quota_bytes: int) -> int:
    """Return the size of a WAL segment, which is also the least log growth that triggers a snapshot.

    >>> [segment_bytes(mebibytes << 20) >> 20 for mebibytes in (4, 100, 2048)]
    [1, 12, 64]
    """
    return min(max(quota_bytes // 8 >> 20 << 20, limits.LOG_BOUND_BYTES_MIN), limits.WAL_SEGMENT_BYTES)


@dataclass(frozen=True, slots=True)
class LogBounds:
    """The bounds of the in-memory Raft log.

    Attributes:
        kept_bytes: applied entries that are kept for lagging members.
        catchup_bytes: entries that are kept while a member receives a snapshot; this includes ``kept_bytes``.
    """

    kept_bytes: int
    catchup_bytes: int

    @property
    def inflight_bytes(self) -> int:
        """The limit on in-flight appends per follower. A stalled follower leaves copies of them in a send buffer."""
        return min(max(self.kept_bytes, limits.RAFT_MESSAGE_BYTES_MAX), limits.RAFT_INFLIGHT_BYTES_MAX)

    @classmethod
    def of(cls, quota_bytes: int, memory_bytes: int) -> LogBounds:
        """Return the bounds for a quota and a memory budget (0 if unknown).

        The log gets at most an eighth of the memory beyond the interpreter's own. Keeping more entries than the quota
        is pointless: a snapshot is then the cheaper way to catch up.
        """
        kept = min(quota_bytes, limits.RAFT_KEPT_BYTES_MAX)
        catchup = min(8 * quota_bytes, limits.RAFT_CATCHUP_BYTES_MAX)
        if memory_bytes:
            share = (memory_bytes - limits.MEMORY_BASE_BYTES) // 8
            kept, catchup = min(kept, share // 2), min(catchup, share)
        return cls(max(kept, limits.LOG_BOUND_BYTES_MIN), max(catchup, 2 * limits.LOG_BOUND_BYTES_MIN))
