"""The leader's replication progress for each member: match index, in-flight appends and flow control state.

A member's progress is in one of three states::

    PROBE      the match index is unknown: send one append, then wait for an append or heartbeat response
    REPLICATE  the match index is known: pipeline appends up to the inflight window
    SNAPSHOT   the member needs compacted entries: send nothing until the snapshot is reported done

``match < next`` always holds, and ``match`` never decreases while the member is in the configuration.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum
from typing import NamedTuple

from kvserver.raft.errors import check


class ProgressState(IntEnum):
    """How the leader replicates to a member."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class FollowerProgress:
    """The leader's view of one member.

    Attributes:
        match: The highest index known to be durably replicated on the member.
        next: The index of the next entry to send.
        state: The replication state.
        pending_snapshot: In SNAPSHOT, the index of the snapshot sent.
        sent_commit: The highest commit index sent since the last probe.
        recent_active: Whether the member has responded since the last quorum check.
        was_active: Whether it had responded at that check.
        silent_ticks: The ticks since the member last responded.
        heartbeats: The number of heartbeat responses received.
        maybe_lost: In REPLICATE, whether a heartbeat response arrived while entries were unacknowledged.
        probe_sent: In PROBE, whether an append is in flight.
        is_learner: Whether the member is non-voting.
    """

    __slots__ = (
        "_inflight_bytes",
        "_inflights",
        "heartbeats",
        "is_learner",
        "match",
        "maybe_lost",
        "next",
        "pending_snapshot",
        "probe_sent",
        "recent_active",
        "sent_commit",
        "silent_ticks",
        "state",
        "was_active",
    )

    def __init__(self, match: int, next: int, *, is_learner: bool) -> None:
        self.match = match
        self.next = next
        self.is_learner = is_learner
        self.state = ProgressState.PROBE
        self.pending_snapshot = 0
        self.sent_commit = 0
        self.recent_active = False
        self.was_active = False
        self.silent_ticks = 0
        self.heartbeats = 0
        self.probe_sent = False
        self.maybe_lost = False
        self._inflights: deque[tuple[int, int]] = deque()
        self._inflight_bytes = 0

    @property
    def inflight_count(self) -> int:
        """The number of in-flight appends."""
        return len(self._inflights)

    def _reset(self, state: ProgressState) -> None:
        self.state = state
        self.pending_snapshot = 0
        self.probe_sent = False
        self.maybe_lost = False
        self._inflights.clear()
        self._inflight_bytes = 0

    def become_probe(self) -> None:
        """Switch to probing for the match index, starting after the snapshot if one was sent."""
        pending = self.pending_snapshot if self.state is ProgressState.SNAPSHOT else 0
        self._reset(ProgressState.PROBE)
        self.next = max(self.match, pending) + 1
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        """Switch to pipelining appends from the match index."""
        self._reset(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Switch to waiting for the snapshot at ``index`` to be delivered."""
        self._reset(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1
        self.sent_commit = index

    def is_paused(self, messages_max: int, bytes_max: int) -> bool:
        """Return whether sending to this member is paused."""
        if self.state is ProgressState.REPLICATE:
            return len(self._inflights) >= messages_max or self._inflight_bytes >= bytes_max
        return self.probe_sent or self.state is ProgressState.SNAPSHOT

    def sent(self, last_index: int, count: int, size: int) -> None:
        """Record that an append with ``count`` entries up to ``last_index`` was sent."""
        self.maybe_lost = False
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next = last_index + 1
                self._inflights.append((last_index, size))
                self._inflight_bytes += size
        else:
            check(self.state is ProgressState.PROBE, "cannot send an append to a member that is waiting for a snapshot")
            self.probe_sent = True

    def free_to(self, index: int) -> None:
        """Free the in-flight appends up to ``index``."""
        inflights = self._inflights
        while inflights and inflights[0][0] <= index:
            self._inflight_bytes -= inflights.popleft()[1]

    def free_first(self) -> None:
        """Treat the oldest in-flight append as lost, making room for another."""
        if self._inflights:
            self._inflight_bytes -= self._inflights.popleft()[1]

    def maybe_update(self, index: int) -> bool:
        """Process an acknowledgement of ``index``. Return whether the match index advanced."""
        if self.next <= index:
            self.next = index + 1
        if index <= self.match:
            return False
        self.match = index
        self.probe_sent = False
        return True

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Process a rejected append. Return False if the rejection is stale.

        Args:
            rejected: The index that precedes the rejected entries.
            hint: The highest index at which the logs can match.
        """
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
            return True
        if self.state is ProgressState.SNAPSHOT or self.next - 1 != rejected:
            return False
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.probe_sent = False
        return True


class ProgressStatus(NamedTuple):
    """A read-only copy of a member's progress."""

    match: int
    next: int
    state: ProgressState
    is_learner: bool
    recent_active: bool
    pending_snapshot: int
    inflight_count: int
    heartbeats: int
    was_active: bool
