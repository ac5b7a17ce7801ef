"""Safety rules that only a rare order of events puts to the test."""

from __future__ import annotations

import pytest

from kvserver.raft import ConfChangeType, ConfState, Entry, EntryType, Message, MessageType, RawNode, Role
from tests.kvserver.raft.single_node import ELECTION_TICKS, change, entry, member, sent


def restarted_with_promotions(*learners: int) -> RawNode:
    """Return one of three voters, whose log promotes the learners but whose stored commit index is 0."""
    promotions = [
        Entry(1, index, EntryType.CONF_CHANGE, change(ConfChangeType.ADD_NODE, learner).encode())
        for index, learner in enumerate(learners, 1)
    ]
    return member(*promotions, conf_state=ConfState(voters=(1, 2, 3), learners=learners))


@pytest.mark.parametrize(("learners", "commit"), [((), 0), ((4,), 0), ((4, 5), 1), ((4, 5, 6), 2)])
def test_restarted_member_commits_all_membership_changes_but_the_last(learners: tuple[int, ...], commit: int) -> None:
    assert restarted_with_promotions(*learners).commit_index == commit


@pytest.mark.parametrize("cause", ["request", "timeout", "transfer"])
def test_member_restarted_with_two_promotions_cannot_win_with_the_original_majority(cause: str) -> None:
    node = restarted_with_promotions(4, 5)
    if cause == "request":
        node.campaign()
    elif cause == "transfer":
        node.step(Message(MessageType.TIMEOUT_NOW, 1, 2, 1))
    else:
        sent(node)
        for _ in range(2 * ELECTION_TICKS):
            node.tick()
    sent(node)
    node.step(Message(MessageType.VOTE_RESPONSE, 1, 2, node.term))
    assert not node.is_leader
    node.step(Message(MessageType.VOTE_RESPONSE, 1, 4, node.term))
    assert node.is_leader


def test_restarted_member_votes_before_it_has_applied_its_membership_changes() -> None:
    node = restarted_with_promotions(4, 5)
    node.step(Message(MessageType.VOTE, 1, 5, 2, index=2, log_term=1))
    (response,) = sent(node, MessageType.VOTE_RESPONSE)
    assert not response.reject


def test_new_leader_can_overwrite_the_last_membership_change_of_a_restarted_member() -> None:
    node = restarted_with_promotions(4, 5)
    node.step(Message(MessageType.APPEND, 1, 2, 2, index=1, log_term=1, commit=2, entries=[entry(2, 2)]))
    sent(node)
    assert node.applied_index == 2
    assert node.conf_state == ConfState(voters=(1, 2, 3, 4), learners=(5,))


@pytest.mark.parametrize("is_commit_update", [False, True])
def test_follower_commits_only_entries_that_an_append_has_verified(is_commit_update: bool) -> None:
    node = member(entry(1, 1), entry(1, 2), entry(1, 3))
    node.step(Message(MessageType.APPEND, 1, 2, 2, index=1, log_term=1, commit=3, force=is_commit_update))
    assert node.commit_index == 1


def test_follower_does_not_acknowledge_an_entry_that_a_later_leader_overwrote_before_it_was_written() -> None:
    node = member()
    node.step(Message(MessageType.APPEND, 1, 2, 2, entries=[entry(2, 1)]))
    node.step(Message(MessageType.APPEND, 1, 3, 3, entries=[entry(3, 1)]))
    assert sent(node, MessageType.APPEND_RESPONSE) == [Message(MessageType.APPEND_RESPONSE, 3, 1, 3, index=1)]


@pytest.mark.parametrize("kind", [ConfChangeType.REMOVE_NODE, ConfChangeType.ADD_LEARNER_NODE])
def test_candidate_that_learns_that_it_is_no_longer_a_voter_abandons_its_election(kind: ConfChangeType) -> None:
    own_change = Entry(1, 1, EntryType.CONF_CHANGE, change(kind, 1).encode())
    node = member(own_change, conf_state=ConfState(voters=(1, 2, 3, 4)))
    node.campaign()
    sent(node)
    node.step(Message(MessageType.VOTE_RESPONSE, 1, 2, node.term, reject=True, index=1, log_term=1))
    sent(node)
    assert node.conf_state.voters == (2, 3, 4)
    for voter in (3, 4):
        node.step(Message(MessageType.VOTE_RESPONSE, 1, voter, node.term))
    assert node.role is Role.FOLLOWER
