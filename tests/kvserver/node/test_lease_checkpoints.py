"""Lease checkpoints: a lease that nobody renews ends across restarts and elections, and a renewed one never early."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver import limits
from kvserver.node.core import log_records
from kvserver.node.core.cluster_version import FORMAT_4_VERSION
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.cluster import Cluster, running
from tests.kvserver.node.shell import Shell, Ticket, grant

ENABLED: dict[str, Any] = {"lease_checkpoints": True, "cluster_version": FORMAT_4_VERSION}
GRACE = 4
LEASE = 5


@pytest.fixture(autouse=True)
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LEASE_GRACE_SECONDS", GRACE)


def remaining(shell: Shell) -> int:
    return shell.machine.lessor.time_to_live(LEASE, shell.now).remaining


def renew(shell: Shell) -> Ticket:
    ticket = Ticket(shell)
    shell.service.lease_keepalive(pb.LeaseKeepAliveRequest(ID=LEASE), ticket)
    return ticket


def checkpoint_entries(shell: Shell) -> int:
    return sum(entry.data[:1] == log_records.LEASE_CHECKPOINT for entry in shell.durable_entries())


def cluster_with_lease(ttl: int) -> tuple[Cluster, Shell]:
    cluster, leader = running(**ENABLED)
    cluster.see_through(leader.propose(pb.LeaseGrantRequest(ID=LEASE, TTL=ttl)))
    return cluster, leader


def hand_over(cluster: Cluster, leader: Shell) -> Shell:
    moved = Ticket(leader)
    leader.engine.transfer_leadership(cluster.followers()[0].member_id, moved)
    cluster.see_through(moved)
    return cluster.elect()


@pytest.mark.parametrize("through_snapshot", [False, True], ids=["log", "snapshot"])
def test_long_lease_keeps_its_remaining_ttl_across_a_restart(through_snapshot: bool) -> None:
    shell = Shell(**ENABLED)
    grant(shell, LEASE, 20)
    shell.ticks(105)
    if through_snapshot:
        shell.defragment()
        shell.settle()
    assert 10 <= remaining(shell.after_crash()) <= 12


@pytest.mark.parametrize("ttl", [GRACE, 10])
def test_unrenewed_lease_expires_despite_frequent_leader_changes(ttl: int) -> None:
    cluster, leader = cluster_with_lease(ttl)
    terms = 0
    while leader.machine.lessor.exists(LEASE):
        assert terms < 5
        cluster.tick(6 * ttl)
        leader = hand_over(cluster, leader)
        terms += 1
    assert terms >= 2
    cluster.check_equal()


def test_short_lease_is_not_checkpointed_and_has_its_full_ttl_after_a_restart() -> None:
    shell = Shell(**ENABLED)
    grant(shell, LEASE, GRACE)
    for _ in range(3):
        shell.ticks(10 * GRACE - 2)
        shell.engine.lease_checkpoints.before_shutdown()
        shell.settle()
        assert not checkpoint_entries(shell)
        shell = shell.after_crash()
        assert remaining(shell) >= GRACE
        assert shell.service.renew(LEASE) is not None


def test_nearly_expired_long_lease_gets_the_grace_period_after_a_restart() -> None:
    shell = Shell(**ENABLED)
    grant(shell, LEASE, 10)
    shell.ticks(98)
    assert remaining(shell.after_crash()) == GRACE + 1


def test_lease_renewed_every_third_of_its_ttl_writes_no_checkpoint() -> None:
    shell = Shell(**ENABLED)
    grant(shell, LEASE, 12)
    shell = shell.after_crash()
    for _ in range(4):
        shell.ticks(40)
        assert shell.service.renew(LEASE) is not None
    assert not checkpoint_entries(shell)


def test_clean_shutdown_checkpoints_leases_whose_checkpoint_is_not_due_yet() -> None:
    shell = Shell(**ENABLED)
    grant(shell, LEASE, 1000)
    shell.ticks(55)
    shell.engine.lease_checkpoints.before_shutdown()
    shell.settle()
    assert remaining(shell.after_crash()) == 995 + 1


@pytest.mark.parametrize("applied", [True, False], ids=["applied", "in flight"])
def test_lease_renewal_is_acknowledged_only_after_its_checkpoint_is_durably_cleared(applied: bool) -> None:
    shell = Shell(**ENABLED)
    grant(shell, LEASE, 20)
    shell.ticks(50)
    shell.engine.lease_checkpoints.before_shutdown()
    if applied:
        shell.settle()
    assert shell.service.renew(LEASE) is None
    ticket = renew(shell)
    shell.turns()
    assert not ticket.done
    shell.settle()
    assert ticket.answer(pb.LeaseKeepAliveResponse).TTL == 20
    assert shell.service.renew(LEASE) is not None
    assert remaining(shell.after_crash()) >= 20


def test_lease_renewed_just_before_a_crash_gets_its_full_ttl_despite_an_older_ttl_checkpoint() -> None:
    shell = Shell(**ENABLED)
    grant(shell, LEASE, 20)
    shell.ticks(105)
    ticket = renew(shell)
    # The renewal clears the checkpoint. Without a tick, the WAL does not yet record that this entry is committed.
    shell.settle()
    assert ticket.done
    restarted = shell.after_crash(started=False)
    assert restarted.machine.lessor.checkpoints
    restarted.driver.start()
    restarted.settle()
    assert remaining(restarted) >= 20


def test_lease_renewal_through_a_follower_clears_the_checkpoint_on_all_members() -> None:
    cluster, leader = cluster_with_lease(10)
    cluster.until(lambda: all(shell.machine.lessor.checkpoints for shell in cluster.members.values()))
    ticket = renew(cluster.followers()[0])
    cluster.see_through(ticket)
    assert ticket.answer(pb.LeaseKeepAliveResponse).TTL == 10
    assert remaining(hand_over(cluster, leader)) >= 10
    cluster.check_equal()


def test_checkpoint_of_a_revoked_lease_does_not_affect_a_new_lease_with_its_id() -> None:
    shell = Shell(**ENABLED)
    grant(shell, LEASE, 20)
    shell.ticks(50)
    revoke = pb.LeaseRevokeRequest(ID=LEASE)
    shell.engine.propose(log_records.CLUSTER + log_records.LEASE_REVOKE, revoke.SerializeToString(), revoke, None)
    shell.propose(pb.LeaseGrantRequest(ID=LEASE, TTL=20))
    shell.engine.lease_checkpoints.before_shutdown()
    shell.settle()
    assert remaining(shell.after_crash()) >= 20


@pytest.mark.parametrize("change", [{"lease_checkpoints": False}, {"cluster_version": "3.7.0"}], ids=str)
def test_no_lease_checkpoint_is_written_when_disabled_or_unsupported_by_a_member(change: dict[str, Any]) -> None:
    shell = Shell(**ENABLED | change)
    grant(shell, LEASE, 10)
    shell.ticks(80)
    shell.engine.lease_checkpoints.before_shutdown()
    shell.settle()
    assert not checkpoint_entries(shell)
