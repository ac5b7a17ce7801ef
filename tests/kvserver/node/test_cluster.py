"""Several members: proposals and reads through any of them, whatever becomes of messages and leaders."""

from __future__ import annotations

import pytest

from kvserver import errors, limits
from kvserver.errors import Code, KvError
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.cluster import Cluster
from tests.kvserver.node.shell import Shell, Ticket, failed


def test_three_members_elect_a_leader_and_replicate_a_write() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    ticket = leader.put(b"k", b"1")
    cluster.see_through(ticket)
    assert ticket.answer(pb.PutResponse).header.revision == 2  # type: ignore[attr-defined]
    for shell in cluster.members.values():
        cluster.until(lambda shell=shell: shell.value(b"k") == b"1")  # type: ignore[misc]
        assert shell.engine.is_serving
    cluster.check_equal()


def test_follower_responds_to_a_write_once_it_is_readable_there() -> None:
    cluster = Cluster()
    cluster.elect()
    for number, follower in enumerate(cluster.followers()):
        ticket = follower.put(b"k", b"%d" % number)
        while not ticket.done:
            assert follower.value(b"k") != b"%d" % number
            follower.settle()
            cluster.deliver(1)
            for shell in cluster.members.values():
                if shell is not follower:
                    shell.settle()
        header = ticket.answer(pb.PutResponse).header  # type: ignore[attr-defined]
        assert (header.member_id, header.revision) == (follower.member_id, 2 + number)
        assert follower.value(b"k") == b"%d" % number
    cluster.check_equal()


def version(shell: Shell, key: bytes) -> int:
    """How often a key was written."""
    answer = pb.RangeResponse.FromString(shell.machine.range(pb.RangeRequest(key=key)))
    return answer.kvs[0].version if answer.kvs else 0


def hand_to(cluster: Cluster, target: Shell) -> None:
    """Let a member lead."""
    ticket = Ticket(target)
    cluster.elect().engine.transfer_leadership(target.member_id, ticket)
    cluster.see_through(ticket)
    assert ticket.result == b""


def test_duplicated_proposal_is_applied_once() -> None:
    cluster = Cluster()
    cluster.elect()
    cluster.repetition = 1.0
    tickets = [cluster.followers()[0].put(b"k%d" % number) for number in range(5)]
    cluster.see_through(*tickets)
    assert [version(cluster.members[1], b"k%d" % number) for number in range(5)] == [1] * 5


@pytest.mark.parametrize("arrived", [False, True])
def test_forwarded_proposal_is_applied_once_after_a_connection_loss(arrived: bool) -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower = cluster.followers()[0]
    term = leader.raft.term
    ticket = follower.put(b"k")
    follower.turns()
    if arrived:
        while leader.raft.last_index() == follower.raft.last_index():
            cluster.deliver(1)
    cluster.network.clear()
    cluster.lose_calls()
    cluster.see_through(ticket)
    assert isinstance(ticket.result, bytes)
    assert (leader.raft.term, version(leader, b"k")) == (term, 1)


def test_proposal_delayed_past_its_term_is_not_applied_twice() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower, other = cluster.followers()
    ticket = follower.put(b"k")
    follower.turns()
    late, cluster.network = cluster.network, []
    hand_to(cluster, other)
    cluster.see_through(ticket)
    assert isinstance(ticket.result, bytes)
    hand_to(cluster, leader)
    cluster.network += late
    cluster.tick(3)
    assert version(leader, b"k") == 1


@pytest.mark.parametrize("is_successor", [False, True])
def test_proposal_that_a_former_leader_rejects_is_retried_without_waiting_for_other_input(is_successor: bool) -> None:
    cluster = Cluster()
    former = cluster.elect()
    follower, other = cluster.followers()
    successor = follower if is_successor else other
    ticket = follower.put(b"k")
    follower.turns()
    late, cluster.network = cluster.network, []
    former.engine.transfer_leadership(successor.member_id, Ticket(former))
    while follower.engine.leader.id != successor.member_id:
        cluster.deliver(1)
        for shell in cluster.members.values():
            shell.settle()
    election, cluster.network = cluster.network, late
    last_index = successor.raft.last_index()
    cluster.settle()
    assert successor.raft.last_index() == last_index + 1
    cluster.network += election
    cluster.see_through(ticket)
    assert version(follower, b"k") == 1


