"""The log is bounded in bytes, on disk and in memory, and a restart needs no more memory than running did."""

from __future__ import annotations

import tracemalloc
from pathlib import Path
from random import Random

import pytest

from kvserver import limits
from kvserver.config import Config
from kvserver.node.core import log_records
from kvserver.node.core.log_bounds import LogBounds
from kvserver.node.start.assembly import assemble
from kvserver.node.start.bootstrap import Identity
from kvserver.node.start.data_dir import open_data_dir
from kvserver.proto import rpc_pb2 as pb
from kvserver.raft import Entry, HardState
from kvserver.storage import OsFileSystem
from tests.kvserver.node.cluster import running
from tests.kvserver.node.shell import Shell, put

pytestmark = pytest.mark.slow

KIB = 1024
MIB = 1024 * KIB
QUOTA = 256 * KIB
VALUE_BYTES = 8 * KIB


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOG_BOUND_BYTES_MIN", 64 * KIB)
    monkeypatch.setattr(limits, "RAFT_LOG_SLACK_BYTES", 16 * KIB)


def overwrite(shell: Shell, count: int) -> None:
    """Overwrite one key with values that do not compress, and compact its history."""
    for _ in range(count):
        shell.do(put(b"k", Random(shell.machine.applied_index).randbytes(VALUE_BYTES)))
        shell.do(pb.CompactionRequest(revision=shell.machine.store.revision))


def wal_bytes(shell: Shell) -> int:
    return sum(len(data) for name, data in shell.fs.disk.after([]).files.items() if name.endswith(".wal"))


def test_few_large_entries_trigger_snapshots_so_the_wal_stays_bounded() -> None:
    shell = Shell(quota_bytes=QUOTA)
    for _ in range(10):
        overwrite(shell, 10)
        assert wal_bytes(shell) < 3 * 64 * KIB


@pytest.mark.parametrize("writes", [3, 9], ids=["less than a snapshot per start", "one snapshot per start"])
def test_wal_size_stays_bounded_across_frequent_restarts(writes: int) -> None:
    shell = Shell(quota_bytes=QUOTA)
    for _ in range(60 // writes):
        overwrite(shell, writes)
        # A tick persists the commit index.
        shell.tick()
        shell.settle()
        shell = shell.after_crash()
    assert wal_bytes(shell) < 4 * 64 * KIB


def test_snapshots_are_rare_for_a_large_store_and_trim_the_wal_once_it_shrinks() -> None:
    shell = Shell(quota_bytes=4 * MIB)
    for number in range(256):
        shell.do(put(b"%d" % number, Random(number).randbytes(VALUE_BYTES)))
    # Each entry adds a key of the same size, so a snapshot's index is proportional to its size.
    assert sum(shell.driver.snapshots) < 2 * shell.machine.applied_index
    shell.do(pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    overwrite(shell, 30)
    assert wal_bytes(shell) < 3 * 64 * KIB


def test_single_member_evicts_large_entries_from_its_in_memory_log() -> None:
    shell = Shell(quota_bytes=QUOTA)
    for _ in range(40):
        overwrite(shell, 1)
        assert shell.raft.bytes_after(0) < 32 * KIB


def test_in_memory_raft_log_of_a_cluster_is_bounded_by_the_quota() -> None:
    cluster, leader = running(quota_bytes=QUOTA, snapshot_catchup_entries=5000)
    for _ in range(80):
        cluster.see_through(leader.put(b"k", bytes(VALUE_BYTES)))
        cluster.see_through(leader.propose(pb.CompactionRequest(revision=leader.machine.store.revision)))
    for shell in (leader, *cluster.followers()):
        assert QUOTA // 2 < shell.raft.bytes_after(0) < QUOTA + 48 * KIB


@pytest.mark.parametrize("memory_bytes", [80 * MIB, 214 * MIB, 1024 * MIB])
def test_log_bounds_allow_the_raft_log_at_most_an_eighth_of_the_memory(memory_bytes: int) -> None:
    bounds = LogBounds.of(2048 * MIB, memory_bytes)
    assert bounds.kept_bytes < bounds.catchup_bytes <= (memory_bytes - limits.MEMORY_BASE_BYTES) // 8


def test_restarted_member_removes_compacted_history_before_it_serves() -> None:
    shell = Shell()
    overwrite(shell, 20)
    shell.tick()
    shell.settle()
    restarted = shell.after_crash(started=False)
    assert restarted.machine.store.size_bytes == shell.machine.store.size_bytes < 2 * VALUE_BYTES


def test_restarted_member_keeps_replayed_raft_entries_in_memory_for_lagging_followers() -> None:
    cluster, leader = running()
    for _ in range(10):
        cluster.see_through(leader.put(b"k"))
    cluster.tick(2)
    restarted = leader.after_crash(started=False)
    assert restarted.machine.applied_index == leader.machine.applied_index
    assert restarted.raft.first_index() <= restarted.machine.applied_index - 10


def test_long_wal_is_replayed_without_being_held_in_memory(tmp_path: Path) -> None:
    """Such a log is what releases before this one left behind."""
    config = Config(data_dir=str(tmp_path), quota_backend_bytes=MIB)
    data_dir = open_data_dir(OsFileSystem(), config.data_path, config.wal_path, lambda _: Identity(1, 2))
    data_dir.accept()
    for number in range(1, 201):
        write = log_records.PUT + put(b"k", bytes(200 * KIB)).SerializeToString()
        compact = log_records.COMPACT + pb.CompactionRequest(revision=number + 1).SerializeToString()
        (payload,) = log_records.encode_entries([Entry(1, 2 * number - 1, 0, write), Entry(1, 2 * number, 0, compact)])
        commit = log_records.encode_hard_state(HardState(1, 0, 2 * number))
        data_dir.wal.write([(log_records.ENTRIES, payload), (log_records.HARD_STATE, commit)])
    data_dir.wal.close()
    data_dir.lock.release()
    tracemalloc.start()
    try:
        assembly = assemble(config, OsFileSystem(), Random(0))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assembly.data_dir.wal.close()
    assembly.data_dir.lock.release()
    assert assembly.engine.machine.store.revision == 201
    assert peak_bytes < 10 * MIB  # The log contains 39 MiB.


def test_follower_briefly_over_quota_while_catching_up_raises_no_nospace_alarm() -> None:
    cluster, leader = running(quota_bytes=QUOTA, snapshot_catchup_entries=5000)
    behind = cluster.followers()[0]
    cluster.see_through(leader.put(b"live", bytes(QUOTA // 2)))
    cluster.isolate(behind.member_id)
    for _ in range(25):
        cluster.see_through(leader.put(b"k", bytes(VALUE_BYTES)))
        cluster.see_through(leader.propose(pb.CompactionRequest(revision=leader.machine.store.revision)))
    cluster.heal()
    while behind.machine.applied_index < leader.machine.applied_index:
        leader.ticks()
        cluster.deliver()
        # Do not call `engine.work()`, so that the removal of compacted history stays queued.
        while behind.turn() or behind.finish_write():
            pass
    assert behind.machine.store.size_bytes > QUOTA
    behind.tick()
    cluster.tick(3)
    assert not leader.machine.alarms()
    assert behind.machine.store.size_bytes == leader.machine.store.size_bytes
