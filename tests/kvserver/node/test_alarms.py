"""The NOSPACE and CORRUPT alarms, and the requests that they reject."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.mvcc.txn import Txn
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.shell import MEMBER, PUT_OPERATION, Shell, put, txn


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
    # While the alarm is active, the leader does not propose to revoke the expired lease.
    assert shell.raft.last_index() == last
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
