"""What a member takes into a new role, what it leaves behind, and on which tick it acts."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvserver.raft import (
    ConfChange,
    ConfChangeError,
    ConfChangePendingError,
    ConfChangeType,
    Config,
    ConfState,
    Entry,
    EntryType,
    HardState,
    InitialState,
    InvariantError,
    Message,
    MessageType,
    NotLeaderError,
    RawNode,
    Role,
    Snapshot,
    TransferringError,
    UncommittedLimitError,
)
from kvserver.raft.rawnode import ENTRY_MEMORY_BYTES
from tests.kvserver.raft.script import FixedRng
from tests.kvserver.raft.single_node import ELECTION_TICKS, VOTERS, acknowledge, change, elect, member, sent


def established(**settings: int) -> RawNode:
    """Return a leader whose first entry member 2 has acknowledged."""
    leader = elect(member(**settings))
    acknowledge(leader, 2)
    sent(leader)
    return leader


def tick(node: RawNode, ticks: int, *responding: int) -> None:
    for _ in range(ticks):
        node.tick()
        for from_id in responding:
            node.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, from_id, node.term))


@pytest.mark.parametrize("is_inherited", [True, False], ids=["of an earlier leader", "its own"])
def test_leader_rejects_a_membership_change_until_the_previous_one_is_applied(is_inherited: bool) -> None:
    first = change(ConfChangeType.ADD_LEARNER_NODE, 4)
    second = change(ConfChangeType.ADD_LEARNER_NODE, 5)
    if is_inherited:
        leader = elect(member(Entry(1, 1, EntryType.CONF_CHANGE, first.encode())))
    else:
        leader = established()
        leader.propose_conf_change(first)
        sent(leader)
    with pytest.raises(ConfChangePendingError):
        leader.propose_conf_change(second)
    acknowledge(leader, 2)
    # The first change is now committed but not yet applied, so it still blocks the second.
    with pytest.raises(ConfChangePendingError):
        leader.propose_conf_change(second)
    sent(leader)
    assert leader.propose_conf_change(second) == 3


def test_invalid_membership_change_is_rejected_when_proposed_and_ignored_when_applied() -> None:
    leader = established()
    leave_joint = ConfChange()
    with pytest.raises(ConfChangeError):
        leader.propose_conf_change(leave_joint)
    assert leader.last_index() == 1
    assert leader.apply_conf_change(leave_joint) == VOTERS
    with pytest.raises(NotLeaderError):
        member().propose_conf_change(change(ConfChangeType.ADD_NODE, 4))


def test_reelected_leader_has_no_transfer_reads_or_progress_of_its_earlier_term() -> None:
    leader = established()
    leader.read_index(b"pending")
    sent(leader)
    leader.read_index(b"waiting")
    leader.transfer_leader(3)
    leader.step(Message(MessageType.HEARTBEAT, 1, 3, leader.term + 1, reject=True))
    assert leader.is_unheard
    with pytest.raises(NotLeaderError):
        leader.propose(b"")
    elect(leader)
    assert (leader.lead_transferee, leader.is_unheard, leader.status().progress[2].match) == (0, False, 0)
    assert not leader.has_committed_in_term
    acknowledge(leader, 2)
    # The reads of the earlier term were dropped, so no heartbeats are sent to confirm them.
    assert sent(leader, MessageType.HEARTBEAT) == []
    assert leader.propose(b"x") == 3


def test_leader_sends_heartbeats_at_its_interval() -> None:
    leader = established(heartbeat_ticks=3)
    counts = []
    for _ in range(7):
        leader.tick()
        counts.append(len(sent(leader, MessageType.HEARTBEAT)))
    assert counts == [0, 0, 2, 0, 0, 2, 0]


def test_leader_steps_down_after_a_whole_election_timeout_without_a_quorum() -> None:
    leader = established()
    tick(leader, 2 * ELECTION_TICKS - 1)
    assert leader.is_leader
    assert [one.was_active for one in leader.status().progress.values()] == [True, True, False]
    leader.tick()
    assert (leader.role, leader.leader_id) == (Role.FOLLOWER, 0)


def test_transfer_is_aborted_after_an_election_timeout_that_a_repeated_request_does_not_extend() -> None:
    leader = established()
    tick(leader, 3, 2)
    for _ in range(ELECTION_TICKS):
        leader.transfer_leader(3)
        with pytest.raises(TransferringError):
            leader.propose(b"x")
        tick(leader, 1, 2)
    assert leader.propose(b"x") == 2


def test_transfer_is_aborted_when_its_target_is_removed() -> None:
    leader = established()
    leader.propose_conf_change(change(ConfChangeType.REMOVE_NODE, 3))
    leader.transfer_leader(3)
    acknowledge(leader, 2)
    sent(leader)
    assert leader.propose(b"x") == 3


@pytest.mark.parametrize("responding", [(2,), ()], ids=["with a quorum", "without"])
def test_leader_tells_a_member_that_it_is_unheard_only_while_a_quorum_responds(responding: tuple[int, ...]) -> None:
    leader = established(check_quorum=False)

    def unheard_after(ticks: int) -> set[int]:
        tick(leader, ticks, *responding)
        return {message.to_id for message in sent(leader, MessageType.HEARTBEAT) if message.reject}

    assert unheard_after(ELECTION_TICKS) == set()
    assert unheard_after(1) == ({3} if responding else set())
    assert leader.status().progress[2].heartbeats == (ELECTION_TICKS + 1) * len(responding)
    acknowledge(leader, 3)
    assert 3 not in unheard_after(ELECTION_TICKS)


@pytest.mark.parametrize(
    ("message", "postpones"),
    [
        (Message(MessageType.HEARTBEAT, 1, 2, 1), True),
        (Message(MessageType.APPEND, 1, 2, 1), True),
        (Message(MessageType.VOTE, 1, 2, 1), True),
        (Message(MessageType.PRE_VOTE, 1, 2, 2), False),
        (Message(MessageType.HEARTBEAT, 1, 2, 1, force=True), False),
    ],
    ids=["heartbeat", "append", "granted vote", "granted pre-vote", "overtaking heartbeat"],
)
def test_election_timeout_restarts_only_for_a_leader_or_a_granted_vote(message: Message, postpones: bool) -> None:
    follower = member()
    tick(follower, 4)
    follower.step(message)
    tick(follower, ELECTION_TICKS - (1 if postpones else 5))
    assert follower.role is Role.FOLLOWER
    follower.tick()
    assert follower.role is Role.CANDIDATE


@pytest.mark.parametrize(("suspect", "role"), [(2, Role.CANDIDATE), (3, Role.FOLLOWER)])
def test_follower_that_forgets_its_leader_campaigns_after_the_given_ticks(suspect: int, role: Role) -> None:
    follower = member()
    follower.step(Message(MessageType.HEARTBEAT, 1, 2, 1))
    follower.forget_leader(suspect, 3)
    tick(follower, 2)
    assert (follower.role, follower.leader_id) == (Role.FOLLOWER, 0 if suspect == 2 else 2)
    follower.tick()
    assert follower.role is role


def test_learner_drops_a_silent_leader_without_campaigning() -> None:
    learner = member(conf_state=ConfState(voters=(2, 3), learners=(1,)))
    learner.step(Message(MessageType.HEARTBEAT, 1, 2, 1, index=7))
    tick(learner, ELECTION_TICKS - 1)
    assert (learner.leader_id, learner.leader_commit_index) == (2, 7)
    learner.tick()
    assert (learner.role, learner.leader_id) == (Role.FOLLOWER, 0)


def test_leader_drops_reads_above_its_limit() -> None:
    leader = established(pending_reads_max=2)
    assert leader.read_index(b"pending")
    sent(leader)
    assert [leader.read_index(context) for context in (b"waiting", b"dropped")] == [True, False]


def test_write_limit_splits_a_backlog_and_each_part_is_acknowledged_once_it_is_durable() -> None:
    follower = member()
    follower.write_bytes_max = 10
    for index in (1, 2):
        entry = Entry(1, index, 0, bytes(10))
        follower.step(Message(MessageType.APPEND, 1, 2, 1, index=index - 1, log_term=index - 1, entries=[entry]))
    for index in (1, 2):
        ready = follower.ready()
        assert [entry.index for entry in ready.entries] == [index]
        assert [message.index for message in ready.messages_after_persist] == [index]
        follower.persisted(ready)


def test_memory_estimates_follow_appends_and_compactions() -> None:
    leader = elect(member(conf_state=ConfState(voters=(1,))))
    for size in (10, 20, 30):
        leader.propose(bytes(size))
        sent(leader)
    assert [leader.index_before(size) for size in (0, 29, 30, 50)] == [4, 4, 3, 2]
    assert leader.bytes_after(2) == 50 + 2 * ENTRY_MEMORY_BYTES
    leader.compact(3)
    assert leader.bytes_after(0) == 30 + ENTRY_MEMORY_BYTES
    assert leader.index_before(1000) == 3


@pytest.mark.parametrize(
    "name",
    [
        "message_bytes_max",
        "inflight_messages_max",
        "committed_entries_max",
        "committed_bytes_max",
        "uncommitted_bytes_max",
        "pending_reads_max",
        "heartbeat_ticks",
    ],
)
def test_smallest_valid_limit_is_one(name: str) -> None:
    member(**{name: 1})
    with pytest.raises(ValueError, match="must"):
        member(**{name: 0})


@pytest.mark.parametrize("kind", [MessageType.VOTE, MessageType.PRE_VOTE, MessageType.APPEND, MessageType.HEARTBEAT])
def test_request_of_an_earlier_term_is_answered_with_the_current_term(kind: MessageType) -> None:
    follower = member()
    follower.step(Message(MessageType.HEARTBEAT, 1, 2, 5))
    sent(follower)
    follower.step(Message(kind, 1, 3, 4))
    is_vote = kind in (MessageType.VOTE, MessageType.PRE_VOTE)
    [response] = sent(follower, MessageType[f"{kind.name}_RESPONSE"] if is_vote else MessageType.APPEND_RESPONSE)
    assert (response.to_id, response.term, response.reject, follower.leader_id) == (3, 5, is_vote, 2)


def test_candidate_that_a_majority_rejects_becomes_a_follower() -> None:
    candidate = member()
    candidate.campaign()
    sent(candidate)
    candidate.step(Message(MessageType.TIMEOUT_NOW, 1, 2, 2))
    for from_id in (2, 3):
        assert (candidate.role, candidate.term) == (Role.CANDIDATE, 2)
        candidate.step(Message(MessageType.VOTE_RESPONSE, 1, from_id, 2, reject=True))
    assert (candidate.role, candidate.leader_id, candidate.vote) == (Role.FOLLOWER, 0, 1)


def test_candidate_follows_the_winner_of_its_term() -> None:
    candidate = member()
    candidate.campaign()
    sent(candidate)
    candidate.step(Message(MessageType.HEARTBEAT, 1, 2, 2))
    assert (candidate.role, candidate.leader_id) == (Role.FOLLOWER, 2)


def test_late_grant_of_an_earlier_pre_vote_is_not_counted() -> None:
    node = RawNode(Config(1, FixedRng(1)), InitialState(HardState(1), Snapshot(0, 0, VOTERS)))
    node.campaign()
    sent(node)
    node.step(Message(MessageType.PRE_VOTE_RESPONSE, 1, 2, 1))
    assert node.role is Role.PRE_CANDIDATE
    node.step(Message(MessageType.PRE_VOTE_RESPONSE, 1, 2, 2))
    assert node.role is Role.CANDIDATE


@pytest.mark.parametrize(("ticks", "is_granted"), [(ELECTION_TICKS - 1, False), (ELECTION_TICKS, True)])
def test_follower_ignores_candidates_for_the_shortest_election_timeout(ticks: int, is_granted: bool) -> None:
    follower = RawNode(Config(1, FixedRng(5)), InitialState(HardState(1), Snapshot(0, 0, VOTERS)))
    follower.step(Message(MessageType.HEARTBEAT, 1, 2, 1))
    tick(follower, ticks)
    follower.step(Message(MessageType.VOTE, 1, 3, 2))
    assert (follower.vote, follower.leader_id) == ((3, 0) if is_granted else (0, 2))


@pytest.mark.parametrize(
    "stale",
    [
        Message(MessageType.APPEND, 1, 2, 1, entries=[Entry(1, 1, 0, b"")]),
        Message(MessageType.SNAPSHOT, 1, 2, 1, snapshot=Snapshot(1, 1, ConfState(voters=(2,)))),
    ],
    ids=["append", "snapshot"],
)
def test_follower_answers_what_it_has_compacted_with_its_commit_index(stale: Message) -> None:
    follower = member(Entry(1, 1, 0, b""), Entry(1, 2, 0, b""))
    follower.step(Message(MessageType.HEARTBEAT, 1, 2, 1, commit=2))
    sent(follower)
    follower.compact(2)
    # The follower ignores a snapshot message that contains no snapshot.
    follower.step(Message(MessageType.SNAPSHOT, 1, 2, 1))
    follower.step(stale)
    assert [(one.index, one.reject) for one in sent(follower, MessageType.APPEND_RESPONSE)] == [(2, False)]
    assert (follower.last_index(), follower.conf_state) == (2, VOTERS)


def test_leader_resends_from_the_match_index_after_a_pipelined_append_is_rejected() -> None:
    leader = established()
    for data in (b"lost", b"rejected"):
        leader.propose(data)
        sent(leader)
    leader.step(Message(MessageType.APPEND_RESPONSE, 1, 2, leader.term, index=2, reject=True, reject_hint=1))
    assert [(one.index, len(one.entries)) for one in sent(leader, MessageType.APPEND)] == [(1, 2)]
    leader.propose(b"held back while the member is probed")
    assert sent(leader, MessageType.APPEND) == []
    with pytest.raises(InvariantError, match="acknowledged 5"):
        leader.step(Message(MessageType.APPEND_RESPONSE, 1, 2, leader.term, index=5))


def test_leader_sends_a_snapshot_only_to_a_member_that_has_responded_recently() -> None:
    leader = established()
    leader.compact(1)
    leader.report_unreachable(3)
    leader._progress[3].probe_sent = False
    leader.propose(b"x")
    assert sent(leader, MessageType.SNAPSHOT) == []
    leader.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, 3, leader.term))
    assert [one.to_id for one in sent(leader, MessageType.SNAPSHOT)] == [3]


def test_follower_ignores_a_request_to_transfer_the_leadership() -> None:
    follower = member()
    follower.transfer_leader(2)
    assert (follower.lead_transferee, follower.ready()) == (0, None)


def test_member_that_is_added_counts_as_active_and_is_probed_from_the_end_of_the_log() -> None:
    leader = established()
    leader.apply_conf_change(change(ConfChangeType.ADD_NODE, 4))
    progress = leader.status().progress[4]
    assert (progress.match, progress.next, progress.is_learner, progress.recent_active) == (0, 2, False, True)
    assert (progress.was_active, progress.heartbeats, progress.pending_snapshot) == (False, 0, 0)
    assert [(one.to_id, one.index) for one in sent(leader, MessageType.APPEND)] == [(4, 1)]


def test_removal_of_a_silent_voter_commits_and_confirms_what_waited_for_it() -> None:
    leader = established(conf_state=ConfState(voters=(1, 2)))
    index = leader.propose(b"x")
    leader.read_index(b"read")
    sent(leader)
    leader.apply_conf_change(change(ConfChangeType.REMOVE_NODE, 2))
    assert (leader.commit_index, [state.context for state in leader.ready().read_states]) == (index, [b"read"])


def test_new_member_has_no_leader_and_reports_nothing() -> None:
    node = member()
    assert (node.leader_id, node.lead_transferee, node.leader_commit_index, node.is_unheard) == (0, 0, 0, False)
    assert (node.write_bytes_max, node.has_committed_in_term, node.ready()) == (0, False, None)
    node.tick()
    assert node.ready() is None


def test_inflight_window_must_hold_one_message() -> None:
    member(message_bytes_max=9, inflight_bytes_max=9)
    with pytest.raises(ValueError, match="room for one message"):
        member(message_bytes_max=9, inflight_bytes_max=8)


def test_uncommitted_limit_error_reports_the_bytes_that_are_not_committed() -> None:
    leader = established(uncommitted_bytes_max=100)
    leader.propose_batch([bytes(30), bytes(70)])
    with pytest.raises(UncommittedLimitError, match=": 100 bytes"):
        leader.propose(b"x")


def leader_with_snapshot_in_flight() -> RawNode:
    """Return a leader that has compacted entry 1, has sent member 3 a snapshot of entry 2, and has appended entry 3."""
    leader = established()
    leader.propose(b"second")
    sent(leader)
    acknowledge(leader, 2)
    sent(leader)
    leader.compact(1)
    leader.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, 3, leader.term))
    assert [message.snapshot.index for message in sent(leader, MessageType.SNAPSHOT)] == [2]
    leader.propose(b"third")
    assert appended_to(leader, 3) == []
    return leader


def appended_to(leader: RawNode, member_id: int) -> list[int]:
    """Do all pending work, and return the indexes of the entries that are sent to a member."""
    appends = [message for message in sent(leader, MessageType.APPEND) if message.to_id == member_id]
    return [entry.index for message in appends for entry in message.entries]


@pytest.mark.parametrize(("index", "appended"), [(0, []), (1, [3, 4]), (2, [3, 4])])
def test_pipelining_resumes_once_a_member_has_everything_that_was_compacted(index: int, appended: list[int]) -> None:
    leader = leader_with_snapshot_in_flight()
    leader.step(Message(MessageType.APPEND_RESPONSE, 1, 3, leader.term, index=index))
    first = appended_to(leader, 3)
    leader.propose(b"fourth")
    assert [entry for entry in first + appended_to(leader, 3) if entry > 2] == appended


@pytest.mark.parametrize("ok", [False, True])
def test_leader_waits_for_a_response_after_a_snapshot_and_repeats_only_a_failed_one(ok: bool) -> None:
    leader = leader_with_snapshot_in_flight()
    leader.report_snapshot(3, ok=ok)
    leader.propose(b"fourth")
    assert appended_to(leader, 3) == []
    leader.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, 3, leader.term))
    assert appended_to(leader, 3) == ([3, 4] if ok else [])


def test_follower_keeps_what_heartbeats_announce_and_is_no_longer_unheard_in_a_new_term() -> None:
    follower = member()
    for index in (5, 4):
        follower.step(Message(MessageType.HEARTBEAT, 1, 2, 1, index=index, reject=True))
    assert (follower.leader_commit_index, follower.is_unheard) == (5, True)
    follower.step(Message(MessageType.VOTE, 1, 3, 2, force=True))
    assert (follower.leader_id, follower.is_unheard) == (0, False)


@pytest.mark.parametrize("kind", [MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT_RESPONSE])
def test_leader_that_learns_of_a_higher_term_from_a_response_knows_no_leader(kind: MessageType) -> None:
    leader = established()
    leader.step(Message(kind, 1, 2, leader.term + 1))
    assert (leader.role, leader.leader_id, leader.read_index(b"read")) == (Role.FOLLOWER, 0, False)
    with pytest.raises(NotLeaderError):
        leader.propose(b"")


def test_each_round_of_pre_votes_draws_a_new_timeout_and_counts_only_its_own_grants() -> None:
    rng = Mock(randrange=Mock(return_value=0))
    state = InitialState(HardState(1), Snapshot(0, 0, ConfState(voters=(1, 2, 3, 4, 5))), [])
    node = RawNode(Config(1, rng, election_ticks=ELECTION_TICKS), state)
    node.step(Message(MessageType.HEARTBEAT, 1, 2, 1))
    rng.randrange.return_value = 3
    asked_at = []
    for tick in range(1, 3 * ELECTION_TICKS):
        node.tick()
        if sent(node, MessageType.PRE_VOTE):
            asked_at.append(tick)
            node.step(Message(MessageType.PRE_VOTE_RESPONSE, 1, 1 + len(asked_at), 2))
    assert (asked_at, node.role, node.leader_id) == ([ELECTION_TICKS, 2 * ELECTION_TICKS + 3], Role.PRE_CANDIDATE, 0)
    rng.randrange.assert_called_with(0, ELECTION_TICKS)
