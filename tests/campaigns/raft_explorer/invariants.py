"""The safety arguments of the Raft core, each stated as an invariant that holds after every step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum
from functools import lru_cache
from typing import NamedTuple

from kvserver.raft import ConfChange, ConfState, Entry, ReadState, Role
from kvserver.raft.confchange import apply_change
from tests.campaigns.raft_explorer.events import Step

Log = tuple[Entry, ...]
"""All entries from index 1 on, including those that a snapshot has replaced."""


class Invariant(Enum):
    ONE_LEADER = "A term has at most one leader."
    SAME_COMMITS = "No two members commit different entries."
    DURABLE_COMMITS = "A committed entry is on a majority of disks."
    COMPLETE_LEADERS = "A leader has every entry that was committed in an earlier term."
    COMPLETE_CANDIDATES = "A member that lacks a committed entry cannot win an election."
    FRESH_READS = "A read index covers every entry that was committed when the read began."
    COMMITTED_CHANGES = "A member knows that all membership changes in its log but the last are committed."
    RECENT_CONFIGURATION = "A candidate's or leader's configuration is at most one change behind its log."
    ONLY_VOTERS_CAMPAIGN = "A candidate or leader is a voter in its own configuration."
    DURABLE_ACKNOWLEDGEMENTS = "A member acknowledges only entries that are on its disk."
    ORDERED_APPLY = "Entries are applied in order."
    NO_FALSE_ROLLBACK = "A member with an intact disk is never reported as rolled back."
    NO_ERROR = "The core raises no unexpected exception."

    def ensure(self, condition: bool, details: object) -> None:
        if not condition:
            raise ViolationError(self, details)


class ViolationError(AssertionError):
    """An invariant does not hold."""

    def __init__(self, invariant: Invariant, details: object) -> None:
        super().__init__(f'"{invariant.value}" does not hold: {details}')
        self.invariant = invariant


class View(NamedTuple):
    """What the invariants need to know about a member."""

    term: int
    role: Role
    commit: int
    conf_state: ConfState
    log: Log
    disk: Log


class History(NamedTuple):
    """What the invariants need to remember about a run.

    Attributes:
        initial: The configuration before the first entry.
        committed: The entries that any member has committed.
        commit_terms: For each of those, the term in which it was first committed.
        leaders: Pairs of a term and its leader.
        reads: Pairs of a read's context and the number of committed entries when it began.
    """

    initial: ConfState
    committed: Log = ()
    commit_terms: tuple[int, ...] = ()
    leaders: frozenset[tuple[int, int]] = frozenset()
    reads: frozenset[tuple[bytes, int]] = frozenset()


def check_step(history: History, views: Mapping[int, View], step: Step, read_states: Sequence[ReadState]) -> History:
    """Check the cluster after a step, and return the history that includes it.

    Raises:
        ViolationError: An invariant does not hold.
    """
    view = views[step.member_id]
    history = _record_reads(history, step, read_states)
    history = _record_leader(history, step.member_id, view)
    _check_membership(history, step.member_id, view)
    history = _record_commits(history, view, views)
    _check_leaders_are_complete(history, views)
    return history


def _record_reads(history: History, step: Step, read_states: Sequence[ReadState]) -> History:
    for event in step.events:
        if event[0] == "read":
            history = history._replace(reads=history.reads | {(event[1], len(history.committed))})
    for state in read_states:
        committed = dict(history.reads)[state.context]
        Invariant.FRESH_READS.ensure(state.index >= committed, f"read index {state.index} is below {committed}")
    return history


def _record_leader(history: History, member_id: int, view: View) -> History:
    if view.role is not Role.LEADER or (view.term, member_id) in history.leaders:
        return history
    Invariant.ONE_LEADER.ensure(view.term not in dict(history.leaders), f"term {view.term}")
    return history._replace(leaders=history.leaders | {(view.term, member_id)})


def _check_membership(history: History, member_id: int, view: View) -> None:
    """Only the majorities of two successive configurations are certain to overlap."""
    uncommitted = membership_changes(view.log[view.commit :])
    Invariant.COMMITTED_CHANGES.ensure(len(uncommitted) <= 1, f"the commit index is {view.commit}")
    if view.role is not Role.FOLLOWER:
        recent = _last_two_configurations(history.initial, membership_changes(view.log))
        Invariant.RECENT_CONFIGURATION.ensure(view.conf_state in recent, view.conf_state)
        Invariant.ONLY_VOTERS_CAMPAIGN.ensure(member_id in view.conf_state.voters, view.conf_state)


def _record_commits(history: History, view: View, views: Mapping[int, View]) -> History:
    known = min(view.commit, len(history.committed))
    Invariant.SAME_COMMITS.ensure(view.log[:known] == history.committed[:known], f"up to index {known}")
    if view.commit == known:
        return history
    committed = view.log[: view.commit]
    holders = {member_id for member_id, other in views.items() if other.disk[: view.commit] == committed}
    # The leader may not have applied the latest change, so the configuration before it counts too.
    recent = _last_two_configurations(history.initial, membership_changes(committed))
    is_durable = any(_is_majority(holders, state) for state in recent)
    Invariant.DURABLE_COMMITS.ensure(is_durable, f"entry {view.commit}")
    if not any(membership_changes(other.log + other.disk) for other in views.values()):
        _check_only_holders_can_win(holders, history.initial, views)
    commit_terms = history.commit_terms + (view.term,) * (view.commit - known)
    return history._replace(committed=committed, commit_terms=commit_terms)


def _check_only_holders_can_win(holders: set[int], state: ConfState, views: Mapping[int, View]) -> None:
    """Check the elections that could follow if all members restarted now."""
    ends = {member_id: (view.disk[-1].term if view.disk else 0, len(view.disk)) for member_id, view in views.items()}
    for candidate in set(state.voters) - holders:
        supporters = {voter for voter in state.voters if ends[candidate] >= ends[voter]}
        Invariant.COMPLETE_CANDIDATES.ensure(not _is_majority(supporters, state), f"member {candidate}")


def _check_leaders_are_complete(history: History, views: Mapping[int, View]) -> None:
    for view in views.values():
        if view.role is Role.LEADER:
            last = max((index for index, term in enumerate(history.commit_terms, 1) if term < view.term), default=0)
            Invariant.COMPLETE_LEADERS.ensure(view.log[:last] == history.committed[:last], f"term {view.term}")


def membership_changes(log: Log) -> tuple[bytes, ...]:
    """Return the encoded membership changes of a log."""
    return tuple([entry.data for entry in log if entry.type])


@lru_cache(maxsize=1024)
def _last_two_configurations(initial: ConfState, changes: tuple[bytes, ...]) -> tuple[ConfState, ConfState]:
    if not changes:
        return initial, initial
    _, previous = _last_two_configurations(initial, changes[:-1])
    return previous, apply_change(previous, ConfChange.decode(changes[-1]))


def _is_majority(members: set[int], state: ConfState) -> bool:
    return 2 * len(members.intersection(state.voters)) > len(state.voters)
