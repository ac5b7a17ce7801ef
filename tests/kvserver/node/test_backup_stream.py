"""A member's state as a database file: of one moment, in pieces, with everything that belongs to it."""

from __future__ import annotations

import hashlib
import io
from itertools import product

import pytest

from kvserver.bbolt.buckets import DatabaseMetadata
from kvserver.bbolt.contents import Contents
from kvserver.limits import LEASE_TTL_MAX_SECONDS
from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.node.core.backup_stream import DatabaseStream
from kvserver.node.core.state_machine import StateMachine
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.entries import entry_of
from tests.kvserver.node.shell import new_machine

PIECE_BYTES = 4096


def populated_machine() -> StateMachine:
    """Return a machine with keys, leases and an alarm."""
    machine = new_machine()
    index = 0

    def apply(kind: bytes, request: object) -> None:
        nonlocal index
        index += 1
        assert isinstance(machine.apply(entry_of(index, kind, request), None), bytes)
        machine.applied_index, machine.applied_term = index, 1

    for lease in (9, 7, 5000, 8):
        apply(b"\x05", pb.LeaseGrantRequest(ID=lease, TTL=60 + lease))
    machine.lessor.checkpoint(5000, 70)
    for number in range(300):
        apply(b"\x01", pb.PutRequest(key=b"%d" % (number % 90), value=b"v" * number, lease=(0, 7, 8)[number % 3]))
    apply(b"\x04", pb.CompactionRequest(revision=200))
    apply(b"\x07", pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=3, alarm=pb.NOSPACE))
    return machine


def test_backup_stream_yields_a_database_file_without_later_writes() -> None:
    machine = populated_machine()
    hashed, leases, index = machine.store.hash_kv(), machine.lessor.snapshot(), machine.applied_index
    stream = DatabaseStream(machine, PIECE_BYTES)
    machine.lessor.checkpoint(5000, 0)
    machine.apply(entry_of(index + 1, b"\x06", pb.LeaseRevokeRequest(ID=7)), None)
    machine.apply(entry_of(index + 2, b"\x03", pb.TxnRequest()), None)
    pieces = []
    left = []
    while not stream.done:
        pieces.append(run(stream.piece()))
        left.append(stream.left_bytes)
        machine.store.put(b"meanwhile", b"x" * len(pieces))
    assert left == [sum(map(len, pieces[place:-1])) for place in range(1, len(pieces))] + [0]
    assert len(pieces) > 2
    data = b"".join(pieces)
    assert pieces[-1] == hashlib.sha256(data[:-32]).digest()
    contents = Contents(io.BytesIO(data), "test.db")
    assert Store.restore(contents.store_chunks()).hash_kv() == hashed
    assert contents.metadata.leases == leases
    assert contents.metadata.index == index
    assert [alarm.memberID for alarm in contents.metadata.alarms] == [3]


def metadata_of_backup(machine: StateMachine) -> DatabaseMetadata:
    stream = DatabaseStream(machine, PIECE_BYTES)
    file = io.BytesIO()
    while not stream.done:
        file.write(run(stream.piece()))
    return Contents(file, "test.db").metadata


def test_backup_keeps_leases_with_any_id_and_ttl_across_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.lease.lessor.LEASE_LIST_SLICE", 2)
    machine = new_machine()
    for lease_id, ttl in ((-1, LEASE_TTL_MAX_SECONDS), (2**63 - 1, 0), (1, -1), (-(2**63), -(2**63)), (-7, 1)):
        machine.lessor.grant(lease_id, ttl)
    machine.lessor.checkpoint(-1, LEASE_TTL_MAX_SECONDS - 1)
    assert sorted(metadata_of_backup(machine).leases) == machine.lessor.snapshot()


def test_backup_keeps_every_alarm_except_the_empty_one() -> None:
    machine = new_machine()
    alarms = list(product((0, 2**64 - 1), (-(2**31), pb.NONE, pb.NOSPACE, 2**31 - 1)))
    for index, (member_id, kind) in enumerate(alarms, 1):
        request = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=member_id, alarm=kind)
        machine.apply(entry_of(index, b"\x07", request), None)
    kept = {(alarm.memberID, alarm.alarm) for alarm in metadata_of_backup(machine).alarms}
    assert kept == set(alarms) - {(0, pb.NONE)}
