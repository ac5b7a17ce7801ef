"""A direct test for each comparison of terms in the Raft core, including those that the log makes for it.

Where logs are compared, they conflict, so that a comparison of indexes alone would give the wrong result.
"""

from __future__ import annotations

import pytest

from kvserver.raft import (
    Acknowledged,
    Config,
    Entry,
    HardState,
    InitialState,
    InvariantError,
    Message,
    MessageType,
    RawNode,
    Role,
    RolledBackError,
    Snapshot,
)
from tests.kvserver.raft.script import FixedRng
from tests.kvserver.raft.single_node import VOTERS, acknowledge, elect, entry, sent

TERM = 5
VOTE_RESPONSES = {MessageType.VOTE: MessageType.VOTE_RESPONSE, MessageType.PRE_VOTE: MessageType.PRE_VOTE_RESPONSE}

for_votes_and_pre_votes = pytest.mark.parametrize("kind", VOTE_RESPONSES, ids=lambda kind: kind.name)


def entries(*terms: int) -> list[Entry]:
    """Return a log with one entry for each of the given terms."""
    return [entry(term, index) for index, term in enumerate(terms, 1)]


def follower(log: list[Entry], *, vote: int = 0, pre_vote: bool = False) -> RawNode:
    """Return member 1 of three. It is in ``TERM``, knows no leader, and has committed nothing."""
    config = Config(1, FixedRng(1), pre_vote=pre_vote)
    return RawNode(config, InitialState(HardState(TERM, vote), Snapshot(0, 0, VOTERS), log))


def candidate(log: list[Entry], *, pre_vote: bool = False) -> RawNode:
    node = follower(log, pre_vote=pre_vote)
    node.campaign()
    sent(node)
    return node


def grants(voter: RawNode, kind: MessageType, log: list[Entry], *, term: int = TERM + 1) -> bool:
    """Return whether the voter grants the request of member 2, which has the given log."""
    voter.step(Message(kind, 1, 2, term, index=log[-1].index, log_term=log[-1].term))
    (response,) = sent(voter, VOTE_RESPONSES[kind])
    return not response.reject


# -- the member's current term ----------------------------------------------------------------------------------------


def test_member_does_not_start_with_an_entry_from_a_future_term() -> None:
    with pytest.raises(InvariantError, match="lower than the last entry's term"):
        follower(entries(1, TERM + 1))


def test_member_does_not_start_with_a_log_whose_terms_decrease() -> None:
    with pytest.raises(InvariantError, match="terms of the initial entries decrease"):
        follower(entries(2, 1))


def test_term_cannot_decrease() -> None:
    # No message reaches this check, because `step` handles lower terms first.
    with pytest.raises(InvariantError, match="must not decrease"):
        follower(entries(1))._become_follower(TERM - 1, 2)


def test_append_without_a_term_is_ignored() -> None:
    node = follower(entries(1, 3))
    node.step(Message(MessageType.APPEND, 1, 2, 0, entries=entries(1, 2)))
    assert node.ready() is None


def test_deposed_leader_cannot_overwrite_entries_and_learns_the_current_term() -> None:
    node = follower(entries(1, TERM))
    node.step(Message(MessageType.APPEND, 1, 2, TERM - 1, commit=2, entries=entries(1, TERM - 1)))
    assert node.log.entries == entries(1, TERM)
    assert sent(node, MessageType.APPEND_RESPONSE) == [Message(MessageType.APPEND_RESPONSE, 2, 1, TERM)]


def test_leader_steps_down_and_accepts_the_entries_of_a_later_leader() -> None:
    node = elect(follower(entries(1)))
    later = node.term + 1
    node.step(Message(MessageType.APPEND, 1, 2, later, entries=entries(1, later)))
    assert (node.role, node.term, node.vote) == (Role.FOLLOWER, later, 0)
    assert node.log.entries == entries(1, later)


def test_new_term_drops_an_unsent_acknowledgement_of_an_overwritten_entry() -> None:
    node = follower(entries(1))
    node.step(Message(MessageType.APPEND, 1, 2, TERM, entries=entries(1, TERM)))
    node.step(Message(MessageType.APPEND, 1, 3, TERM + 1, entries=entries(1, TERM + 1)))
    assert [response.to_id for response in sent(node, MessageType.APPEND_RESPONSE)] == [3]


def test_new_term_keeps_an_unsent_pre_vote_for_that_term() -> None:
    node = follower(entries(1, 1))
    node.step(Message(MessageType.PRE_VOTE, 1, 3, TERM + 1, index=2, log_term=3))
    node.step(Message(MessageType.VOTE, 1, 2, TERM + 1, index=2, log_term=2))
    assert sent(node, MessageType.PRE_VOTE_RESPONSE) == [Message(MessageType.PRE_VOTE_RESPONSE, 3, 1, TERM + 1)]


