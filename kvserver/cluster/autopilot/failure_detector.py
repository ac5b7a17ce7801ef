"""What a leader knows of the others over time: for how long each has been silent, or has kept up. A pure machine.

It knows only what it has seen in its own term, by its own clock. So a new leader begins every wait anew, and clocks
need not agree.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.raft import ProgressState, Status


@dataclass(slots=True)
class _Contact:
    signs: tuple[int, int]
    """Heartbeats answered and entries acknowledged, at the last look."""
    silent_since: float
    goal: int
    """The commit index that the member has to reach next; it was the leader's at ``goal_since``."""
    goal_since: float
    was_heard: bool = False
    well_since: float | None = None


class Contacts:
    """The members as one leader has seen them.

    Args:
        lapse_seconds: for how long a member may be silent, or behind, and still count as there.
    """

    def __init__(self, lapse_seconds: float) -> None:
        self._lapse_seconds = lapse_seconds
        self._contacts: dict[int, _Contact] = {}
        self._now = 0.0

    def observe(self, status: Status, now: float) -> None:
        """Take a look at the leader's progress."""
        self._now = now
        known, self._contacts = self._contacts, {}
        for member_id, progress in status.progress.items():
            signs = (progress.heartbeats, progress.match)
            contact = self._contacts[member_id] = known.get(member_id) or _Contact(signs, now, status.commit_index, now)
            if signs != contact.signs or progress.state is ProgressState.SNAPSHOT or member_id == status.id:
                contact.signs, contact.silent_since, contact.was_heard = signs, now, True
            has_reached = progress.match >= contact.goal
            if now - contact.goal_since > self._lapse_seconds or not self.is_present(member_id):
                contact.well_since = None
            elif has_reached and contact.well_since is None:
                contact.well_since = now
            if has_reached:
                contact.goal, contact.goal_since = status.commit_index, now

    def silent_seconds(self, member_id: int) -> float:
        """Return for how long nothing was heard of a member, at least."""
        return self._now - self._contacts[member_id].silent_since

    def is_present(self, member_id: int) -> bool:
        """Return whether a member was heard a moment ago."""
        return self._contacts[member_id].was_heard and not self.is_silent(member_id)

    def is_silent(self, member_id: int) -> bool:
        """Return whether a member is missed. One that the leader has only begun to look for is not, nor present."""
        return self.silent_seconds(member_id) > self._lapse_seconds

    def has_entry(self, member_id: int, index: int) -> bool:
        """Return whether a member had acknowledged the log up to an index, at the last look."""
        _, acknowledged = self._contacts[member_id].signs
        return acknowledged >= index

    def well_seconds(self, member_id: int) -> float:
        """Return for how long a member has answered and kept up with the log without a break."""
        since = self._contacts[member_id].well_since
        return 0.0 if since is None else self._now - since
