"""Leases: granted, renewed through any member, ended by the leader's clock."""

from __future__ import annotations

import pytest

from kvserver import limits
from kvserver.errors import KvError
from kvserver.node.core import log_records
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.cluster import Cluster
from tests.kvserver.node.shell import Shell, Ticket, depose, grant


def revokes(shell: Shell) -> list[int]:
    """The leases whose revoke stands in the log, in order."""
    return [
        pb.LeaseRevokeRequest.FromString(entry.data[1:]).ID
        for entry in shell.durable_entries()
        if entry.data[:1] == b"\6"
    ]


def test_lease_grant_with_ttl_zero_gets_the_minimum_ttl() -> None:
    shell = Shell()
    answer = pb.LeaseGrantResponse.FromString(shell.do(pb.LeaseGrantRequest(ID=5, TTL=0)))
    assert (answer.ID, answer.TTL) == (5, 1)


def test_member_raises_a_lease_ttl_to_the_minimum_before_proposing_the_grant() -> None:
    shell = Shell(election_timeout_seconds=10.0)
    service = shell.service
    request = pb.LeaseGrantRequest(ID=5, TTL=3)
    ticket = Ticket(shell)
    service.lease_grant(request.SerializeToString(), request, ticket)
    shell.settle()
    assert ticket.answer(pb.LeaseGrantResponse).TTL == 15  # type: ignore[attr-defined]
    assert pb.LeaseGrantRequest.FromString(shell.durable_entries()[-1].data[1:]).TTL == 15


def test_expired_lease_is_revoked_through_the_log_and_its_keys_are_deleted() -> None:
    shell = Shell()
    grant(shell, 5, 2)
    shell.put(b"leased", lease=5)
    shell.settle()
    shell.ticks(19)
    assert shell.value(b"leased") == b"v"
    shell.ticks(2)
    assert shell.value(b"leased") is None
    assert revokes(shell) == [5]
    assert not shell.machine.lessor.exists(5)
    assert (shell.engine.background_tasks.leases_expired, shell.machine.leases_revoked) == (1, 1)


def test_keepalive_response_matches_protobuf_serialization() -> None:
    shell = Shell()
    service = shell.service
    lease_id = 2**62 + 1
    # Grant the same lease id twice with different TTLs. The responses must reflect the current TTL.
    for ttl in (30, 9_000_000_000):
        grant(shell, lease_id, ttl)
        for _ in range(2):
            shell.put(b"k")
            shell.settle()
            expected = pb.LeaseKeepAliveResponse(header=service.response_header(), ID=lease_id, TTL=ttl)
            assert service.renew(lease_id) == expected.SerializeToString()
        shell.do(pb.LeaseRevokeRequest(ID=lease_id))
        gone = pb.LeaseKeepAliveResponse(header=service.response_header(), ID=lease_id)
        assert service.renew(lease_id) == gone.SerializeToString()
    assert shell.engine.leases_renewed == 4


def test_member_resuming_from_a_process_pause_lets_overdue_leases_be_renewed_before_expiry() -> None:
    shell = Shell()
    leases = shell.service._leases
    grant(shell, 5, 2)
    grant(shell, 6, 2)
    shell.ticks()
    shell.now += 30
    shell.ticks()
    assert leases.renew_here(5) == 2
    shell.ticks(15)
    assert revokes(shell) == [6]
    assert shell.machine.lessor.exists(5)
    shell.ticks(10)
    assert revokes(shell) == [6, 5]


def test_revoke_of_an_expired_lease_is_proposed_only_once() -> None:
    shell = Shell()
    grant(shell, 5, 2)
    shell.ticks(22, settled=False)
    shell.turns()
    shell.ticks(22, settled=False)
    shell.settle()
    assert revokes(shell) == [5]


def test_revokes_of_many_expired_leases_are_rate_limited_per_tick() -> None:
    shell = Shell(lease_revokes_per_tick=3)
    for lease in range(1, 11):
        grant(shell, lease, 2)
    counts = []
    for _ in range(30):
        shell.ticks()
        counts.append(len(revokes(shell)))
    steps = [after - before for before, after in zip([0, *counts], counts, strict=False)]
    assert max(steps) == 3
    assert counts[-1] == 10
    assert sorted(revokes(shell)) == list(range(1, 11))


def test_failed_revoke_of_an_expired_lease_is_proposed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.node.core.engine.PENDING_PROPOSALS_MAX", 2)
    shell = Shell()
    grant(shell, 5, 2)
    shell.put(b"a")
    shell.put(b"b")
    shell.ticks(21, settled=False)
    assert revokes(shell) == []
    shell.settle()
    shell.ticks()
    assert revokes(shell) == [5]


