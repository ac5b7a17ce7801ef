"""The leader's sans-I/O failure detector: how long each member has been silent or has kept up.

It uses only observations from the current term and the local clock. A new leader therefore restarts every timer, and
clocks need not be synchronized.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.raft import ProgressState, Status


@dataclass(slots=True)
class _MemberState:
    signs: tuple[int, int]
    """Heartbeat responses and acknowledged entries at the last observation."""
    silent_since: float
    goal: int
    """The index that the member must reach next: the leader's commit index at ``goal_since``."""
    goal_since: float
    was_heard: bool = False
    healthy_since: float | None = None


class FailureDetector:
    """Tracks the liveness and progress of members during one leader's term.

    Args:
        lapse_seconds: How long a member may be silent or lagging and still count as alive.
    """

    def __init__(self, lapse_seconds: float) -> None:
        self._lapse_seconds = lapse_seconds
        self._members: dict[int, _MemberState] = {}
        self._now = 0.0

    def observe(self, status: Status, now: float) -> None:
        """Record the leader's current replication progress."""
        self._now = now
        known, self._members = self._members, {}
        for member_id, progress in status.progress.items():
            signs = (progress.heartbeats, progress.match)
            contact = self._members[member_id] = known.get(member_id) or _MemberState(
                signs, now, status.commit_index, now
            )
            if signs != contact.signs or progress.state is ProgressState.SNAPSHOT or member_id == status.id:
                contact.signs, contact.silent_since, contact.was_heard = signs, now, True
            has_reached = progress.match >= contact.goal
            if now - contact.goal_since > self._lapse_seconds or not self.is_present(member_id):
                contact.healthy_since = None
            elif has_reached and contact.healthy_since is None:
                contact.healthy_since = now
            if has_reached:
                contact.goal, contact.goal_since = status.commit_index, now

    def silent_seconds(self, member_id: int) -> float:
        """Return a lower bound on how long a member has been silent."""
        return self._now - self._members[member_id].silent_since

    def is_present(self, member_id: int) -> bool:
        """Return whether a member responded recently."""
        return self._members[member_id].was_heard and not self.is_silent(member_id)

    def is_silent(self, member_id: int) -> bool:
        """Return whether a member is unresponsive. A newly tracked member is neither silent nor present."""
        return self.silent_seconds(member_id) > self._lapse_seconds

    def has_entry(self, member_id: int, index: int) -> bool:
        """Return whether a member had acknowledged the log up to ``index`` at the last observation."""
        _, acknowledged = self._members[member_id].signs
        return acknowledged >= index

    def healthy_seconds(self, member_id: int) -> float:
        """Return how long a member has been continuously responsive and up to date."""
        since = self._members[member_id].healthy_since
        return 0.0 if since is None else self._now - since