# -- elections --------------------------------------------------------------------------------------------------------


@for_votes_and_pre_votes
@pytest.mark.parametrize(
    ("terms", "is_granted"),
    [
        pytest.param((1, 2, 2, 2), False, id="longer-with-earlier-term"),
        pytest.param((1, 3), False, id="shorter-with-same-term"),
        pytest.param((1, 3, 3), True, id="equal"),
        pytest.param((1, 4), True, id="shorter-with-later-term"),
    ],
)
def test_voter_compares_last_terms_before_lengths(kind: MessageType, terms: tuple[int, ...], is_granted: bool) -> None:
    assert grants(follower(entries(1, 3, 3)), kind, entries(*terms)) is is_granted


@for_votes_and_pre_votes
def test_member_that_has_voted_supports_another_candidate_only_in_a_later_term(kind: MessageType) -> None:
    node = follower(entries(1, 1), vote=3)
    assert not grants(node, kind, entries(1, 2), term=TERM)
    assert grants(node, kind, entries(1, 2), term=TERM + 1)


def test_defeated_candidate_does_not_vote_again_in_the_same_term() -> None:
    node = candidate(entries(1, 1))
    for voter in (2, 3):
        node.step(Message(MessageType.VOTE_RESPONSE, 1, voter, node.term, reject=True))
    assert node.role is Role.FOLLOWER
    assert not grants(node, MessageType.VOTE, entries(1, 2), term=node.term)


def test_pre_candidate_counts_only_pre_votes_for_its_next_term() -> None:
    node = candidate(entries(1), pre_vote=True)
    node.step(Message(MessageType.PRE_VOTE_RESPONSE, 1, 2, TERM))
    assert node.role is Role.PRE_CANDIDATE
    node.step(Message(MessageType.PRE_VOTE_RESPONSE, 1, 2, TERM + 1))
    assert node.role is Role.CANDIDATE


@for_votes_and_pre_votes
@pytest.mark.parametrize(("log_term", "commit"), [(0, 0), (1, 0), (2, 2), (3, 0)])
def test_candidate_adopts_a_voters_commit_index_only_if_their_entries_match(
    kind: MessageType, log_term: int, commit: int
) -> None:
    node = candidate(entries(1, 2, 2), pre_vote=kind is MessageType.PRE_VOTE)
    node.step(Message(VOTE_RESPONSES[kind], 1, 2, node.term, reject=True, index=2, log_term=log_term))
    assert node.commit_index == commit


# -- following --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("log_term", [1, 3])
@pytest.mark.parametrize("is_commit_update", [False, True])
def test_follower_rejects_an_append_whose_previous_entry_conflicts(is_commit_update: bool, log_term: int) -> None:
    node = follower(entries(1, 2))
    new = [] if is_commit_update else [entry(TERM, 3)]
    node.step(Message(MessageType.APPEND, 1, 2, TERM, index=2, log_term=log_term, commit=2, force=not new, entries=new))
    assert node.commit_index == 0
    assert node.log.entries == entries(1, 2)
    (response,) = sent(node, MessageType.APPEND_RESPONSE)
    assert response.reject


def test_follower_accepts_a_matching_commit_update_without_a_response() -> None:
    node = follower(entries(1, 2))
    node.step(Message(MessageType.APPEND, 1, 2, TERM, index=2, log_term=2, commit=2, force=True))
    assert node.commit_index == 2
    assert not sent(node, MessageType.APPEND_RESPONSE)


@pytest.mark.parametrize(("term", "expected"), [(1, (1, 1)), (2, (1, 2, 2)), (3, (1, 3))])
def test_follower_truncates_its_log_only_at_an_entry_of_another_term(term: int, expected: tuple[int, ...]) -> None:
    node = follower(entries(1, 2, 2))
    node.step(Message(MessageType.APPEND, 1, 2, TERM, entries=entries(1, term)))
    assert node.log.entries == entries(*expected)


def test_followers_hint_skips_its_entries_of_later_terms_than_the_leaders_entry() -> None:
    node = follower(entries(1, 2, 3, 4))
    node.step(Message(MessageType.APPEND, 1, 2, TERM, index=4, log_term=2))
    (response,) = sent(node, MessageType.APPEND_RESPONSE)
    assert (response.reject_hint, response.log_term) == (2, 2)


@pytest.mark.parametrize("term", [1, 3])
def test_follower_restores_a_snapshot_that_conflicts_with_its_longer_log(term: int) -> None:
    node = follower(entries(1, 2, 2))
    snapshot = Snapshot(2, term, VOTERS)
    node.step(Message(MessageType.SNAPSHOT, 1, 2, TERM, snapshot=snapshot))
    ready = node.ready()
    assert (ready.snapshot, ready.committed_entries) == (snapshot, [])
    assert node.last_index() == 2


