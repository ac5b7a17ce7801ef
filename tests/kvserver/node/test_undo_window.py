"""Compaction under pressure spares the history of deletes, and does not assume dense revisions."""

from __future__ import annotations

from array import array

import pytest

from kvserver import limits
from kvserver.mvcc.revision_log import RevisionLog
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.cluster import running
from tests.kvserver.node.quotas import AUTO, QUOTA, SMALL_MEMORY, VALUE, accepts, delete_items, fill, member, put_op
from tests.kvserver.node.shell import Shell, put, txn

pytestmark = pytest.mark.slow


def filled_to(share: float) -> Shell:
    shell = member()
    while shell.machine.store.size_bytes < share * QUOTA:
        assert accepts(shell, put(b"item/%05d" % shell.machine.store.revision, VALUE))
    shell.ticks()
    return shell


def is_readable(shell: Shell, revision: int) -> bool:
    return shell.machine.store.compact_revision <= revision


@pytest.mark.parametrize("share", [0.69, 0.75, 0.89])
@pytest.mark.parametrize("restarts", [False, True])
def test_compaction_near_the_quota_keeps_bulk_deleted_keys_readable_during_small_writes(
    share: float, restarts: bool
) -> None:
    shell = filled_to(share)
    before = shell.machine.store.revision
    assert accepts(shell, delete_items())
    if restarts:
        shell = shell.after_crash()
    for _ in range(30):
        shell.ticks()
        assert accepts(shell, put(b"heartbeat"))
    assert is_readable(shell, before)


def test_compaction_near_the_quota_keeps_individually_deleted_keys_readable_at_old_revisions() -> None:
    shell = filled_to(0.8)
    before = shell.machine.store.revision
    for number in range(1, before):
        assert accepts(shell, pb.DeleteRangeRequest(key=b"item/%05d" % number))
        shell.ticks()
    assert is_readable(shell, before)


def test_deleted_keys_stay_readable_at_old_revisions_in_an_idle_store_over_its_memory_budget() -> None:
    shell = member(**SMALL_MEMORY)
    for start in range(0, 23_000, 1000):
        assert accepts(shell, txn(*(put_op(b"item/%05d" % n, b"") for n in range(start, start + 1000))))
    shell.ticks()
    before = shell.machine.store.revision
    assert accepts(shell, delete_items())
    shell.ticks(10)
    assert shell.engine.space.usage().total > 1
    assert is_readable(shell, before)


def test_history_of_deleted_keys_is_compacted_when_new_writes_bring_the_store_near_its_quota() -> None:
    shell = filled_to(0.75)
    assert accepts(shell, delete_items())
    largest = 0
    for _ in range(50):
        shell.ticks()
        assert accepts(shell, put(b"k", VALUE))
        largest = max(largest, shell.machine.store.size_bytes)
    assert 0.85 * QUOTA < largest < 0.93 * QUOTA


def test_auto_compaction_keeps_the_store_below_its_quota_under_steady_puts_and_deletes() -> None:
    shell = member()
    for number in range(400):
        assert accepts(shell, put(b"item/%05d" % number, VALUE))
        shell.ticks()
        assert accepts(shell, delete_items())
        shell.ticks()
        assert shell.machine.store.size_bytes < (limits.SPACE_PRESSURE_SHARE + 0.05) * QUOTA


def test_new_leader_of_a_full_store_keeps_recently_deleted_keys_readable_at_old_revisions() -> None:
    cluster, leader = running(3, **AUTO)
    cluster.tick(2)
    fill(leader, cluster.settle)
    cluster.tick()
    before = leader.machine.store.revision
    assert accepts(leader, delete_items(), cluster.settle)
    cluster.isolate(leader.member_id)
    successor = cluster.elect([shell.member_id for shell in cluster.followers()])
    cluster.tick(10)
    assert is_readable(successor, before)


def test_revision_log_percentile_counts_existing_revisions_and_skips_gaps_in_the_numbering() -> None:
    bump = 10**13
    log = RevisionLog(2)
    log.load(array("q", [2, 5, 9]), [b"a", b"b", b"c"])
    log.skip_to(bump)
    for _ in range(7):
        log.append(b"d")
    assert [log.revision_after(1, share) for share in (0.1, 0.3, 0.5, 1)] == [2, 9, bump + 1, bump + 6]
    assert log.revision_after(5, 0.25) == bump
    assert log.revision_after(bump + 6, 0.5) == bump + 6
