"""The leader delays lease expiry while a member reports a backlog of TLS handshakes, but only soon after a failure."""

from __future__ import annotations

import logging

import pytest

from kvserver import limits
from kvserver.errors import NotLeaderError
from kvserver.node.core import leader_calls
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.cluster import Cluster, running
from tests.kvserver.node.shell import OTHER, Shell, Ticket, depose, failed, grant

pytestmark = pytest.mark.slow

LEASE = 5
TTL = 2

BEGINS = "clients are waiting for TLS handshakes: delaying lease expiry until they have reconnected"


@pytest.fixture(autouse=True)
def _all_messages(caplog):
    caplog.set_level(logging.INFO, "kvserver.node.core.expiry_pause")


def lines(caplog) -> list[tuple[str, str]]:
    return [(record.levelname, record.message) for record in caplog.records if record.name.endswith("expiry_pause")]


def run(members: Shell | Cluster, seconds: float, backlog_at: Shell | None = None, unreachable: int = 0) -> None:
    """Let time pass. A member with a backlog notices it at every tick, as does one that cannot reach a peer."""
    for _ in range(round(10 * seconds)):
        if backlog_at is not None:
            backlog_at.engine.backlog_reporter.report()
        if isinstance(members, Cluster):
            members.tick()
            continue
        if unreachable:
            members.engine.unreachable(unreachable)
        members.settle()
        members.ticks()


def is_delayed(shell: Shell, unreachable: int = 0) -> bool:
    """Return whether a new lease outlives its TTL during a backlog."""
    lease = shell.machine.leases_granted + 100
    grant(shell, lease, TTL)
    run(shell, TTL + 0.2, shell, unreachable)
    return shell.machine.lessor.exists(lease)


def long_running() -> Shell:
    shell = Shell()
    run(shell, limits.EXPIRY_PAUSE_SECONDS_MAX)
    return shell


def test_lease_can_be_renewed_after_its_ttl_during_a_backlog():
    shell = Shell()
    grant(shell, LEASE, TTL)
    run(shell, 5 * TTL, shell)
    ticket = shell.renew(LEASE)
    shell.settle()
    assert ticket.result == TTL


def test_lease_expires_three_seconds_after_the_last_report(caplog):
    shell = Shell()
    pause = shell.engine.background_tasks.expiry_pause
    grant(shell, LEASE, TTL)
    run(shell, 0.1, shell)
    run(shell, 2.8)
    assert shell.machine.lessor.exists(LEASE)
    assert pause.total_seconds == pytest.approx(2.9)
    run(shell, 0.2)
    assert not shell.machine.lessor.exists(LEASE)
    run(shell, 5)
    total = pause.total_seconds
    assert total == pytest.approx(3, abs=0.11)
    assert lines(caplog) == [("WARNING", BEGINS), ("INFO", f"lease expiry resumes after a delay of {total:.1f} s")]
    run(shell, 1, shell)
    assert pause.total_seconds == pytest.approx(total + 1)
    run(shell, 5)
    assert pause.total_seconds > total + 3


def test_endless_backlog_delays_expiry_for_a_minute_after_the_start(caplog):
    shell = Shell()
    grant(shell, LEASE, TTL)
    run(shell, 59.8, shell)
    assert shell.machine.lessor.exists(LEASE)
    run(shell, 0.3, shell)
    assert not shell.machine.lessor.exists(LEASE)
    assert not is_delayed(shell)
    begins, (level, message) = lines(caplog)
    assert (begins, level) == (("WARNING", BEGINS), "WARNING")
    assert "reached its limit" in message
    assert "docs/sizing.md" in message


def test_backlog_without_a_recent_failure_delays_nothing(caplog):
    shell = long_running()
    assert not is_delayed(shell)
    assert lines(caplog) == []
    assert shell.engine.background_tasks.expiry_pause.total_seconds == 0


def test_failure_without_a_backlog_delays_nothing():
    shell = long_running()
    grant(shell, LEASE, TTL)
    run(shell, TTL + 0.2, unreachable=OTHER)
    assert not shell.machine.lessor.exists(LEASE)


def test_member_that_stays_down_allows_a_delay_only_for_a_minute():
    shell = long_running()
    run(shell, 55, unreachable=OTHER)
    assert is_delayed(shell, OTHER)
    run(shell, 5, shell, OTHER)
    assert not is_delayed(shell, OTHER)


@pytest.mark.parametrize(("healthy_seconds", "counts_again"), [(59, False), (61, True)])
def test_member_counts_again_only_after_a_minute_without_a_failure(healthy_seconds, counts_again):
    shell = long_running()
    shell.engine.unreachable(OTHER)
    run(shell, healthy_seconds)
    shell.engine.unreachable(OTHER)
    assert is_delayed(shell) == counts_again


def test_another_members_failure_allows_another_delay():
    shell = long_running()
    run(shell, 61, unreachable=OTHER)
    shell.engine.unreachable(OTHER + 1)
    assert is_delayed(shell)


def test_failure_during_a_delay_does_not_extend_it():
    shell = Shell()
    run(shell, 59, shell)
    shell.engine.unreachable(OTHER)
    assert not is_delayed(shell)


def test_delay_does_not_revive_a_lease_whose_revocation_is_proposed():
    cluster, leader = running()
    cluster.see_through(leader.propose(pb.LeaseGrantRequest(ID=LEASE, TTL=TTL)))
    proposed = leader.raft.last_index()
    while leader.raft.last_index() == proposed:
        cluster.settle()
        leader.ticks(settled=False)
    leader.engine.answer(leader.member_id, leader_calls.HANDSHAKE_BACKLOG, b"", lambda _: None)
    assert leader.engine.background_tasks.expiry_pause.is_active
    assert leader.machine.lessor.exists(LEASE)
    assert leader.service._leases.renew_here(LEASE) == 0


def test_deposed_leader_ends_its_delay_and_rejects_reports(caplog):
    shell = Shell()
    run(shell, 1, shell)
    depose(shell)
    shell.ticks()
    ticket = Ticket(shell)
    shell.engine.answer(OTHER, leader_calls.HANDSHAKE_BACKLOG, b"", ticket)
    assert failed(ticket, NotLeaderError)
    assert lines(caplog) == [
        ("WARNING", BEGINS),
        ("INFO", "stopped delaying lease expiry after 1.1 s, because this member no longer leads"),
    ]


def test_followers_backlog_delays_expiry_after_an_election():
    cluster, old = running()
    cluster.tick(round(10 * limits.EXPIRY_PAUSE_SECONDS_MAX))
    new, follower = cluster.followers()
    old.engine.transfer_leadership(new.member_id, lambda _: None)
    cluster.until(lambda: new.engine.is_leader)
    cluster.see_through(new.propose(pb.LeaseGrantRequest(ID=LEASE, TTL=TTL)))
    run(cluster, 3 * TTL, follower)
    assert new.machine.lessor.exists(LEASE)
    run(cluster, limits.EXPIRY_PAUSE_SECONDS + 0.1)
    assert not follower.machine.lessor.exists(LEASE)


def test_member_reports_twice_per_second_and_has_one_report_in_flight():
    cluster, leader = running()
    follower = cluster.followers()[0]
    reports = []
    leader.engine._call_handlers[leader_calls.HANDSHAKE_BACKLOG] = lambda _, done: reports.append(done)
    run(cluster, 1, follower)
    assert len(reports) == 1
    reports[0](b"")
    cluster.settle()
    run(cluster, 0.4, follower)
    assert len(reports) == 1
    run(cluster, 0.3, follower)
    assert len(reports) == 2
