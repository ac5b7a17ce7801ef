"""Leadership: handed over, lost with the leader's process or disk, and missed."""

from __future__ import annotations

from functools import partial

import pytest

from kvserver import errors
from kvserver.node.core.membership import Member, addition
from tests.kvserver.node.cluster import LEARNER, Cluster, request, running
from tests.kvserver.node.shell import Shell, Ticket, failed


def test_writes_succeed_during_a_leadership_transfer() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    target = cluster.followers()[0]
    moved = Ticket(leader, "move")
    before = [shell.put(b"before") for shell in cluster.members.values()]
    leader.engine.transfer_leadership(target.member_id, moved)
    during = [shell.put(b"during") for shell in cluster.members.values()]
    cluster.see_through(moved, *before, *during)
    assert moved.result == b""
    assert target.engine.is_leader
    assert all(isinstance(ticket.result, bytes) for ticket in (*before, *during))
    cluster.check_equal()


def test_step_down_transfers_leadership_to_a_live_member() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    dead, alive = cluster.followers()
    cluster.isolate(dead.member_id)
    cluster.tick(25)
    stepped = Ticket(leader, "step down")
    leader.engine.step_down(stepped)
    cluster.see_through(stepped)
    assert stepped.result == b""
    assert alive.engine.is_leader


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_isolated_member_turns_its_clients_away_after_two_election_timeouts(role: str) -> None:
    cluster, leader = running()
    isolated = leader if role == "leader" else cluster.followers()[0]
    endings = set()
    for member in cluster.members.values():
        member.service.on_isolated(partial(endings.add, member.member_id))
    cluster.isolate(isolated.member_id)
    cluster.tick(18)
    assert not endings
    assert not isolated.service.is_leaderless
    cluster.tick(4)
    assert endings == {isolated.member_id}
    assert isolated.service.is_leaderless
    cluster.heal()
    cluster.until(lambda: not isolated.service.is_leaderless)
    assert endings == {isolated.member_id}


def assert_streams_end_after_three_election_timeouts(cluster: Cluster, member: Shell) -> None:
    endings = []
    member.service.on_leaderless(lambda: endings.append(None))
    member.service.on_isolated(lambda: endings.append(None))
    cluster.until(lambda: member.raft.leader_id == 0)
    cluster.tick(29)
    assert not endings
    cluster.tick(2)
    assert endings


def test_member_keeps_its_streams_for_three_election_timeouts_while_it_hears_a_peer() -> None:
    cluster, leader = running()
    member, other = cluster.followers()
    cluster.isolate(leader.member_id)
    # Cut the link in one direction. The member still hears the other one campaign, but the other one cannot win.
    cluster.cut.add((member.member_id, other.member_id))
    assert_streams_end_after_three_election_timeouts(cluster, member)


def test_learner_keeps_its_streams_for_three_election_timeouts_although_it_hears_no_peer() -> None:
    cluster, leader = running()
    cluster.see_through(request(leader, LEARNER))
    learner = cluster.start(4)
    cluster.until(lambda: learner.engine.is_serving)
    cluster.isolate(learner.member_id)
    assert_streams_end_after_three_election_timeouts(cluster, learner)


def test_first_member_keeps_its_streams_for_three_election_timeouts_while_the_second_starts() -> None:
    cluster, first = running(1)
    cluster.see_through(request(first, addition(Member(2, ("http://127.0.0.1:2",)))))
    assert_streams_end_after_three_election_timeouts(cluster, first)


def test_leadership_transfer_makes_the_target_leader() -> None:
    cluster, leader = running()
    target = cluster.followers()[0]
    ticket = Ticket(leader)
    leader.engine.transfer_leadership(target.member_id, ticket)
    cluster.see_through(ticket)
    assert ticket.result == b""
    assert target.engine.is_leader


def test_invalid_leadership_transfer_is_rejected() -> None:
    cluster, leader = running()
    cluster.see_through(request(leader, LEARNER))
    for target in (4, 9):
        ticket = Ticket(leader)
        leader.engine.transfer_leadership(target, ticket)
        assert failed(ticket, errors.BadLeaderTransfereeError)
    follower = cluster.followers()[0]
    ticket = Ticket(follower)
    follower.engine.transfer_leadership(follower.member_id, ticket)
    assert failed(ticket, errors.NotLeaderError)


def test_leadership_transfer_to_an_unreachable_member_times_out() -> None:
    cluster, leader = running()
    target = cluster.followers()[0]
    cluster.isolate(target.member_id)
    ticket = Ticket(leader)
    leader.engine.transfer_leadership(target.member_id, ticket)
    cluster.see_through(ticket)
    assert failed(ticket, errors.LeaderTransferTimeoutError)
    written = leader.put(b"k")
    cluster.see_through(written)
    assert isinstance(written.result, bytes)


# The range covers every phase of the periodic quorum check.
@pytest.mark.parametrize("ticks_since_election", range(3, 13))
def test_leader_with_a_stalled_disk_is_replaced(ticks_since_election: int) -> None:
    cluster = Cluster()
    stuck = cluster.elect()
    cluster.tick(ticks_since_election)
    others = cluster.followers()
    stuck.put(b"k")
    stuck.turns()
    assert stuck.writing is not None

    def tick() -> None:
        for shell in cluster.members.values():
            shell.ticks(settled=False)
        moving = True
        while moving:
            stuck.turns()
            for shell in others:
                shell.settle()
            moving = cluster.deliver()

    for _ in range(100):
        if any(shell.engine.is_leader for shell in others):
            break
        tick()
    ticket = others[0].put(b"k", b"2")
    for _ in range(20):
        tick()
    assert isinstance(ticket.result, bytes)
    assert not stuck.engine.is_leader
    # The disk works again.
    cluster.tick(3)
    cluster.check_equal()
    assert stuck.value(b"k") == b"2"


def test_a_member_is_leaderless_only_after_an_election_timeout_without_a_leader() -> None:
    cluster, leader = running()
    member = cluster.followers()[0]
    cluster.isolate(member.member_id)
    member.engine.gone(leader.member_id)
    cluster.settle()
    cluster.tick(member.engine.settings.election_ticks - 1)
    assert not member.raft.leader_id
    assert not member.engine.is_leaderless
    cluster.tick()
    assert member.engine.is_leaderless
    cluster.heal()
    cluster.elect()
    assert not member.engine.is_leaderless
