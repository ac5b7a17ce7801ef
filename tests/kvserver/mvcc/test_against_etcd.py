"""The same random requests on the store and on genuine etcd: the same bytes, the same errors, the same hashes.

Left out are requests that etcd 3.5.1 does not survive (unknown sort options; ``ignore_value`` of a key that the same
txn deletes without bound) or answers by chance (the order of ties when sorting), and a limit together with a sort
target but no order, which it applies before sorting.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import grpc
import pytest
from google.protobuf.message import Message

from kvserver.errors import KvError
from kvserver.lease import Lessor
from kvserver.limits import TXN_OPERATIONS_MAX
from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.mvcc.requests import apply_delete_range, apply_put, apply_range, check_put, check_range
from kvserver.mvcc.txn import Txn, check_txn
from kvserver.mvcc.txn_execution import execute
from kvserver.proto.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    HashKVRequest,
    HashKVResponse,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    TxnRequest,
)
from tests.support.etcd import OLD, GenuineEtcd

pytestmark = [pytest.mark.slow, pytest.mark.processes]

KEYS = [b"a", b"b", b"c", b"d", b"e", b"f", b"aa", b"ab", b"b\0", b"\0"]
LEASES = [11, 12, 13]
STEPS = 700
Answer = bytes | tuple[int, str]
R = TypeVar("R", bound=Message)


@pytest.fixture(scope="module")
def channel() -> Iterator[grpc.Channel]:
    with GenuineEtcd(release=OLD, args=["--unsafe-no-fsync"]) as etcd, grpc.insecure_channel(etcd.endpoint) as opened:
        yield opened


class Requests:
    """Random requests about few keys, so that they meet."""

    def __init__(self, seed: int, store: Store) -> None:
        self.rng = random.Random(seed)
        self.store = store

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def key(self) -> bytes:
        return self.rng.choice(KEYS)

    def end(self) -> bytes:
        return self.rng.choice([b"", b"", b"", b"\0", self.key(), self.key(), self.key()])

    def range(self, nested: bool = False) -> RangeRequest:
        request = RangeRequest(key=self.key(), range_end=self.end())
        if self.chance(0.3):
            request.limit = self.rng.randrange(-1, 5)
        if self.chance(0.4):
            request.revision = self.rng.randrange(-2, self.store.revision + 2)
        if not nested and self.chance(0.3):
            request.sort_order = self.rng.randrange(3)
        if not nested and (request.sort_order or request.limit <= 0):
            request.sort_target = self.rng.randrange(5)
        request.keys_only = self.chance(0.2)
        request.count_only = self.chance(0.2)
        for field in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            if self.chance(0.15):
                setattr(request, field, self.rng.randrange(self.store.revision + 2))
        return request

    def put(self) -> PutRequest:
        request = PutRequest(key=self.key(), prev_kv=self.chance(0.3))
        request.ignore_value, request.ignore_lease = self.chance(0.15), self.chance(0.15)
        if not request.ignore_value or self.chance(0.1):
            request.value = b"v%d" % self.rng.randrange(5) * self.rng.choice([1, 1, 1, 100])
        if not request.ignore_lease or self.chance(0.1):
            request.lease = self.rng.choice([0, 0, 0, *LEASES])
        return request

    def delete(self) -> DeleteRangeRequest:
        return DeleteRangeRequest(key=self.key(), range_end=self.end(), prev_kv=self.chance(0.4))

    def compare(self) -> Compare:
        compare = Compare(result=self.rng.randrange(4), target=self.rng.randrange(5), key=self.key())
        if self.chance(0.3):
            compare.range_end = self.end()
        number = self.rng.choice([self.rng.randrange(8), self.store.revision - self.rng.randrange(8), 11])
        if self.chance(0.85):
            field = ("version", "create_revision", "mod_revision", "value", "lease")[compare.target]
            setattr(compare, field, b"v%d" % (number % 5) if field == "value" else number)
        return compare

    def operation(self, depth: int) -> RequestOp:
        kind = self.rng.random()
        if kind < 0.3:
            return RequestOp(request_range=self.range(nested=True))
        if kind < 0.65 or depth >= 3:
            return RequestOp(request_put=self.put())
        if kind < 0.8:
            return RequestOp(request_delete_range=self.delete())
        if kind < 0.98:
            return RequestOp(request_txn=self.txn(depth + 1))
        return RequestOp()

    def txn(self, depth: int = 0) -> TxnRequest:
        return TxnRequest(
            compare=[self.compare() for _ in range(self.rng.randrange(3))],
            success=[self.operation(depth) for _ in range(self.rng.randrange(4))],
            failure=[self.operation(depth) for _ in range(self.rng.randrange(4))],
        )


def operations(request: TxnRequest) -> Iterator[RequestOp]:
    for branch in (request.success, request.failure):
        for operation in branch:
            if operation.HasField("request_txn"):
                yield from operations(operation.request_txn)
            else:
                yield operation


def survivable(request: TxnRequest) -> bool:
    everything = list(operations(request))
    unbounded = any(operation.request_delete_range.range_end == b"\0" for operation in everything)
    keeping = any(operation.request_put.ignore_value or operation.request_put.ignore_lease for operation in everything)
    return not (unbounded and keeping)


class Comparison:
    """The store under test beside the genuine one."""

    def __init__(self, channel: grpc.Channel, base: RangeResponse) -> None:
        self.channel = channel
        self.lessor = Lessor(2)
        self.store = Store(self.lessor)
        self.base = base.header

    def header(self, revision: int) -> bytes:
        message = ResponseHeader()
        message.CopyFrom(self.base)
        message.revision = revision
        body = message.SerializeToString()
        return b"\x0a" + bytes((len(body),)) + body

    def theirs(self, method: str, request: Message) -> Answer:
        call = self.channel.unary_unary(
            f"/etcdserverpb.{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=bytes,
        )
        try:
            answer: bytes = call(request, timeout=20)
        except grpc.RpcError as error:
            return error.code().value[0], error.details()
        return answer

    def same(self, method: str, request: R, apply: Callable[[R], bytes]) -> tuple[R, Answer, Answer]:
        theirs = self.theirs(method, request)
        try:
            return request, theirs, apply(request)
        except KvError as error:
            return request, theirs, (int(error.code), error.message)

    # The methods below execute each kind of request on kvserver's store.

    def range(self, request: RangeRequest) -> bytes:
        check_range(request)
        return apply_range(self.store, request, self.header)

    def put(self, request: PutRequest) -> bytes:
        check_put(request)
        return apply_put(self.store, request, self.header)

    def delete(self, request: DeleteRangeRequest) -> bytes:
        return apply_delete_range(self.store, request, self.header)

    def txn(self, request: TxnRequest) -> bytes:
        txn = Txn(request, TXN_OPERATIONS_MAX)
        check_txn(txn)
        return execute(self.store, txn, self.header)

    def compact(self, request: CompactionRequest) -> bytes:
        run(self.store.compact(request.revision))
        return self.header(self.store.revision)

    def hash_kv(self, request: HashKVRequest) -> bytes:
        value, compacted, _ = self.store.hash_kv(request.revision)
        body = HashKVResponse(hash=value, compact_revision=compacted).SerializeToString()
        return self.header(self.store.revision) + body

    def revoke(self, request: LeaseRevokeRequest) -> bytes:
        self.store.delete_keys(self.lessor.revoke(request.ID))
        return self.header(self.store.revision)


def ties_apart(request: RangeRequest, one: Answer, other: Answer) -> bool:
    """Return whether two sorted answers differ only in the order of ties."""
    if not isinstance(one, bytes) or not isinstance(other, bytes):
        return False
    field = ("key", "version", "create_revision", "mod_revision", "value")[request.sort_target]
    answers = RangeResponse.FromString(one), RangeResponse.FromString(other)
    return all(
        len({repr(part(answer)) for answer in answers}) == 1
        for part in (
            lambda answer: [getattr(kv, field) for kv in answer.kvs],
            lambda answer: (answer.more, answer.count),
            lambda answer: answer.more or sorted(kv.key for kv in answer.kvs),
        )
    )


def test_store_responses_to_random_requests_equal_those_of_the_reference_server(channel: grpc.Channel) -> None:
    """One long random history; its seed is fixed so that a failure can be looked into."""
    first = channel.unary_unary(
        "/etcdserverpb.KV/Range",
        request_serializer=RangeRequest.SerializeToString,
        response_deserializer=RangeResponse.FromString,
    )(RangeRequest(key=b"a"), timeout=20)
    both = Comparison(channel, first)
    requests = Requests(20, both.store)
    compared: dict[str, int] = {}
    for step in range(STEPS):
        kind = requests.rng.choices(
            ["range", "put", "delete", "txn", "compact", "hash", "grant", "keys", "revoke"],
            [25, 25, 8, 30, 2, 4, 3, 2, 1],
        )[0]
        request: Message
        if kind == "range":
            request, theirs, ours = both.same("KV/Range", requests.range(), both.range)
            if theirs != ours and ties_apart(request, theirs, ours):
                ours = theirs
        elif kind == "put":
            request, theirs, ours = both.same("KV/Put", requests.put(), both.put)
        elif kind == "delete":
            request, theirs, ours = both.same("KV/DeleteRange", requests.delete(), both.delete)
        elif kind == "txn":
            txn = requests.txn()
            if not survivable(txn):
                continue
            request, theirs, ours = both.same("KV/Txn", txn, both.txn)
        elif kind == "compact":
            revision = both.store.revision + 2 - int(requests.rng.expovariate(0.05))
            compaction = CompactionRequest(revision=revision, physical=True)
            request, theirs, ours = both.same("KV/Compact", compaction, both.compact)
        elif kind == "hash":
            hashing = HashKVRequest(revision=requests.rng.randrange(-1, both.store.revision + 2))
            request, theirs, ours = both.same("Maintenance/HashKV", hashing, both.hash_kv)
        elif kind == "grant":
            request = LeaseGrantRequest(ID=requests.rng.choice(LEASES), TTL=1000)
            theirs = both.theirs("Lease/LeaseGrant", request)
            assert isinstance(theirs, bytes) is not both.lessor.exists(request.ID)
            ours = theirs
            if isinstance(theirs, bytes):
                both.lessor.grant(request.ID, 1000)
        elif kind == "keys":
            request = LeaseTimeToLiveRequest(ID=requests.rng.choice(LEASES), keys=True)
            answer = both.theirs("Lease/LeaseTimeToLive", request)
            assert isinstance(answer, bytes)
            keys: Sequence[bytes] = LeaseTimeToLiveResponse.FromString(answer).keys
            exists = both.lessor.exists(request.ID)
            assert sorted(keys) == (both.lessor.time_to_live(request.ID, 0, keys=True).keys if exists else [])
            continue
        else:
            revoke = LeaseRevokeRequest(ID=requests.rng.choice(LEASES))
            request, theirs, ours = both.same("Lease/LeaseRevoke", revoke, both.revoke)
        assert ours == theirs, f"step {step}: {kind} {request}"
        key = kind if isinstance(ours, bytes) else f"{kind} error"
        compared[key] = compared.get(key, 0) + 1
    assert min(compared[kind] for kind in ("range", "put", "delete", "txn", "compact", "hash")) >= 5
    assert both.store.revision > 100