def test_follower_keeps_its_longer_log_if_a_snapshot_matches_it() -> None:
    node = follower(entries(1, 2, 2))
    node.step(Message(MessageType.SNAPSHOT, 1, 2, TERM, snapshot=Snapshot(2, 2, VOTERS)))
    ready = node.ready()
    assert (ready.snapshot, ready.committed_entries) == (None, entries(1, 2))
    assert node.last_index() == 3


# -- leading ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("hint_term", "probed"), [(2, 2), pytest.param(0, 4, id="unknown-term")])
def test_leaders_probe_skips_its_entries_of_later_terms_than_the_hint(hint_term: int, probed: int) -> None:
    node = elect(follower(entries(1, 2, 3, 4, 4)))
    node.step(
        Message(MessageType.APPEND_RESPONSE, 1, 2, node.term, index=5, reject=True, reject_hint=4, log_term=hint_term)
    )
    (probe,) = sent(node, MessageType.APPEND)
    assert probe.index == probed


def test_leader_does_not_commit_an_entry_of_an_earlier_term_that_a_later_leader_can_overwrite() -> None:
    node = elect(follower(entries(1, 2)))
    node.step(Message(MessageType.APPEND_RESPONSE, 1, 2, node.term, index=2))
    assert node.commit_index == 0
    # As in figure 8 of the paper, member 3 can win with its entry of term 3, although a quorum has that of term 2.
    node.step(Message(MessageType.APPEND, 1, 3, node.term + 1, entries=entries(1, 3)))
    assert node.log.entries == entries(1, 3)


def test_leader_commits_entries_of_earlier_terms_together_with_one_of_its_own() -> None:
    node = elect(follower(entries(1, 2)))
    assert not node.has_committed_in_term
    acknowledge(node, 2)
    assert node.commit_index == 3
    assert node.has_committed_in_term


# -- rolled-back disks ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("log_term", [1, 3])
def test_follower_stops_if_the_entry_that_it_acknowledged_has_another_term(log_term: int) -> None:
    node = follower(entries(1, 2, 2))
    with pytest.raises(RolledBackError, match="lacks entry 2"):
        node.step(Message(MessageType.HEARTBEAT, 1, 2, TERM, commit=2, log_term=log_term))
    assert node.commit_index == 0


@pytest.mark.parametrize("log_term", [2, pytest.param(0, id="unknown-term")])
def test_heartbeat_commits_an_entry_whose_term_matches_or_is_not_sent(log_term: int) -> None:
    node = follower(entries(1, 2, 2))
    node.step(Message(MessageType.HEARTBEAT, 1, 2, TERM, commit=2, log_term=log_term))
    assert node.commit_index == 2


def test_member_stops_only_if_a_witness_saw_it_in_a_later_term() -> None:
    node = follower(entries(1))
    node.check_acknowledged(2, Acknowledged(TERM - 1, has_voted=True))
    node.check_acknowledged(2, Acknowledged(TERM))
    with pytest.raises(RolledBackError, match=f"term {TERM + 1}"):
        node.check_acknowledged(2, Acknowledged(TERM + 1))


def test_witness_reports_a_vote_only_for_the_term_in_which_it_was_cast() -> None:
    node = follower(entries(1))
    for term in (TERM, TERM + 1):
        node.step(Message(MessageType.VOTE, 1, 3, term))
        assert node.acknowledged_by(3)[:2] == (term, True)
    elect(node)
    for member, has_voted in ((2, True), (3, False)):
        acknowledge(node, member)
        assert node.acknowledged_by(member)[:2] == (TERM + 2, has_voted)


@for_votes_and_pre_votes
@pytest.mark.parametrize(("terms", "is_granted"), [((1, 2, 2), False), ((1, 3), True)])
def test_voter_requires_the_latest_entry_that_any_witness_has_committed(
    kind: MessageType, terms: tuple[int, ...], is_granted: bool
) -> None:
    node = follower(entries(1))
    node.check_acknowledged(3, Acknowledged(committed=(3, 2)))
    node.check_acknowledged(2, Acknowledged(committed=(1, 1)))
    assert grants(node, kind, entries(*terms)) is is_granted


@pytest.mark.parametrize(("terms", "is_elected"), [((1, 2, 2), False), ((1, 3), True)])
def test_candidate_votes_for_itself_only_if_it_has_the_entry_that_a_witness_has_committed(
    terms: tuple[int, ...], is_elected: bool
) -> None:
    node = follower(entries(*terms))
    node.check_acknowledged(3, Acknowledged(committed=(3, 2)))
    node.campaign()
    sent(node)
    node.step(Message(MessageType.VOTE_RESPONSE, 1, 2, node.term))
    assert node.is_leader is is_elected
