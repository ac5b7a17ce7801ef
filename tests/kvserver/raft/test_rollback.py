"""A member whose disk was rolled back: what the others witness of it, and when it notices."""

from __future__ import annotations

import random

import pytest

from kvserver.raft import (
    Acknowledged,
    Config,
    ConfState,
    Entry,
    HardState,
    InitialState,
    Message,
    MessageType,
    RawNode,
    RolledBackError,
    Snapshot,
)
from tests.kvserver.raft.single_node import settle


def member(member_id: int, hard_state: HardState, *terms: int) -> RawNode:
    """Return one of three voters, with entries of these terms."""
    entries = [Entry(term, index, 0, b"") for index, term in enumerate(terms, 1)]
    initial = InitialState(hard_state, Snapshot(0, 0, ConfState(voters=(1, 2, 3))), entries)
    return RawNode(Config(member_id, random.Random(1), pre_vote=False), initial)


def elected() -> RawNode:
    """Return member 1 as the leader of term 3. Member 2 voted for it, and has acknowledged its two entries."""
    leader = member(1, HardState(2), 1)
    leader.campaign()
    settle(leader)
    leader.step(Message(MessageType.VOTE_RESPONSE, 1, 2, 3))
    settle(leader)
    leader.step(Message(MessageType.APPEND_RESPONSE, 1, 2, 3, index=2))
    settle(leader)
    return leader


def heartbeat(leader: RawNode, to_id: int) -> Message:
    leader.tick()
    ready = leader.ready()
    assert ready is not None
    return next(one for one in ready.messages if one.type is MessageType.HEARTBEAT and one.to_id == to_id)


@pytest.mark.parametrize("terms", [(1,), (1, 2, 2)], ids=["short", "with entries that were overwritten later"])
def test_heartbeat_to_a_rolled_back_follower_raises_and_commits_nothing(terms: tuple[int, ...]) -> None:
    restored = member(2, HardState(2), *terms)
    with pytest.raises(RolledBackError, match="lacks entry 2"):
        restored.step(heartbeat(elected(), 2))
    assert restored.commit_index == 0


def test_heartbeat_of_an_older_release_without_a_log_term_still_commits() -> None:
    follower = member(2, HardState(3), 1, 3)
    follower.step(Message(MessageType.HEARTBEAT, 2, 1, 3, commit=2))
    assert follower.commit_index == 2


def test_a_heartbeat_does_not_commit_what_the_follower_cannot_verify() -> None:
    leader = elected()
    leader.step(Message(MessageType.APPEND_RESPONSE, 1, 3, 3, index=1))
    leader.compact(2)
    assert heartbeat(leader, 3).commit == 0


def test_deposed_leader_still_reports_the_committed_entries_followers_acknowledged() -> None:
    leader = elected()
    leader.propose(b"acknowledged by nobody")
    leader.step(Message(MessageType.APPEND_RESPONSE, 1, 3, 4))
    assert not leader.is_leader
    assert [leader.acknowledged_by(one)[:3] for one in (2, 3)] == [(3, True, 2), (0, False, 0)]


def test_follower_counts_only_the_leaders_persisted_entries_as_acknowledged_by_that_leader() -> None:
    leader = elected()
    leader.propose(b"committed by the followers alone")
    for member_id in (2, 3):
        leader.step(Message(MessageType.APPEND_RESPONSE, 1, member_id, 3, index=3))
    follower = member(3, HardState(3), 1, 3, 3)
    follower.step(heartbeat(leader, 3))
    assert follower.acknowledged_by(1) == Acknowledged(3, True, 2, committed=(3, 3))


@pytest.mark.parametrize(
    ("hard_state", "terms"),
    [(HardState(3, 1), (1,)), (HardState(3), (1, 3)), (HardState(2, 1), (1, 2))],
    ids=["entry", "vote", "term"],
)
def test_member_detects_its_disk_rollback_when_a_peer_reports_what_it_had_acknowledged(
    hard_state: HardState, terms: tuple[int, ...]
) -> None:
    known = elected().acknowledged_by(2)
    for intact in (HardState(3, 1), HardState(4)):
        member(2, intact, 1, 3).check_acknowledged(1, known)
    with pytest.raises(RolledBackError):
        member(2, hard_state, *terms).check_acknowledged(1, known)


@pytest.mark.parametrize(("log_term", "index", "is_refused"), [(1, 1, True), (2, 9, True), (3, 2, False)])
def test_rolled_back_member_denies_its_vote_to_a_candidate_missing_a_known_committed_entry(
    log_term: int, index: int, is_refused: bool
) -> None:
    witness, restored = member(1, HardState(3, 1, commit=2), 1, 3), member(2, HardState(1), 1)
    restored.check_acknowledged(1, witness.acknowledged_by(2))
    restored.step(Message(MessageType.VOTE, 2, 3, 4, index, log_term))
    ready = restored.ready()
    assert ready is not None
    assert [response.reject for response in ready.messages_after_persist] == [is_refused]


@pytest.mark.parametrize(("terms", "is_elected"), [((1,), False), ((1, 3), True)])
def test_a_candidate_that_lacks_a_committed_entry_does_not_count_its_own_vote(
    terms: tuple[int, ...], is_elected: bool
) -> None:
    witness, candidate = member(1, HardState(3, 1, commit=2), 1, 3), member(2, HardState(3), *terms)
    candidate.check_acknowledged(1, witness.acknowledged_by(2))
    candidate.campaign()
    settle(candidate)
    # This vote comes from member 3, which lags and cannot reach the witness.
    candidate.step(Message(MessageType.VOTE_RESPONSE, 2, 3, 4))
    assert candidate.is_leader == is_elected


def test_follower_persists_term_and_vote_again_when_it_installs_a_snapshot() -> None:
    follower = member(2, HardState(3, 1), 1)
    follower.step(Message(MessageType.SNAPSHOT, 2, 1, 3, snapshot=Snapshot(9, 3, ConfState(voters=(1, 2, 3)))))
    ready = follower.ready()
    assert ready is not None
    assert ready.hard_state == HardState(3, 1, 9)
