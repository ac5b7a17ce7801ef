"""The disk as a limit, on a simulated volume: early trimming, rejected growth, and waiting for space."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from unittest import mock

import pytest

from kvserver import errors, limits
from kvserver.node.core import log_records
from kvserver.node.core.quota.budgets import LimitKind
from kvserver.proto import rpc_pb2 as pb
from kvserver.storage import WalOptions
from tests.kvserver.node.cluster import Cluster, running
from tests.kvserver.node.quotas import AUTO, MIB, QUIET_TICKS, alarms, delete_items, member, submit
from tests.kvserver.node.shell import Shell, Ticket, put
from tests.support import member as member_support
from tests.support.simfs import SimFileSystem

pytestmark = pytest.mark.slow

FORMAT_5 = {**AUTO, "cluster_version": "3.7.0+5", "quota_bytes": 1 << 30}
DISK_BYTES = 9 * MIB
VALUE = Random(0).randbytes(100_000)
MEASURED_TICKS = limits.DISK_AMPLE_IDLE_TICKS + limits.DISK_MEASUREMENTS_KEPT + 2


@pytest.fixture(autouse=True)
def realistic_segments() -> Iterator[None]:
    """Use segments that hold several values."""
    with mock.patch.object(member_support, "OPTIONS", WalOptions(segment_bytes=MIB // 2, zero_ahead_bytes=512)):
        yield


def on_small_disk(**changes: object) -> Shell:
    shell = member(**{**FORMAT_5, **changes})
    shell.fs.capacity_bytes = DISK_BYTES
    shell.ticks(MEASURED_TICKS)
    return shell


def cluster_of_three(**changes: object) -> tuple[Cluster, Shell, Shell]:
    """Return a cluster, its leader, and a follower with a small disk."""
    cluster, leader = running(3, **{**FORMAT_5, **changes})
    leader.service.request_bytes_max = MIB
    small = cluster.followers()[0]
    small.fs.capacity_bytes = DISK_BYTES
    cluster.tick(MEASURED_TICKS)
    return cluster, leader, small


def write(shell: Shell, request: pb.PutRequest | pb.LeaseGrantRequest, cluster: Cluster | None = None) -> object:
    """Return the result of a write, after at least one tick."""
    ticket = submit(shell, request)
    while True:
        (cluster.tick if cluster else shell.ticks)()
        if ticket.done:
            return ticket.result


def item(number: int) -> pb.PutRequest:
    return put(b"item/%05d" % number, Random(number).randbytes(len(VALUE)))


def grow_until_rejected(shell: Shell, cluster: Cluster | None = None) -> int:
    results = (write(shell, item(number), cluster) for number in range(200))
    return next(number for number, result in enumerate(results) if isinstance(result, errors.NoSpaceError))


def take_free_space(shell: Shell) -> None:
    """Act as another program that fills the disk."""
    shell.fs.foreign_bytes += shell.fs.free_bytes()


def status(shell: Shell) -> pb.StatusResponse:
    ticket = Ticket(shell)
    shell.service.status(pb.StatusRequest(), ticket)
    return ticket.answer(pb.StatusResponse)


def test_overwrites_totalling_three_times_the_disk_size_succeed_and_survive_a_crash() -> None:
    shell = on_small_disk()
    for _ in range(3 * DISK_BYTES // len(VALUE)):
        assert isinstance(write(shell, put(b"k", VALUE)), bytes)
        assert shell.fs.free_bytes() > MIB
    assert alarms(shell) == []
    assert shell.after_crash().machine.store.hash_kv() == shell.machine.store.hash_kv()


def test_store_growth_stops_at_a_third_of_the_disk_and_resumes_after_a_delete() -> None:
    shell = on_small_disk()
    assert grow_until_rejected(shell) * len(VALUE) == pytest.approx(0.9 * DISK_BYTES / 3, rel=0.05)
    assert status(shell).dbSizeQuota == pytest.approx(DISK_BYTES / 3, rel=0.02)
    assert "that the disk of member n (7) allows" in status(shell).errors[-1]
    assert isinstance(write(shell, pb.LeaseGrantRequest(ID=1, TTL=60)), bytes)
    assert isinstance(write(shell, pb.PutRequest(key=b"lock", lease=1)), bytes)
    shell.do(delete_items())
    shell.ticks(QUIET_TICKS)
    assert alarms(shell) == []
    assert grow_until_rejected(shell) > 20


def test_restarted_member_on_a_small_disk_rejects_excess_writes_before_its_first_timer_tick() -> None:
    stopped = on_small_disk()
    fs = SimFileSystem(stopped.fs.disk.after([]))
    fs.capacity_bytes = DISK_BYTES
    shell = Shell(fs, member_id=stopped.member_id, **stopped.changes)
    shell.service.request_bytes_max = MIB
    shell.settle()
    for number in range(30):
        ticket = submit(shell, item(number))
        shell.settle()
    assert isinstance(ticket.result, errors.NoSpaceError)


def test_writes_blocked_by_a_full_wal_succeed_once_a_slow_snapshot_is_recorded_ahead_of_them() -> None:
    shell = on_small_disk()
    for number in range(20):
        write(shell, item(number))
    tickets = []
    # The loop never finishes the background snapshot, so no disk space is freed.
    while not shell.engine.is_log_blocked:
        assert len(tickets) < 200
        tickets.append(shell.put(b"item/00000", Random(len(tickets)).randbytes(len(VALUE))))
        shell.tick()
        while shell.turn() or shell.written() or shell.work():
            pass
    assert shell.driver.snapshot is not None
    markers = len(shell.markers())
    entries = len(shell.durable_entries())
    assert shell.saved()
    shell.tick()
    shell.turns()
    shell.written()
    assert len(shell.markers()) == markers + 1
    assert len(shell.durable_entries()) == entries
    shell.ticks(10)
    assert all(isinstance(ticket.result, bytes) for ticket in tickets)
    assert shell.after_crash().machine.store.hash_kv() == shell.machine.store.hash_kv()


def test_writes_resume_once_a_foreign_file_that_filled_the_disk_is_gone() -> None:
    shell = on_small_disk()
    for number in range(24):
        write(shell, item(number))
    while shell.fs.free_bytes() > 5 * MIB:
        write(shell, item(0))
    # Another program takes half of the free space. Neither half is large enough for the next snapshot.
    shell.fs.foreign_bytes = 5 * MIB // 2
    while not shell.engine.is_disk_full:
        assert shell.now < 100
        # `shell.put` bypasses the admission check, as do entries that are replicated from another leader.
        shell.put(b"item/00000", VALUE)
        shell.propose(pb.CompactionRequest(revision=shell.machine.store.revision))
        shell.ticks()
    shell.fs.foreign_bytes = 0
    shell.ticks(limits.DISK_SNAPSHOT_BACKOFF_TICKS + QUIET_TICKS)
    for _ in range(40):
        assert isinstance(write(shell, item(0)), bytes)


def test_member_whose_disk_another_program_filled_rejects_puts_but_still_allows_locks() -> None:
    shell = on_small_disk()
    write(shell, item(0))
    take_free_space(shell)
    shell.ticks(MEASURED_TICKS)
    assert isinstance(write(shell, put(b"new", 3 * VALUE)), errors.NoSpaceError)
    assert status(shell).errors[-1] == "the disk of member n (7) is full"
    # Overwrites are rejected too, because they would fill the remaining space with log entries.
    assert isinstance(write(shell, item(0)), errors.NoSpaceError)
    assert isinstance(write(shell, pb.LeaseGrantRequest(ID=1, TTL=60)), bytes)
    assert isinstance(write(shell, pb.PutRequest(key=b"lock", lease=1)), bytes)
    shell.fs.foreign_bytes = 0
    shell.ticks(QUIET_TICKS + 2)
    assert alarms(shell) == []
    assert isinstance(write(shell, put(b"new", 3 * VALUE)), bytes)


@pytest.mark.parametrize("policy", ["auto", "etcd"])
def test_wal_write_waits_on_a_full_disk_and_resumes_when_space_is_freed(
    policy: str, caplog: pytest.LogCaptureFixture
) -> None:
    shell = on_small_disk(space_policy=policy)
    assert isinstance(write(shell, put(b"acknowledged")), bytes)
    take_free_space(shell)
    blocked = shell.put(b"large", Random(1).randbytes(MIB))
    shell.ticks(2 * shell.engine.settings.election_ticks)
    assert not blocked.done
    # The driver must be idle, so that a shutdown does not wait for free disk space.
    assert shell.driver.is_idle
    assert shell.service.healthy(False, frozenset()) == (False, "DISK FULL")
    assert caplog.text.count("writes nothing until there is room") == 1
    assert shell.value(b"acknowledged") == b"v"
    assert shell.value(b"large") is None
    if policy == "auto":
        assert isinstance(submit(shell, put(b"small")).result, errors.NoSpaceError)
    shell.fs.foreign_bytes = 0
    shell.ticks(QUIET_TICKS + MEASURED_TICKS)
    assert isinstance(blocked.result, bytes)
    assert shell.service.healthy(False, frozenset()) == (True, "")
    assert alarms(shell) == []
    assert shell.after_crash().machine.store.hash_kv() == shell.machine.store.hash_kv()


def test_etcd_space_policy_neither_compacts_nor_rejects_writes_on_a_small_disk() -> None:
    shell = on_small_disk(space_policy="etcd", compacts_under_pressure=False)
    for _ in range(35):
        assert isinstance(write(shell, put(b"k", VALUE)), bytes)
    assert shell.machine.store.size_bytes > DISK_BYTES / 3
    assert status(shell).dbSizeQuota == FORMAT_5["quota_bytes"]
    assert shell.machine.space.disks == {}


def test_member_with_ample_disk_space_does_not_propose_a_lower_cluster_storage_limit() -> None:
    shell = member(**FORMAT_5)
    shell.ticks(MEASURED_TICKS)
    assert not any(log_records.unwrap(entry.data)[:1] == log_records.DISK_LIMIT for entry in shell.durable_entries())


@pytest.mark.parametrize(("version", "kind"), [("3.7.0+4", LimitKind.QUOTA), ("3.7.0+5", LimitKind.DISK)])
def test_small_follower_disk_limits_the_cluster_and_the_alarm_names_the_follower(version: str, kind: LimitKind) -> None:
    cluster, leader, small = cluster_of_three(cluster_version=version)
    assert grow_until_rejected(leader, cluster) * len(VALUE) == pytest.approx(0.9 * DISK_BYTES / 3, rel=0.05)
    assert [alarm.memberID for alarm in leader.machine.alarms()] == [small.member_id]
    assert leader.engine.space.limit()[:2] == (small.member_id, kind)
    assert bool(leader.machine.space.disks) == (kind is LimitKind.DISK)
    cluster.check_equal()


def test_disk_limits_survive_a_snapshot() -> None:
    shell = on_small_disk()
    shell.defragment()
    shell.settle()
    restarted = shell.after_crash(started=False)
    assert restarted.machine.restored_index == shell.machine.applied_index
    assert restarted.machine.space.disks == shell.machine.space.disks != {}


@pytest.mark.parametrize("victim", ["leader", "follower"])
def test_quorum_keeps_serving_when_one_members_disk_is_full(victim: str) -> None:
    cluster, leader = running(3, **FORMAT_5)
    full = leader if victim == "leader" else cluster.followers()[0]
    client = cluster.followers()[1]
    client.service.request_bytes_max = MIB
    full.fs.capacity_bytes = 0
    cluster.tick(MEASURED_TICKS)
    for number in range(15):
        while not isinstance(result := write(client, item(number), cluster), bytes):
            assert victim == "leader", result
            assert not isinstance(result, errors.NoSpaceError)
    assert full.engine.is_log_blocked
    cluster.until(lambda: not full.engine.is_leader)
    full.fs.capacity_bytes = None
    cluster.until(lambda: full.machine.store.revision == client.machine.store.revision)
    cluster.tick(MEASURED_TICKS)
    cluster.check_equal()
    assert client.machine.space.disks == {}


def overwrite_twice_the_disk(client: Shell, cluster: Cluster) -> None:
    for number in range(2 * DISK_BYTES // len(VALUE)):
        ticket = client.propose(item(number % 10))
        client.propose(pb.CompactionRequest(revision=client.machine.store.revision))
        # Do not tick, so that a leader with a stalled disk does not step down.
        cluster.settle()
        assert isinstance(ticket.result, bytes)


@pytest.mark.parametrize("victim", ["leader", "follower"])
def test_a_member_catches_up_on_a_backlog_that_is_larger_than_its_disk(victim: str) -> None:
    cluster, leader = running(3, **FORMAT_5)
    follower, client = cluster.followers()
    small = leader if victim == "leader" else follower
    small.fs.capacity_bytes = DISK_BYTES
    cluster.tick(MEASURED_TICKS)
    # Simulate a stalled disk on the member that has little space.
    with mock.patch.object(small, "finish_write", return_value=False):
        overwrite_twice_the_disk(client, cluster)
    assert small.raft.bytes_after(small.raft.log.stable) > DISK_BYTES
    cluster.until(lambda: small.machine.store.revision == client.machine.store.revision)
    cluster.tick(MEASURED_TICKS)
    cluster.check_equal()
    assert small.after_crash().raft.log.last >= small.machine.applied_index


def test_snapshot_is_still_saved_and_writes_continue_when_the_wal_has_nearly_filled_the_disk() -> None:
    shell = on_small_disk()
    for number in range(24):
        write(shell, item(number))
    # Simulate the moment just after a snapshot, when the WAL keeps no disk space free.
    with mock.patch.object(shell.driver._wal, "bytes_to_keep_free", return_value=0):
        while shell.fs.free_bytes() > shell.machine.store.size_bytes + MIB:
            shell.do(item(0))
            shell.do(pb.CompactionRequest(revision=shell.machine.store.revision))
    markers = len(shell.markers())
    shell.ticks(2)
    assert len(shell.markers()) > markers
    for _ in range(40):
        assert isinstance(write(shell, item(0)), bytes)
