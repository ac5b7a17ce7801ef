"""Membership changes: asked of any member, judged by the leader, done once."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.errors import KvError
from kvserver.node.core.member_changes import check_is_ready, check_quorum_safety
from kvserver.node.core.membership import Member, Membership, addition, promotion, removal, update
from kvserver.raft import ConfChange
from tests.kvserver.node.cluster import LEARNER, members, request, running
from tests.kvserver.node.shell import Ticket, failed

pytestmark = pytest.mark.slow

VOTER = addition(Member(4, ("http://127.0.0.1:4",)))


def test_learner_can_be_added_and_promoted_through_any_member() -> None:
    cluster, _ = running()
    follower = cluster.followers()[0]
    ticket = request(follower, LEARNER)
    cluster.see_through(ticket)
    assert members(ticket) == {1: False, 2: False, 3: False, 4: True}
    ticket = request(follower, promotion(4))
    cluster.see_through(ticket)
    assert failed(ticket, errors.LearnerNotReadyError)
    newcomer = cluster.start(4)
    cluster.until(lambda: newcomer.engine.is_serving)
    cluster.check_equal()
    ticket = request(cluster.followers()[1], promotion(4))
    cluster.see_through(ticket)
    assert members(ticket) == {1: False, 2: False, 3: False, 4: False}
    cluster.tick()
    assert all(shell.machine.conf_state.voters == (1, 2, 3, 4) for shell in cluster.members.values())


def test_concurrent_membership_changes_are_serialized() -> None:
    cluster, leader = running()
    tickets = [request(leader, LEARNER), request(cluster.followers()[0], removal(4))]
    cluster.see_through(*tickets)
    assert leader.machine.membership.removed() == [4]
    assert leader.machine.conf_state.learners == ()


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (removal(9), errors.MemberNotFoundError),
        (promotion(9), errors.MemberNotFoundError),
        (promotion(2), errors.MemberNotLearnerError),
        (addition(Member(5, ("http://127.0.0.1:1",))), errors.PeerUrlExistsError),
        (update(9, ["http://127.0.0.1:9"]), errors.MemberNotFoundError),
    ],
)
def test_rejected_membership_change_returns_its_error_through_any_member(
    change: ConfChange, error: type[KvError]
) -> None:
    cluster, leader = running()
    tickets = [request(shell, change) for shell in cluster.members.values()]
    cluster.see_through(*tickets)
    assert all(failed(ticket, error) for ticket in tickets)
    assert len(leader.machine.membership.members()) == 3


def test_removing_a_member_twice_fails_with_member_not_found() -> None:
    cluster, _ = running()
    asked, other = cluster.followers()
    ticket = request(asked, removal(other.member_id))
    cluster.see_through(ticket)
    assert other.member_id not in members(ticket)
    again = request(asked, removal(other.member_id))
    cluster.see_through(again)
    assert failed(again, errors.MemberNotFoundError)


def test_newly_unreachable_member_blocks_additions_but_can_be_removed() -> None:
    cluster, leader = running()
    down = cluster.followers()[0].member_id
    # The member was reachable until now, so the leader has not yet noticed that it is down.
    cluster.isolate(down)
    refused = request(leader, VOTER)
    cluster.see_through(refused)
    assert failed(refused, errors.UnhealthyError)
    taken = request(leader, removal(down))
    cluster.see_through(taken)
    assert down not in members(taken)


def test_disabled_strict_reconfig_check_allows_adding_a_voter_while_one_is_down() -> None:
    cluster, leader = running(strict_reconfig_check=False)
    cluster.isolate(cluster.followers()[0].member_id)
    cluster.tick(2 * leader.engine.settings.election_ticks)
    ticket = request(leader, VOTER)
    cluster.see_through(ticket)
    assert 4 in members(ticket)


@pytest.mark.parametrize("change", [VOTER, removal(3), update(3, ["http://127.0.0.1:33"])])
def test_membership_change_is_retried_with_the_next_leader(change: ConfChange) -> None:
    for step in range(0, 12, 2):
        cluster, leader = running(strict_reconfig_check=False)
        asked = next(shell for shell in cluster.followers() if shell.member_id != 3)
        ticket = request(asked, change)
        for _ in range(step):
            for shell in cluster.members.values():
                shell.settle()
            cluster.deliver(1)
        cluster.isolate(leader.member_id)
        cluster.lose_calls()
        if leader.member_id == 3 or change != removal(3):
            others = [shell.member_id for shell in cluster.members.values() if shell is not leader]
            cluster.elect(others)
        cluster.see_through(ticket)
        assert isinstance(ticket.result, bytes), (step, ticket.result)


def test_remaining_member_serves_writes_after_the_leader_removes_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader = running(2)
    (other,) = cluster.followers()
    # Drop the messages that announce the commit of the removal. A removed leader does not send them again.
    monkeypatch.setattr(type(leader.engine.transport), "send_soon", lambda link, messages: None)
    ticket = request(leader, removal(leader.member_id))
    while not ticket.done:
        leader.settle()
        if ticket.done:
            cluster.network.clear()
        if not cluster.deliver(1):
            leader.ticks(settled=False)
        other.settle()
    assert other.machine.conf_state.voters == (1, 2)
    cluster.until(lambda: leader.engine.is_removed)
    cluster.isolate(leader.member_id)
    ticket = other.put(b"k")
    cluster.see_through(ticket)
    assert isinstance(ticket.result, bytes)
    assert other.machine.conf_state.voters == (other.member_id,)


NEW_VOTER = addition(Member(9, ("http://h:9",)))
NEW_LEARNER = addition(Member(9, ("http://h:9",), is_learner=True))


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (NEW_VOTER, errors.MemberNotEnoughStartedError),
        (NEW_LEARNER, errors.UnhealthyError),
        (promotion(9), errors.MemberNotFoundError),
        (removal(9), errors.MemberNotEnoughStartedError),
        (removal(4), errors.UnhealthyError),
        (update(4, ["http://h:44"]), errors.UnhealthyError),
    ],
)
def test_membership_change_rejected_before_a_new_voter_starts_is_not_applied_after_it_starts(change, error) -> None:
    cluster, first = running(1)
    cluster.see_through(request(first, VOTER))
    ticket = request(first, change)
    cluster.tick(5)
    assert failed(ticket, error)
    changed_at = first.raft.log.conf_change_index
    second = cluster.start(4)
    cluster.until(lambda: second.engine.is_serving)
    cluster.tick(30)
    assert first.raft.log.conf_change_index == changed_at


def test_partitioned_member_rejects_a_membership_change_immediately() -> None:
    cluster, leader = running()
    cluster.isolate(leader.member_id)
    cluster.tick(40)
    ticket = request(leader, VOTER)
    cluster.tick()
    assert failed(ticket, errors.UnhealthyError)


@pytest.mark.parametrize("waits_for", ["a majority", "the last voter's heartbeat"])
def test_member_add_is_never_applied_after_its_deadline_has_passed(waits_for) -> None:
    cluster, leader = running()
    cluster.isolate(leader.member_id if waits_for == "a majority" else cluster.followers()[0].member_id)
    ticket = Ticket(leader, VOTER)
    leader.engine.member_changes.request(VOTER, ticket, leader.engine.settings.election_timeout_seconds / 3)
    cluster.tick(3)
    assert failed(ticket, errors.DeadlineExceededError)
    cluster.heal()
    cluster.tick(40)
    assert leader.machine.membership.get(4) is None


def health_of(text: str) -> tuple[Membership, set[int]]:
    """Read a cluster: ``v`` a voter that runs, ``d`` one that is down, ``n`` one never started, ``l`` a learner."""
    listed = [
        Member(at, (f"http://h:{at}",), "" if kind == "n" else f"m{at}", is_learner=kind == "l")
        for at, kind in enumerate(text, 1)
    ]
    return Membership(listed), {at for at, kind in enumerate(text, 1) if kind in "vl"}


@pytest.mark.parametrize(
    ("cluster", "change", "error"),
    [
        ("v", NEW_VOTER, None),
        ("vn", NEW_VOTER, errors.MemberNotEnoughStartedError),
        ("vvn", NEW_VOTER, errors.MemberNotEnoughStartedError),
        ("vvv", NEW_VOTER, None),
        ("vvd", NEW_VOTER, errors.UnhealthyError),
        ("vvvl", NEW_VOTER, None),
        ("vvv", NEW_LEARNER, None),
        ("vvd", NEW_LEARNER, errors.UnhealthyError),
        ("vvvn", NEW_VOTER, None),
        ("vvvnn", NEW_VOTER, errors.MemberNotEnoughStartedError),
        ("vvvdd", NEW_VOTER, errors.UnhealthyError),
        ("vvvvd", NEW_VOTER, None),
        ("vvvn", NEW_LEARNER, None),
        ("vvvnn", NEW_LEARNER, errors.UnhealthyError),
        ("v", removal(1), errors.MemberNotEnoughStartedError),
        ("vv", removal(2), None),
        ("vn", removal(2), None),
        ("vn", removal(1), errors.MemberNotEnoughStartedError),
        ("vvn", removal(1), errors.MemberNotEnoughStartedError),
        ("vvd", removal(3), None),
        ("vvd", removal(1), errors.UnhealthyError),
        ("vvdl", removal(4), None),
        ("vvv", removal(77), None),
        ("vl", promotion(2), None),
        ("vnnl", promotion(4), errors.MemberNotEnoughStartedError),
        ("vvd", update(3, ["http://h:4"]), None),
    ],
)
def test_membership_change_that_risks_the_quorum_is_rejected(
    cluster: str, change: ConfChange, error: type[KvError] | None
) -> None:
    membership, running = health_of(cluster)
    if error is None:
        check_quorum_safety(membership, change, running)
    else:
        with pytest.raises(error):
            check_quorum_safety(membership, change, running)


def test_learner_is_ready_for_promotion_with_nine_tenths_of_the_log() -> None:
    check_is_ready(2, {1: 100, 2: 90}, 1)
    with pytest.raises(errors.LearnerNotReadyError):
        check_is_ready(2, {1: 100, 2: 89}, 1)
    with pytest.raises(errors.MemberNotFoundError):
        check_is_ready(3, {1: 100, 2: 100}, 1)
