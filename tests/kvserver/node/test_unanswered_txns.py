"""A txn has the same effect on the member that responds, on one that prunes it, and on one that replays its log.

Numbers in the scenarios' names refer to reports in etcd's issue tracker.
"""

from __future__ import annotations

from typing import Any, NamedTuple
from unittest import mock

import pytest

from kvserver import errors, limits
from kvserver.auth.changes import CHANGES
from kvserver.auth.store import READWRITE
from kvserver.mvcc.txn import Txn, check_txn
from kvserver.node.core import log_records
from kvserver.node.core.state_machine import StateMachine
from kvserver.node.start.replay import replay
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission
from kvserver.raft import Entry, EntryType
from tests.kvserver.node.entries import apply, entry_of
from tests.kvserver.node.shell import new_machine

Fields = dict[str, Any]

LEASE = 7
MISSING_LEASE = 8
QUEUE = {"key": b"q/", "range_end": b"q0"}
"""A range that is too large for one step."""
QUEUE_EXISTS = {**QUEUE, "result": pb.Compare.GREATER}

NO_SPACE = (
    log_records.ALARM
    + pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=1, alarm=pb.NOSPACE).SerializeToString()
)
ENABLE_AUTH = log_records.AUTH_CHANGE + bytes([CHANGES["AuthEnable"].number])
AS_ANN = log_records.encode_name("ann", 1000) + log_records.TXN


def put(key: bytes = b"new", **fields: Any) -> Fields:
    return {"request_put": {"key": key, **fields}}


def get(key: bytes = b"a", **fields: Any) -> Fields:
    return {"request_range": {"key": key, **fields}}


def delete(key: bytes = b"a", **fields: Any) -> Fields:
    return {"request_delete_range": {"key": key, **fields}}


def txn(*success: Fields, **fields: Any) -> Fields:
    return {"request_txn": {"success": success, **fields}}


def filled_machine() -> StateMachine:
    """Return a machine at revision 4, compacted at 3, in which the user ann may use the keys below ``s``."""
    machine = new_machine()
    machine.lessor.grant(LEASE, 60)
    with machine.store.txn() as store:
        for number in range(limits.APPLY_KEYS_AT_ONCE + 1):
            store.put(b"q/%03d" % number, b"")
    store.put(b"a", b"old")
    store.put(b"a", b"v", LEASE)
    apply(machine, entry_of(1, log_records.COMPACT, pb.CompactionRequest(revision=3)), None)
    for name in ("root", "ann"):
        machine.auth.add_user(name, "", no_password=True)
        machine.auth.add_role(name)
        machine.auth.grant_role(name, name)
    machine.auth.grant_permission("ann", Permission(permType=READWRITE, key=b"a", range_end=b"s"))
    return machine


class Scenario(NamedTuple):
    """A txn that either writes or fails with ``error``, its prefix in the log, and the entries before it."""

    operation: Fields
    error: type[errors.KvError] | None = None
    before: tuple[bytes, ...] = ()
    kind: bytes = log_records.TXN