def test_only_the_leader_revokes_expired_leases() -> None:
    shell = Shell()
    grant(shell, 5, 2)
    depose(shell)
    last = shell.raft.last_index()
    shell.ticks(9)
    assert shell.raft.last_index() == last
    assert shell.machine.lessor.exists(5)
    while not shell.engine.is_leader:
        shell.ticks()
    # The new leader restarts every lease with its full TTL plus an election timeout.
    shell.ticks(25)
    assert shell.machine.lessor.exists(5)
    shell.ticks(6)
    assert not shell.machine.lessor.exists(5)


def test_lease_renewal_starts_a_quorum_check_at_once_and_a_later_put_still_wakes_the_raft_loop() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    cluster.see_through(leader.propose(pb.LeaseGrantRequest(ID=5, TTL=3)))
    cluster.settle()
    ticket = leader.renew(5)
    leader.turns()
    # The leader has sent messages to its followers to confirm that it is still the leader.
    assert cluster.network
    wakes = leader.driver.wakes
    leader.put(b"k")
    assert leader.driver.wakes == wakes + 1
    cluster.settle()
    assert ticket.result == 3


def test_lease_renewed_through_a_follower_is_expired_by_the_leader() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    follower = cluster.followers()[0]
    cluster.see_through(follower.propose(pb.LeaseGrantRequest(ID=5, TTL=3)), follower.put(b"k", lease=5))
    for _ in range(4):
        cluster.tick(20)
        ticket = follower.renew(5)
        cluster.see_through(ticket)
        assert ticket.result == 3
    cluster.until(lambda: follower.value(b"k") is None)
    assert leader.engine.background_tasks.leases_expired == 1
    ticket = follower.renew(5)
    cluster.see_through(ticket)
    assert ticket.result == 0
    cluster.check_equal()


def settle_except_long_entries(cluster: Cluster, lagging: Shell) -> None:
    """Let the cluster work, except that one member makes no progress with a multi-step entry."""
    while True:
        for member in cluster.members.values():
            member.settle(work=member is not lagging)
        if not cluster.deliver():
            return


def hold_back(cluster: Cluster, lagging: Shell) -> None:
    """Commit a multi-step entry, behind which one member applies nothing until the cluster settles."""
    leader = cluster.elect()
    cluster.see_through(*(leader.put(b"many/%d" % number) for number in range(2 * limits.APPLY_KEYS_AT_ONCE)))
    leader.propose(pb.DeleteRangeRequest(key=b"many/", range_end=b"many0"))
    settle_except_long_entries(cluster, lagging)
    assert lagging.engine.is_mid_entry


@pytest.mark.parametrize("leads", [True, False])
def test_renewal_waits_only_for_unapplied_entries_of_its_own_lease(leads: bool) -> None:
    kept, revoked, granted = 5, 6, 7
    cluster = Cluster()
    leader = cluster.elect()
    follower = cluster.followers()[0]
    member = leader if leads else follower
    cluster.see_through(*(leader.propose(pb.LeaseGrantRequest(ID=lease, TTL=30)) for lease in (kept, revoked)))
    hold_back(cluster, leader)
    for request in (pb.LeaseRevokeRequest(ID=revoked), pb.LeaseGrantRequest(ID=granted, TTL=30)):
        write = follower.propose(request)
        settle_except_long_entries(cluster, leader)
        assert write.done
        renewal = member.renew(kept)
        settle_except_long_entries(cluster, leader)
        assert renewal.result == 30
    waiting = [member.renew(revoked), member.renew(granted)]
    settle_except_long_entries(cluster, leader)
    assert not any(renewal.done for renewal in waiting)
    cluster.see_through(*waiting)
    assert [renewal.result for renewal in waiting] == [0, 30]


def test_new_leader_clears_an_unapplied_checkpoint_of_its_predecessor_before_it_renews() -> None:
    cluster = Cluster()
    old = cluster.elect()
    new = cluster.followers()[0]
    cluster.see_through(old.propose(pb.LeaseGrantRequest(ID=5, TTL=600)))
    hold_back(cluster, new)
    old.engine.propose(log_records.LEASE_CHECKPOINT, log_records.encode_checkpoints([(5, 1)]), None, None)
    old.engine.transfer_leadership(new.member_id, Ticket(old))
    settle_except_long_entries(cluster, new)
    assert new.engine.is_leader
    renewal = new.renew(5)
    settle_except_long_entries(cluster, new)
    cluster.tick(50)
    assert renewal.result == 600
    assert new.machine.lessor.exists(5)


