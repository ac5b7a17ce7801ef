"""A member's own snapshots and the log: what is written when, and what a start finds."""

from __future__ import annotations

import errno
from itertools import pairwise
from random import Random
from unittest import mock

import pytest

from kvserver import limits
from kvserver.errors import KvError
from kvserver.node.core import log_records
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.shell import MEMBER, OTHER, Shell, grant, put
from tests.support.simfs import Fault


def test_snapshot_starts_after_the_configured_entry_count_and_is_recorded_in_the_wal_once_saved() -> None:
    shell = Shell(snapshot_count=30)
    while shell.driver.snapshot is None:
        shell.put(b"k")
        shell.turns()
        shell.written()
        shell.turns()
    order = shell.driver.snapshot
    assert order.index == shell.machine.applied_index >= 30
    # While the snapshot is being saved, no second snapshot starts, and no snapshot marker is written to the WAL.
    for _ in range(40):
        shell.put(b"l")
        shell.turns()
        shell.written()
        shell.turns()
    assert shell.driver.snapshot is order
    assert shell.markers() == []
    shell.saved()
    shell.turns()
    assert shell.writing is not None
    assert [kind for kind, _ in shell.writing.records] == [log_records.HARD_STATE, log_records.SNAPSHOT_MARKER]
    shell.written()
    assert shell.markers() == [order.index]
    assert shell.durable_hard_state().commit >= order.index
    assert shell.durable_hard_state().term == shell.raft.term


def test_wal_record_of_a_saved_snapshot_is_batched_with_the_next_write_of_entries() -> None:
    """It must not wait for a pause: until it is durable no log is released and no other snapshot begins."""
    shell = Shell()
    asked = shell.defragment()
    shell.put(b"a")
    shell.turns()
    shell.put(b"b")
    shell.saved()
    shell.turns()
    assert not asked.done
    shell.written()
    shell.turns()
    assert shell.writing is not None
    kinds = [kind for kind, _ in shell.writing.records]
    assert kinds[0] == log_records.ENTRIES
    assert kinds[-2:] == [log_records.HARD_STATE, log_records.SNAPSHOT_MARKER]
    assert shell.writing.first_entry_index
    shell.put(b"c")
    shell.written()
    shell.turns()
    assert asked.result == b""
    shell.settle()


def test_put_waits_until_the_wal_write_that_records_a_snapshot_finishes_and_then_succeeds() -> None:
    shell = Shell()
    shell.defragment()
    shell.turns()
    shell.saved()
    shell.turns()
    ticket = shell.put(b"k")
    shell.turns()
    assert shell.writing is not None
    assert shell.writing.ready is None
    shell.written()
    shell.turns()
    shell.written()
    shell.turns()
    assert isinstance(ticket.result, bytes)


def test_snapshot_interval_grows_with_the_state_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SNAPSHOT_SMALL_BYTES", 100)
    shell = Shell(snapshot_count=10)
    for number in range(200):
        shell.do(put(b"%d" % number, Random(number).randbytes(1000)))
    gaps = [later - earlier for earlier, later in pairwise(shell.driver.snapshots)]
    assert gaps[0] >= 10
    assert gaps == sorted(gaps)
    assert gaps[-1] > 50


def test_snapshot_interval_grows_with_the_store_even_when_its_data_compresses_well(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "SNAPSHOT_SMALL_BYTES", 100)
    shell = Shell(snapshot_count=10)
    for number in range(200):
        shell.do(put(b"%d" % number, bytes(1000)))
    gaps = [later - earlier for earlier, later in pairwise(shell.driver.snapshots)]
    assert gaps == sorted(gaps)
    assert gaps[-1] > 25


def test_failed_snapshot_writes_no_marker_and_is_retried_after_snapshot_count_entries() -> None:
    shell = Shell(snapshot_count=30)
    waiting = shell.defragment()
    shell.turns()
    shell.fs.inject(Fault(1, errno.ENOSPC))
    shell.saved()
    assert isinstance(waiting.result, KvError)
    shell.settle()
    assert shell.markers() == []
    failed_at = shell.machine.applied_index
    while not shell.driver.snapshots:
        shell.do(put(b"k"))
    assert shell.driver.snapshots[0] == failed_at + 30


