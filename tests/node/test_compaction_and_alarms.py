"""What members do by themselves: automatic compaction, and the alarms that refuse what they must."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.mvcc.txn import Txn
from kvserver.node.core.retention_compaction import AutoCompactor
from kvserver.proto import rpc_pb2 as pb
from tests.node.cluster import running
from tests.node.shell import MEMBER, PUT_OPERATION, Shell, Ticket, put, txn


def test_only_physical_compaction_waits_for_the_removal() -> None:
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


def disarm(shell: Shell, alarm: pb.AlarmType.ValueType) -> None:
    request = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=MEMBER, alarm=alarm)
    answer = pb.AlarmResponse.FromString(shell.do(request))
    assert [(item.memberID, item.alarm) for item in answer.alarms] == [(MEMBER, alarm)]


DELETE_OPERATION = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"t"))


def test_nospace_alarm_rejects_growth_until_it_is_disarmed() -> None:
    shell = Shell(quota_bytes=2000)
    shell.do(pb.LeaseGrantRequest(ID=1, TTL=60))
    shell.do(put(b"big", bytes(3000)))
    assert shell.machine.alarms() == []
    shell.ticks()
    assert [(alarm.memberID, alarm.alarm) for alarm in shell.machine.alarms()] == [(MEMBER, pb.NOSPACE)]
    nested = pb.RequestOp(request_txn=txn(DELETE_OPERATION, failure=(PUT_OPERATION,)))
    for request in (
        put(b"k"),
        txn(PUT_OPERATION),
        txn(DELETE_OPERATION, failure=(PUT_OPERATION,)),
        txn(nested),
        pb.LeaseGrantRequest(ID=2, TTL=60),
    ):
        assert type(shell.do(request)) is errors.NoSpaceError, request
    assert shell.read().result is None
    for request in (
        txn(DELETE_OPERATION),
        pb.DeleteRangeRequest(key=b"big"),
        pb.LeaseRevokeRequest(ID=1),
        pb.CompactionRequest(revision=3, physical=True),
    ):
        assert isinstance(shell.do(request), bytes), request
    assert type(shell.do(put(b"k"))) is errors.NoSpaceError
    disarm(shell, pb.NOSPACE)
    assert isinstance(shell.do(put(b"k")), bytes)
    shell.ticks(3)
    assert shell.machine.alarms() == []


def test_nospace_alarm_is_raised_again_when_disarmed_above_the_quota() -> None:
    shell = Shell(quota_bytes=2000)
    shell.do(put(b"big", bytes(3000)))
    shell.ticks()
    disarm(shell, pb.NOSPACE)
    shell.ticks()
    assert [alarm.alarm for alarm in shell.machine.alarms()] == [pb.NOSPACE]


def test_failed_alarm_proposal_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    shell = Shell(quota_bytes=2000)
    shell.do(put(b"big", bytes(3000)))
    monkeypatch.setattr("kvserver.node.core.engine.PENDING_PROPOSALS_MAX", 0)
    shell.ticks()
    assert shell.machine.alarms() == []
    monkeypatch.undo()
    shell.ticks()
    assert [alarm.alarm for alarm in shell.machine.alarms()] == [pb.NOSPACE]


def test_corrupt_alarm_rejects_everything_but_alarm_requests() -> None:
    shell = Shell()
    shell.do(put(b"k"))
    shell.do(pb.LeaseGrantRequest(ID=1, TTL=2))
    activate = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=MEMBER, alarm=pb.CORRUPT)
    assert [alarm.alarm for alarm in pb.AlarmResponse.FromString(shell.do(activate)).alarms] == [pb.CORRUPT]
    for request in (
        put(b"k"),
        pb.DeleteRangeRequest(key=b"k"),
        txn(DELETE_OPERATION),
        pb.CompactionRequest(revision=2),
        pb.LeaseGrantRequest(ID=2, TTL=60),
        pb.LeaseRevokeRequest(ID=1),
    ):
        assert type(shell.do(request)) is errors.CorruptError, request
    for read in (shell.machine.range, shell.machine.range_slices):
        with pytest.raises(errors.CorruptError):
            read(pb.RangeRequest(key=b"k"))
    for read_txn in (shell.machine.read_txn, shell.machine.read_txn_slices):
        with pytest.raises(errors.CorruptError):
            read_txn(Txn(pb.TxnRequest()))
    assert not shell.engine.reads_are_local
    last = shell.raft.last_index()
    shell.ticks(30)
    assert shell.raft.last_index() == last  # the expired lease waits
    disarm(shell, pb.CORRUPT)
    assert shell.engine.reads_are_local
    assert shell.value(b"k") == b"v"


def test_alarms_survive_a_restart_and_can_be_disarmed_after_it() -> None:
    shell = Shell()
    activate = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=MEMBER, alarm=pb.CORRUPT)
    shell.do(activate)
    shell.defragment()
    shell.settle()
    restarted = shell.after_crash()
    assert [alarm.alarm for alarm in restarted.machine.alarms()] == [pb.CORRUPT]
    assert restarted.engine.is_serving
    assert not restarted.engine.reads_are_local
    disarm(restarted, pb.CORRUPT)
    assert isinstance(restarted.do(put(b"k")), bytes)


def test_periodic_mode_keeps_one_period_and_at_most_one_more_sample() -> None:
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


def test_periodic_mode_is_not_due_before_one_period() -> None:
    compactor = AutoCompactor(period_seconds=60.0)
    assert [compactor.due(float(second), 50 + second) for second in range(60)] == [0] * 60


def test_periodic_mode_resumes_from_restored_samples_once_the_member_leads() -> None:
    compactor = AutoCompactor(period_seconds=100.0)
    compactor.restore(0.0, [(300.0, 5), (120.0, 6), (70.0, 7), (0.0, 8)])
    assert compactor.due(0.0, 8, leads=False) == 0
    targets = [(second, compactor.due(float(second), 8)) for second in range(1, 100)]
    assert [(second, target) for second, target in targets if target] == [(1, 6), (30, 7)]


def test_revision_mode_runs_every_five_minutes_and_keeps_the_last_n() -> None:
    compactor = AutoCompactor(revisions=1000)
    answers = [(second, compactor.due(float(second), 2000 + second)) for second in range(0, 901, 100)]
    assert [(second, target) for second, target in answers if target] == [(300, 1300), (600, 1600), (900, 1900)]


def test_an_idle_store_is_not_compacted_again() -> None:
    compactor = AutoCompactor(revisions=10)
    assert [compactor.due(second * 300.0, 500) for second in range(2)] == [0, 490]
    assert [compactor.due(second * 300.0, 500, compacted=490) for second in range(2, 5)] == [0, 0, 0]


def test_disabled_compactor_is_never_due() -> None:
    compactor = AutoCompactor()
    assert not compactor.enabled
    assert [compactor.due(float(second * 1000), second) for second in range(9)] == [0] * 9


def test_history_is_compacted_despite_frequent_leader_changes() -> None:
    cluster, leader = running(auto_compaction_period_seconds=10.0)
    for _ in range(5):
        cluster.see_through(leader.put(b"k"))
        cluster.tick(30)  # three seconds
        moved = Ticket(leader)
        leader.engine.transfer_leadership(cluster.followers()[0].member_id, moved)
        cluster.see_through(moved)
        leader = cluster.elect()
    assert leader.machine.store.compact_revision > 1
    cluster.check_equal()
