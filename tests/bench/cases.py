"""What is measured: the cases in the order of the table."""

from __future__ import annotations

import base64

from kvserver.proto import rpc_pb2
from tests.bench.background_work import BesideTransfer, beside_work
from tests.bench.case import KEY, PUT, RANGE, TXN, VALUE_BYTES, Case, Settings, fill, put_body
from tests.bench.fixed import FixedLoad
from tests.bench.servers import PLAIN, TLS, TLS_ALONE, BenchServer
from tests.bench.size import Keys, Leases, Values, Watchers
from tests.bench.streams import KeepAlive, WatchFanOut
from tests.bench.unary import Connects, EveryMember, H2Load, Wrk

PARTS = {
    "calls": "single calls, watches, lease renewals: 7 minutes; with --members 3: 5",
    "fixed": "how long calls take at half of etcd's highest rate: 2 minutes",
    "tails": "small reads and writes beside big work: 7 minutes; with --members 3: 2",
    "TLS": "single calls over TLS from a user who is logged in: 4 minutes",
    "size": "only with --large: ten times the usual size, half an hour; with --large-keys 1000000 it is 4 minutes",
}
"""What cases belong to."""

THOUSAND = 1000


def _one_key(server: BenchServer, settings: Settings) -> None:
    server.call(PUT, put_body())


def _thousand_keys(server: BenchServer, settings: Settings) -> None:
    fill(server, THOUSAND, VALUE_BYTES)


def _txn_body() -> bytes:
    """Compare that the key exists, then put it."""
    put = rpc_pb2.PutRequest(key=KEY, value=b"v" * VALUE_BYTES)
    compare = rpc_pb2.Compare(key=KEY, target=rpc_pb2.Compare.VERSION, result=rpc_pb2.Compare.GREATER, version=0)
    return rpc_pb2.TxnRequest(compare=[compare], success=[rpc_pb2.RequestOp(request_put=put)]).SerializeToString()


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


SHAPES = ((1, 1), (100, 1), (10, 100))
RANGE_BODY = rpc_pb2.RangeRequest(key=KEY).SerializeToString()
THOUSAND_BODY = rpc_pb2.RangeRequest(key=b"key-", range_end=b"key.").SerializeToString()


def _six(door: str) -> tuple[H2Load, ...]:
    return (
        *(H2Load("put", PUT, put_body(), shape, writes=True, door=door) for shape in SHAPES),
        *(H2Load("range", RANGE, RANGE_BODY, shape, fill=_one_key, door=door) for shape in SHAPES),
    )


SIX = _six(PLAIN)
"""Those that the geometric mean is made of."""

ENCRYPTED = {door: _six(door) for door in (TLS, TLS_ALONE)}
"""The same over TLS, each with a geometric mean of its own."""


CLUSTER: tuple[Case, ...] = (*SIX, *(EveryMember(shape) for shape in SHAPES), BesideTransfer())
"""What clusters of several members are compared by."""


def all_cases(settings: Settings) -> tuple[Case, ...]:
    """Return all cases, in the table's order."""
    return (
        *SIX,
        H2Load("txn (compare, put)", TXN, _txn_body(), (10, 100), fill=_one_key, writes=True),
        H2Load("range of 1,000 keys", RANGE, THOUSAND_BODY, (10, 1), fill=_thousand_keys),
        Wrk("put", "/v3/kv/put", {"key": _base64(KEY), "value": _base64(b"v" * VALUE_BYTES)}),
        Wrk("range", "/v3/kv/range", {"key": _base64(KEY)}),
        WatchFanOut(1_000),
        WatchFanOut(10_000),
        KeepAlive(),
        FixedLoad("put", SIX[2]),
        FixedLoad("range", SIX[5]),
        *beside_work(settings.stream_keys),
        *(case for cases in ENCRYPTED.values() for case in cases),
        Connects(500),
        Keys(settings.sizes["keys"]),
        Watchers(settings.sizes["watchers"]),
        Leases(settings.sizes["leases"]),
        Values(settings.sizes["values"]),
    )