def test_snapshot_requests_made_while_one_is_running_share_one_later_snapshot() -> None:
    shell = Shell()
    first = shell.defragment()
    shell.turns()
    ticket = shell.put(b"later")
    shell.turns()
    shell.written()
    shell.turns()
    assert ticket.done
    second, third = shell.defragment(), shell.defragment()
    shell.turns()
    shell.saved()
    shell.turns()
    shell.written()
    shell.turns()
    assert first.result == b""
    assert not second.done
    assert not third.done
    shell.settle()
    assert second.result == third.result == b""
    assert len(shell.driver.snapshots) == 2
    assert shell.driver.snapshots[1] > shell.driver.snapshots[0]


def test_member_restarts_from_a_snapshot_and_the_following_log() -> None:
    shell = Shell(snapshot_count=40)
    grant(shell, 5, 60)
    for number in range(100):
        shell.put(b"%d" % (number % 30), b"%d" % number)
        shell.settle()
    shell.put(b"leased", lease=5)
    shell.do(pb.CompactionRequest(revision=50))
    restarted = shell.after_crash()
    assert restarted.machine.store.hash_kv() == shell.machine.store.hash_kv()
    assert restarted.machine.lessor.snapshot() == shell.machine.lessor.snapshot()
    assert restarted.machine.lessor.time_to_live(5, 0.0, keys=True).keys == [b"leased"]
    assert restarted.machine.membership.members() == shell.machine.membership.members()
    assert isinstance(restarted.do(put(b"more")), bytes)


def test_in_memory_raft_log_drops_applied_entries_except_a_tail_for_lagging_followers() -> None:
    shell = Shell(snapshot_catchup_entries=20)
    for number in range(2000):
        shell.put(b"k%d" % number)
    shell.settle()
    kept = shell.raft.last_index() - shell.raft.first_index() + 1
    assert kept <= limits.RAFT_LOG_SLACK_ENTRIES + 1
    # In a cluster of two, the log keeps a tail of applied entries, because the other member may lag.
    shell.machine.conf_state = type(shell.machine.conf_state)((MEMBER,), (OTHER,))
    shell.engine.is_alone = False
    for number in range(2000):
        shell.put(b"k%d" % number)
    shell.settle()
    kept = shell.raft.last_index() - shell.raft.first_index() + 1
    assert 20 <= kept <= 20 + limits.RAFT_LOG_SLACK_ENTRIES + 1


@pytest.mark.parametrize(("is_alone", "tail"), [(True, 0), (False, 20)])
def test_raft_log_is_checked_for_entries_to_drop_only_when_its_slack_is_used_up(
    is_alone: bool, tail: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    slack = 8
    monkeypatch.setattr(limits, "RAFT_LOG_SLACK_ENTRIES", slack)
    shell = Shell(snapshot_catchup_entries=20)
    shell.engine.is_alone = is_alone
    for _ in range(2 * (tail + slack)):
        shell.do(put(b"k"))
    kept = []
    with mock.patch.object(shell.engine, "_drop_entries", wraps=shell.engine._drop_entries) as drop_entries:
        for _ in range(3 * (slack + 1)):
            shell.do(put(b"k"))
            kept.append(shell.raft.last_index() - shell.raft.first_index() + 1)
    assert drop_entries.call_count == 3
    assert (min(kept), max(kept)) == (tail, tail + slack)


def test_raft_entries_kept_in_memory_for_lagging_followers_are_bounded_in_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "RAFT_KEPT_BYTES_MAX", 100_000)
    monkeypatch.setattr(limits, "LOG_BOUND_BYTES_MIN", 1)
    shell = Shell(snapshot_catchup_entries=1000)
    shell.machine.conf_state = type(shell.machine.conf_state)((MEMBER,), (OTHER,))
    shell.engine.is_alone = False
    for size, least, most in ((1, 1000, 1000), (1000, 80, 100)):
        for _ in range(1500):
            shell.put(b"k", bytes(size))
            shell.settle()
        kept = shell.raft.last_index() - shell.raft.first_index() + 1
        assert least <= kept <= most + limits.RAFT_LOG_SLACK_ENTRIES + 1
