"""Clients that fill a member's queues cannot keep another member from starting, joining or renewing its certificate."""

from __future__ import annotations

import asyncio
import cProfile

import pytest

from kvserver import errors, limits
from kvserver.cluster.pki.trust_ledger import TrustLedger
from kvserver.node.core import leader_calls, log_records
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.cluster import running
from tests.kvserver.node.shell import Shell, Ticket


def change_settings(shell: Shell) -> Ticket:
    ticket = Ticket(shell, "settings")
    shell.engine.propose(log_records.SETTINGS, log_records.encode_settings({"issued/1": "members/a 4"}), None, ticket)
    return ticket


def test_restarted_member_starts_serving_while_the_leader_rejects_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, _ = running()
    restarted, other = cluster.followers()
    monkeypatch.setattr("kvserver.node.core.engine.PENDING_PROPOSALS_MAX", 0)
    cluster.crash(restarted.member_id)
    cluster.until(lambda: cluster.members[restarted.member_id].engine.is_serving)
    put = other.put(b"key")
    cluster.see_through(put)
    assert isinstance(put.result, errors.TooManyRequestsError)


@pytest.mark.parametrize("is_on_leader", [True, False])
def test_settings_change_while_the_leader_rejects_writes(monkeypatch: pytest.MonkeyPatch, is_on_leader: bool) -> None:
    cluster, leader = running()
    monkeypatch.setattr("kvserver.node.core.engine.PENDING_PROPOSALS_MAX", 0)
    change = change_settings(leader if is_on_leader else cluster.followers()[0])
    cluster.see_through(change)
    assert "issued/1" in leader.machine.membership.settings


def test_settings_change_through_a_follower_whose_queue_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader = running()
    follower = cluster.followers()[0]
    monkeypatch.setattr(limits, "FORWARDED_MAX", 2)
    puts = [follower.put(b"%d" % number) for number in range(3)]
    assert isinstance(puts[-1].result, errors.TooManyRequestsError)
    cluster.see_through(change_settings(follower))
    assert "issued/1" in leader.machine.membership.settings


@pytest.mark.parametrize("kind", [leader_calls.ADMIT, leader_calls.SIGN, leader_calls.HANDSHAKE_BACKLOG])
def test_members_call_reaches_the_leader_while_clients_calls_are_at_their_limit(
    monkeypatch: pytest.MonkeyPatch, kind: int
) -> None:
    cluster, leader = running()
    follower = cluster.followers()[0]
    monkeypatch.setitem(leader.engine._call_handlers, kind, lambda payload, done: done(b"answered"))
    monkeypatch.setattr(limits, "FORWARDED_MAX", 2)
    rejected: list[object] = []
    for _ in range(3):
        follower.service.lease_time_to_live(pb.LeaseTimeToLiveRequest(ID=1), rejected.append)
    assert len(rejected) == 1
    call = Ticket(follower, kind)
    follower.engine.ask_leader(kind, b"", call)
    cluster.see_through(call)
    assert call.result == b"answered"


@pytest.mark.asyncio
async def test_join_request_catches_up_while_clients_reads_are_at_their_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader = running()
    monkeypatch.setattr(limits, "PENDING_READS_MAX", 2)
    reads = [leader.read() for _ in range(3)]
    assert isinstance(reads[-1].result, errors.TooManyRequestsError)
    catching_up = asyncio.create_task(TrustLedger(leader.engine).catch_up())
    await asyncio.sleep(0)
    assert not catching_up.done()
    cluster.see_through(*reads)
    await catching_up


def test_admitting_a_write_costs_the_same_however_many_wait_for_the_leader() -> None:
    def calls_with(waiting: int) -> int:
        shell = Shell(started=False)
        for number in range(waiting):
            shell.put(b"%d" % number)
        with cProfile.Profile() as profile:
            assert shell.engine.in_flight_bytes() > waiting
        return sum(entry.callcount for entry in profile.getstats())

    assert calls_with(100) == calls_with(1)
