"""Finding the leased keys under a prefix without reading the data keys among them.

Only a leased key contends for a lock: ``orders/7/status`` is data, even while ``orders/7`` is locked. A range request
cannot filter by lease, but a txn can compare the leases of a whole range on the server. So a range that has both kinds
is split until each part is all data, all leased or small. Without data that takes one request.

Never ask for ``keys_only`` to learn a key's lease: etcd 3.7 leaves the lease out then.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from itertools import pairwise

from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.proto.conventions import prefix_end
from recipes._runtime.arguments import in_seconds
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.client.session import attempt_seconds
from recipes.client.types import KeyValue

# This many keys are read from the start of a range that has both leased and unleased keys.
_PAGE_KEYS = 4
# The rest of such a range is split into at most this many subranges.
_PARTS = 16
# Servers allow 128 operations in a txn, and count each level of nesting against that limit.
_RANGES_PER_TXN = 64


def compare_leases(txn: rpc_pb2.TxnRequest, start: bytes, end: bytes, *, leased: bool) -> None:
    """Add the condition that all keys of a range have a lease, or that none has. An empty range has none."""
    result = rpc_pb2.Compare.NOT_EQUAL if leased else rpc_pb2.Compare.EQUAL
    txn.compare.add(result=result, target=rpc_pb2.Compare.LEASE, key=start, range_end=end, lease=0)


class LeaseSearch:
    """The search, without I/O: send :meth:`request` and hand the response to :meth:`receive` while ``pending``.

    Args:
        prefixes: Where to search, namespace included.

    Attributes:
        pending: The ranges that are still to be examined.
        found: The leased keys, oldest first. All existed at the first response; one deleted since may be missing.
    """

    def __init__(self, *prefixes: bytes) -> None:
        self.pending = [(prefix, prefix_end(prefix)) for prefix in prefixes]
        self.found: list[kv_pb2.KeyValue] = []
        self._revision = 0

    def request(self) -> rpc_pb2.TxnRequest:
        """Return the next read-only txn."""
        request = rpc_pb2.TxnRequest()
        for start, end in self.pending[:_RANGES_PER_TXN]:
            _probe(request.success.add().request_txn, start, end)
        return request

    def receive(self, response: rpc_pb2.TxnResponse) -> None:
        """Process the response to the last :meth:`request`."""
        del self.pending[:_RANGES_PER_TXN]
        self._revision = self._revision or response.header.revision
        for probe in (one.response_txn for one in response.responses if not one.response_txn.succeeded):
            page, *last = (read.response_range for read in probe.responses[0].response_txn.responses)
            self.found += (kv for kv in page.kvs if kv.lease and kv.create_revision <= self._revision)
            if page.more:
                self.pending += _split(page.kvs[-1].key + b"\0", last[0].kvs[0].key + b"\0")
        self.found.sort(key=lambda kv: kv.create_revision)


async def leased_keys(client: Client, *prefixes: bytes, timeout: float | timedelta | None = None) -> list[KeyValue]:
    """Return the leased keys under the prefixes, oldest first; see :class:`LeaseSearch`."""
    deadline = None if timeout is None else now() + in_seconds(timeout)
    search = LeaseSearch(*(client.namespace + prefix for prefix in prefixes))
    while search.pending:
        seconds = None if deadline is None else attempt_seconds(deadline - now())
        search.receive(await client.rpc.kv.txn(search.request(), timeout=seconds, read_only=True))
    return [KeyValue(kv, len(client.namespace)) for kv in search.found]


async def oldest_leased(
    client: Client,
    prefix: bytes,
    *,
    where: Callable[[KeyValue], bool] = lambda _: True,
    timeout: float | timedelta | None = None,
) -> KeyValue | None:
    """Return the oldest leased key under a prefix that satisfies a condition: the lock holder, or the leader."""
    oldest = (await client.range(prefix, prefix=True, sort_by="create", limit=1, timeout=timeout)).first
    if oldest is None or (oldest.lease_id and where(oldest)):
        return oldest
    return next(filter(where, await leased_keys(client, prefix, timeout=timeout)), None)


def _probe(txn: rpc_pb2.TxnRequest, start: bytes, end: bytes) -> None:
    """Add reads that skip a data-only range, fetch a leased range, and sample both ends of a mixed range."""
    compare_leases(txn, start, end, leased=False)
    some = txn.failure.add().request_txn
    compare_leases(some, start, end, leased=True)
    some.success.add(request_range=rpc_pb2.RangeRequest(key=start, range_end=end))
    some.failure.add(request_range=rpc_pb2.RangeRequest(key=start, range_end=end, limit=_PAGE_KEYS))
    descend = rpc_pb2.RangeRequest.DESCEND
    some.failure.add(
        request_range=rpc_pb2.RangeRequest(key=start, range_end=end, limit=1, sort_order=descend, keys_only=True)
    )


def _split(start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
    """Return adjacent ranges that cover a range, cut evenly at the first byte in which its bounds differ.

    >>> _split(b"a/1x", b"a/3y")
    [(b'a/1x', b'a/2'), (b'a/2', b'a/3'), (b'a/3', b'a/3y')]
    """
    shared = next((index for index, byte in enumerate(start) if byte != end[index]), len(start))
    low, high = (start[shared] if shared < len(start) else -1), end[shared]
    step = -(-(high - low) // _PARTS)
    cuts = (start[:shared] + bytes([byte]) for byte in range(high, low, -step))
    return list(pairwise(sorted({start, *cuts, end})))