def test_writes_of_a_partitioned_leader_are_retried_with_the_next_leader() -> None:
    cluster = Cluster()
    old = cluster.elect()
    followers = cluster.followers()
    cluster.isolate(old.member_id)
    lost = [old.put(b"lost%d" % number) for number in range(3)]
    old.settle()
    new = cluster.elect([shell.member_id for shell in followers])
    cluster.see_through(*[new.put(b"other%d" % number) for number in range(5)])
    assert not any(ticket.done for ticket in lost)
    assert new.raft.last_index() > old.raft.last_index()
    cluster.heal()
    cluster.see_through(*lost)
    revisions = [ticket.answer(pb.PutResponse).header.revision for ticket in lost]  # type: ignore[attr-defined]
    assert revisions == [7, 8, 9]
    assert [version(new, b"lost%d" % number) for number in range(3)] == [1] * 3
    cluster.check_equal()


def test_write_to_a_partitioned_leader_times_out_as_unavailable() -> None:
    cluster = Cluster(request_timeout_ticks=40)
    old = cluster.elect()
    cluster.isolate(old.member_id)
    ticket = old.put(b"k")
    cluster.see_through(ticket)
    assert isinstance(ticket.result, KvError)
    assert ticket.result.code == Code.UNAVAILABLE


def test_partitioned_member_serves_only_stale_reads() -> None:
    cluster = Cluster(request_timeout_ticks=40)
    leader = cluster.elect()
    cluster.see_through(leader.put(b"k", b"1"))
    cluster.tick()
    lonely = cluster.followers()[0]
    cluster.isolate(lonely.member_id)
    read = lonely.read()
    cluster.see_through(leader.put(b"k", b"2"), read)
    assert failed(read, errors.RequestTimeoutError)
    assert lonely.value(b"k") == b"1"
    cluster.heal()
    again = lonely.read()
    cluster.see_through(again)
    assert again.result is None
    assert lonely.value(b"k") == b"2"


def test_read_index_response_from_before_a_restart_confirms_no_read() -> None:
    cluster = Cluster()
    cluster.elect()
    follower = cluster.followers()[0]
    before = follower.read()
    answers = []
    while not before.done:
        for shell in cluster.members.values():
            shell.settle()
        answers += [delivery for _, receiver, delivery in cluster.network if receiver == follower.member_id]
        cluster.deliver()
    cluster.crash(follower.member_id)
    again = cluster.members[follower.member_id]
    cluster.until(lambda: again.raft.leader_id != 0)
    cluster.isolate(follower.member_id)
    read = again.read()
    again.settle()
    for delivery in answers:
        delivery()
    again.settle()
    assert not read.done


@pytest.mark.parametrize("leads", [True, False])
def test_renewal_overtakes_a_backlog_of_confirmed_reads(leads: bool) -> None:
    cluster = Cluster()
    leader = cluster.elect()
    cluster.see_through(leader.propose(pb.LeaseGrantRequest(ID=7, TTL=60)))
    member = leader if leads else cluster.followers()[0]
    # While this read's read index request is in flight, all following reads are batched into a single next request.
    leader.read()
    leader.turns()
    reads = [leader.read() for _ in range(3 * limits.READS_AT_ONCE)]
    renewals = leader.engine.leases_renewed
    renewals_at_last_read: list[int] = []
    leader.engine.read(lambda error: renewals_at_last_read.append(leader.engine.leases_renewed))
    renewal = member.renew(7)
    member.turns()
    cluster.see_through(renewal, *reads)
    assert renewal.result == 60
    assert renewals_at_last_read == [renewals + 1]


def test_turn_serves_a_bounded_number_of_reads_and_a_stop_fails_the_rest() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    reads = [leader.read() for _ in range(5 * limits.READS_AT_ONCE)]
    leader.turns()
    while not reads[0].done:
        cluster.deliver(1)
        for follower in cluster.followers():
            follower.settle()
        if not reads[0].done:
            leader.turn()
    assert [read.done for read in reads] == [True] * limits.READS_AT_ONCE + [False] * 4 * limits.READS_AT_ONCE
    leader.engine.stop()
    assert all(failed(read, errors.StoppedError) for read in reads[limits.READS_AT_ONCE :])
