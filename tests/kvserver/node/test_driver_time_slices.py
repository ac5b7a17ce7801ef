"""How much of the event loop the driver gives to entries that are applied in slices."""

import pytest

from kvserver.config import Config
from kvserver.limits import APPLY_KEYS_AT_ONCE
from kvserver.mvcc.txn import Txn
from kvserver.node.core import log_records
from kvserver.proto import rpc_pb2 as pb
from tests.support.member import Member
from tests.support.simfs import SimFileSystem

JOINS = 10


def propose(member: Member, *operations: pb.RequestOp, done=lambda result: None) -> None:
    request = pb.TxnRequest(success=operations)
    member.engine.propose(log_records.TXN, request.SerializeToString(), Txn(request), done)


@pytest.mark.parametrize(("busy_seconds", "applied"), [(0.0, 0), (0.2, JOINS)])
def test_time_budget_for_applying_large_txns_grows_with_the_time_spent_serving_requests(
    busy_seconds: float, applied: int
) -> None:
    member = Member(SimFileSystem(), Config(data_dir="/data"))
    member.settle()
    for first in range(0, 5 * APPLY_KEYS_AT_ONCE, 100):
        keys = (b"list/%d" % number for number in range(first, first + 100))
        propose(member, *(pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in keys))
        member.settle()
    results: list[object] = []
    read = pb.RequestOp(request_range=pb.RangeRequest(key=b"list/", range_end=b"list0"))
    for _ in range(JOINS):
        propose(member, pb.RequestOp(request_put=pb.PutRequest(key=b"own")), read, done=results.append)
    while member.turn() or member.finish_write():
        pass
    assert member.engine.is_mid_entry
    member.now += busy_seconds
    member.work()
    assert len(results) == applied
    member.settle()
    assert len(results) == JOINS