def test_unconfirmed_lease_renewal_is_retried_with_the_next_leader() -> None:
    cluster = Cluster(request_timeout_ticks=300)
    old = cluster.elect()
    cluster.see_through(old.propose(pb.LeaseGrantRequest(ID=5, TTL=30)))
    cluster.isolate(old.member_id)
    ticket = old.renew(5)
    new = cluster.elect([shell.member_id for shell in cluster.followers()])
    assert not ticket.done
    cluster.heal()
    cluster.see_through(ticket)
    assert ticket.result == 30
    assert (old.engine.leases_renewed, new.engine.leases_renewed) == (0, 1)


def test_partitioned_leader_fails_lease_renewals() -> None:
    cluster = Cluster(request_timeout_ticks=30)
    old = cluster.elect()
    cluster.see_through(old.propose(pb.LeaseGrantRequest(ID=5, TTL=3)))
    # Even a leader cannot renew a lease immediately, because a quorum must first confirm its leadership.
    assert old.service.renew(5) is None
    cluster.isolate(old.member_id)
    ticket = old.renew(5)
    cluster.see_through(ticket)
    assert isinstance(ticket.result, KvError)


def test_followers_that_see_the_leader_process_exit_elect_a_new_one_before_the_election_timeout() -> None:
    cluster = Cluster(5)
    leader = cluster.elect()
    cluster.isolate(leader.member_id)
    for shell in cluster.followers():
        shell.engine.gone(leader.member_id)
    others = [shell.member_id for shell in cluster.followers()]
    cluster.tick(3)
    assert sum(cluster.members[member].engine.is_leader for member in others) == 1
    assert cluster.elect(others).member_id == min(others)


def test_leader_keeps_its_term_when_one_follower_reports_it_gone() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    term = leader.raft.term
    last = cluster.followers()[-1]
    last.engine.gone(leader.member_id)
    assert not last.raft.leader_id
    cluster.tick(30)
    assert leader.engine.is_leader
    assert {shell.raft.leader_id for shell in cluster.members.values()} == {leader.member_id}
    assert leader.raft.term == term


def cluster_with_lease(lease_id: int) -> tuple[Cluster, Shell, Shell]:
    """Return a cluster, its leader and a follower."""
    cluster = Cluster()
    leader = cluster.elect()
    request = pb.LeaseGrantRequest(ID=lease_id, TTL=60)
    ticket = Ticket(leader)
    leader.service.lease_grant(request.SerializeToString(), request, ticket)
    cluster.see_through(ticket)
    return cluster, leader, cluster.followers()[0]


def start_renewals(member: Shell, lease_ids: list[int]) -> list[Ticket]:
    tickets = [Ticket(member) for _ in lease_ids]
    for lease_id, ticket in zip(lease_ids, tickets, strict=True):
        member.service.lease_keepalive(pb.LeaseKeepAliveRequest(ID=lease_id), ticket)
    return tickets


def test_follower_forwards_a_burst_of_renewals_while_other_calls_are_at_their_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, _, follower = cluster_with_lease(50)
    monkeypatch.setattr(limits, "FORWARDED_MAX", 10)
    rejected: list[object] = []
    for _ in range(11):
        follower.service.lease_time_to_live(pb.LeaseTimeToLiveRequest(ID=50), rejected.append)
    assert len(rejected) == 1
    tickets = start_renewals(follower, list(range(1, 51)))
    cluster.see_through(*tickets)
    assert [ticket.answer(pb.LeaseKeepAliveResponse).TTL for ticket in tickets] == [0] * 49 + [60]


def test_repeated_renewals_share_the_next_call_to_the_leader() -> None:
    cluster, leader, follower = cluster_with_lease(5)
    tickets = start_renewals(follower, [5] * 100)
    cluster.see_through(*tickets)
    assert {ticket.answer(pb.LeaseKeepAliveResponse).TTL for ticket in tickets} == {60}
    assert leader.engine.leases_renewed == 2


def test_renewal_reports_the_revision_at_which_it_arrived() -> None:
    cluster, leader, follower = cluster_with_lease(5)
    revision = follower.machine.store.revision
    leader.put(b"later")
    tickets = start_renewals(follower, [5, 5])
    cluster.see_through(*tickets)
    assert follower.machine.store.revision > revision
    assert {ticket.answer(pb.LeaseKeepAliveResponse).header.revision for ticket in tickets} == {revision}
