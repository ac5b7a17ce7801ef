"""Compaction on a member: on request, and automatically by retention."""

from __future__ import annotations

import pytest

from kvserver.node.core.background_tasks import AutoCompactor
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.cluster import running
from tests.kvserver.node.shell import Shell, Ticket, put

pytestmark = pytest.mark.slow


def test_compaction_request_waits_for_the_removal_only_when_physical() -> None:
    shell = Shell()
    for number in range(20_000):
        shell.put(b"k", b"%d" % number)
    shell.settle()
    at_once = shell.propose(pb.CompactionRequest(revision=5000))
    physical = shell.propose(pb.CompactionRequest(revision=15_000, physical=True))
    shell.turns()
    shell.written()
    shell.turns()
    assert isinstance(at_once.result, bytes)
    assert not physical.done
    assert shell.engine.has_work
    slices = 0
    while not physical.done:
        assert shell.engine.work() or physical.done
        slices += 1
    assert slices > 1
    assert isinstance(physical.result, bytes)
    assert shell.machine.store.removed_revision == 15_000


def test_history_is_compacted_automatically_by_the_leader() -> None:
    shell = Shell(auto_compaction_revisions=10)
    for number in range(50):
        shell.do(put(b"k", b"%d" % number))
    shell.now = 1000.0
    shell.ticks()
    shell.now = 1301.0
    shell.ticks()
    assert shell.machine.store.compact_revision == shell.machine.store.revision - 10


def test_periodic_compaction_keeps_at_least_the_retention_period_and_only_slightly_more() -> None:
    compactor = AutoCompactor(period_seconds=100.0)
    revision_at = {}
    compacted = []
    for second in range(1000):
        revision_at[second] = second * 7 + 2
        target = compactor.due(float(second), revision_at[second])
        if target:
            compacted.append((second, target))
    assert compacted
    for second, target in compacted:
        assert revision_at[max(0, second - 111)] <= target <= revision_at[second - 100]


def test_periodic_compaction_is_not_due_before_one_period() -> None:
    compactor = AutoCompactor(period_seconds=60.0)
    assert [compactor.due(float(second), 50 + second) for second in range(60)] == [0] * 60


def test_periodic_compaction_resumes_from_restored_samples_once_the_member_leads() -> None:
    compactor = AutoCompactor(period_seconds=100.0)
    compactor.restore(0.0, [(300.0, 5), (120.0, 6), (70.0, 7), (0.0, 8)])
    assert compactor.due(0.0, 8, leads=False) == 0
    targets = [(second, compactor.due(float(second), 8)) for second in range(1, 100)]
    assert [(second, target) for second, target in targets if target] == [(1, 6), (30, 7)]


def test_revision_compaction_runs_every_five_minutes_and_keeps_the_last_n_revisions() -> None:
    compactor = AutoCompactor(revisions=1000)
    answers = [(second, compactor.due(float(second), 2000 + second)) for second in range(0, 901, 100)]
    assert [(second, target) for second, target in answers if target] == [(300, 1300), (600, 1600), (900, 1900)]


def test_auto_compactor_does_not_compact_an_idle_store_again() -> None:
    compactor = AutoCompactor(revisions=10)
    assert [compactor.due(second * 300.0, 500) for second in range(2)] == [0, 490]
    assert [compactor.due(second * 300.0, 500, compacted=490) for second in range(2, 5)] == [0, 0, 0]


def test_disabled_auto_compactor_never_requests_a_compaction() -> None:
    compactor = AutoCompactor()
    assert not compactor.enabled
    assert [compactor.due(float(second * 1000), second) for second in range(9)] == [0] * 9


def test_history_is_compacted_despite_frequent_leader_changes() -> None:
    cluster, leader = running(auto_compaction_period_seconds=10.0)
    for _ in range(5):
        cluster.see_through(leader.put(b"k"))
        cluster.tick(30)  # 30 ticks are three seconds.
        moved = Ticket(leader)
        leader.engine.transfer_leadership(cluster.followers()[0].member_id, moved)
        cluster.see_through(moved)
        leader = cluster.elect()
    assert leader.machine.store.compact_revision > 1
    cluster.check_equal()