SCENARIOS = {
    "compacted read, 18667": Scenario(txn(put(), get(revision=2)), errors.CompactedError),
    "future read, 18667": Scenario(txn(put(), get(revision=5)), errors.FutureRevisionError),
    "negative revision": Scenario(txn(put(), get(revision=-1)), errors.CompactedError),
    "read at the compact revision, 6633": Scenario(txn(delete(), get(revision=3))),
    "compacted read on the other branch": Scenario(txn(put(), failure=[get(revision=2)])),
    "compacted read behind a large compare": Scenario(
        txn(put(), txn(get(revision=2), compare=[QUEUE_EXISTS])), errors.CompactedError
    ),
    "compacted read in a large entry": Scenario(
        txn(put(value=bytes(limits.TXN_BYTES_COUNTED_MAX)), get(**QUEUE, revision=2)), errors.CompactedError
    ),
    "large read between writes, 3875": Scenario(txn(delete(b"q/001"), get(**QUEUE), delete(), put())),
    "large delete": Scenario(txn(put(), delete(**QUEUE), get())),
    "large compare": Scenario(txn(put(), get(**QUEUE), compare=[QUEUE_EXISTS])),
    "missing lease, 4656": Scenario(txn(delete(), put(lease=MISSING_LEASE)), errors.LeaseNotFoundError),
    "missing lease on the other branch": Scenario(txn(put(), failure=[put(lease=MISSING_LEASE)])),
    "error after a write, 12900": Scenario(txn(delete(), put(ignore_value=True)), errors.KeyNotFoundError),
    "ignore_value after an unbounded delete": Scenario(
        txn(txn(delete(range_end=b"\0")), put(b"a", ignore_value=True)), errors.KeyNotFoundError
    ),
    "nested put and delete of one key, 16380": Scenario(txn(txn(put()), txn(delete(b"new")))),
    "nested compare after a write, 8102": Scenario(
        txn(put(), txn(put(b"b"), compare=[{"key": b"new"}], failure=[put(b"b", lease=MISSING_LEASE)]))
    ),
    "compare of a missing key, 3920": Scenario(txn(compare=[{"key": b"b", "target": "VALUE"}], failure=[put()])),
    "lease compare, 20773": Scenario(txn(put(), compare=[{"key": b"a", "target": "LEASE", "lease": LEASE}])),
    "alarm and a put on the other branch, 16106": Scenario(
        txn(delete(), failure=[put()]), errors.NoSpaceError, (NO_SPACE,)
    ),
    "alarm and a delete": Scenario(txn(delete(), get(**QUEUE)), None, (NO_SPACE,)),
    "reserve admits": Scenario(txn(put(b"a"), get(range_end=b"b")), kind=log_records.RESERVE_TXN),
    "reserve rejects": Scenario(txn(put(value=bytes(20_000))), errors.NoSpaceError, kind=log_records.RESERVE_TXN),
    "permitted read": Scenario(txn(put(), get(**QUEUE)), None, (ENABLE_AUTH,), AS_ANN),
    "forbidden read on the other branch": Scenario(
        txn(put(), failure=[get(b"secret")]), errors.PermissionDeniedError, (ENABLE_AUTH,), AS_ANN
    ),
    "forbidden read during an alarm, 22386": Scenario(
        txn(delete(), get(b"secret")), errors.PermissionDeniedError, (NO_SPACE, ENABLE_AUTH), AS_ANN
    ),
    "old auth revision, 11651": Scenario(
        txn(put()), errors.AuthOldRevisionError, (ENABLE_AUTH,), log_records.encode_name("ann", 1) + log_records.TXN
    ),
}


@pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=SCENARIOS)
def test_txn_has_the_same_effect_with_and_without_a_waiter(scenario: Scenario) -> None:
    request = pb.RequestOp(**scenario.operation).request_txn
    check_txn(Txn(request))
    before = [Entry(1, index, EntryType.NORMAL, data) for index, data in enumerate(scenario.before, 2)]
    entry = entry_of(2 + len(before), scenario.kind, request)
    proposer, follower, restarted = (filled_machine() for _ in range(3))
    for earlier in before:
        apply(proposer, earlier, None)
        apply(follower, earlier, None, unasked=True)

    assert isinstance(apply(proposer, entry, Txn(request)), scenario.error or bytes)
    assert isinstance(apply(follower, entry, None, unasked=True), scenario.error or bytes)
    replay(restarted, [*before, entry])

    assert proposer.store.revision == (4 if scenario.error else 5)
    for machine in (follower, restarted):
        assert b"".join(machine.snapshot()) == b"".join(proposer.snapshot())
        assert sorted(machine.lessor.keys(LEASE)) == sorted(proposer.lessor.keys(LEASE))
        assert machine.store.size_bytes == proposer.store.size_bytes
        assert (machine.txns, machine.reserve_rejections) == (proposer.txns, proposer.reserve_rejections)


def test_txn_that_is_too_large_to_prune_is_parsed_once_and_skips_its_reads() -> None:
    machine = filled_machine()
    entry = entry_of(2, log_records.TXN, pb.TxnRequest(compare=[QUEUE_EXISTS], success=[put(), get(**QUEUE)]))
    with mock.patch.object(pb.TxnRequest, "FromString", wraps=pb.TxnRequest.FromString) as parse:
        response = apply(machine, entry, None, unasked=True)
    assert parse.call_count == 1
    assert [each.WhichOneof("response") for each in pb.TxnResponse.FromString(response).responses] == ["response_put"]


def test_pruned_txn_is_not_searched_for_reads_again() -> None:
    entry = entry_of(2, log_records.TXN, pb.TxnRequest(success=[delete(range_end=b"b")]))
    with mock.patch.object(Txn, "drop_reads") as drop_reads:
        filled_machine().apply_without_waiter(entry)
    drop_reads.assert_not_called()


def test_compared_keys_count_toward_an_apply_step_as_they_do_on_the_proposer() -> None:
    request = pb.TxnRequest(compare=[{**QUEUE_EXISTS, "range_end": b"q/320"}], success=[put()])
    entry = entry_of(2, log_records.TXN, request)
    proposer = filled_machine()
    follower = filled_machine()
    proposer.apply(entry, Txn(request))
    follower.apply_without_waiter(entry)
    assert proposer.operations <= follower.operations <= proposer.operations + limits.TXN_OPERATIONS_FEW
