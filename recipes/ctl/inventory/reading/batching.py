"""Combines the concurrent reads of many queues, topics or configurations into a few txns."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from kvserver.proto.rpc_pb2 import RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse
from recipes._core.txn_batcher import TxnBatcher
from recipes.client.client import Client
from recipes.client.txn import Txn
from recipes.client.types import TxnResult

T = TypeVar("T")
R = TypeVar("R")

CONCURRENT_MAX = 32
"""How many items are read together. This bounds the size of a response, and the server's work for one txn."""

SCANNED_KEYS_MAX = 5000
"""etcd loads a whole range to sort or filter it by revision. Larger scans share no txn, because it would time out."""

LARGE_SCANS_CONCURRENT_MAX = 4
"""How many larger scans run at a time. Each has its own timeout, but all of them compete for the server's cores."""


async def read_together(client: Client, items: Sequence[T], read: Callable[[Client, T], Awaitable[R]]) -> list[R]:
    """Return the result of ``read`` for each item. It must read through the client that it is given."""
    batching = BatchingClient(client)
    results: list[R] = []
    for start in range(0, len(items), CONCURRENT_MAX):
        reads = [asyncio.ensure_future(read(batching, item)) for item in items[start : start + CONCURRENT_MAX]]
        try:
            results += await asyncio.gather(*reads)
        finally:
            for one in reads:
                one.cancel()
    return results


class BatchingClient(Client):
    """A view of a client whose concurrent reads share txns, as :class:`TxnBatcher` describes."""

    def __init__(self, client: Client, parent: BatchingClient | None = None) -> None:
        super().__init__(namespace=client.namespace, _core=client._core)
        self._batcher: TxnBatcher = parent._batcher if parent else TxnBatcher(client)
        self._scans: asyncio.Semaphore = parent._scans if parent else asyncio.Semaphore(LARGE_SCANS_CONCURRENT_MAX)
        self._range = self._shared_range  # type: ignore[assignment]

    def namespaced(self, prefix: str | bytes) -> Client:
        return BatchingClient(super().namespaced(prefix), self)

    async def txn(self, *args: Any, timeout: Any = None, **branches: Any) -> TxnResult:
        txn = Txn(*args, **branches)
        if not txn.read_only:
            return await super().txn(txn.when, txn.then, txn.otherwise, timeout=timeout)
        request = txn.message(self.namespace)
        alone = partial(self.rpc.kv.txn, request, timeout=timeout, read_only=True)
        return TxnResult(await self._read(request, timeout, alone), len(self.namespace))

    async def _shared_range(self, request: RangeRequest, timeout: Any = None, **options: Any) -> RangeResponse:
        # A single read is sent as a range, because older releases of etcd reject every txn while the store is full.
        alone = partial(self.rpc.kv.range, request, timeout=timeout, **options)
        response = await self._read(TxnRequest(success=[RequestOp(request_range=request)]), timeout, alone)
        if isinstance(response, RangeResponse):
            return response
        # A server may omit the headers of a txn's operations.
        response.responses[0].response_range.header.revision = response.header.revision
        return response.responses[0].response_range

    async def _read(self, request: TxnRequest, timeout: Any, alone: Callable[[], Awaitable[R]]) -> TxnResponse | R:
        ranges = (operation.request_range for operation in request.success)
        if scan := next((one for one in ranges if one.min_mod_revision or one.sort_target == RangeRequest.MOD), None):
            counting = RangeRequest(key=scan.key, range_end=scan.range_end, count_only=True)
            if (await self._shared_range(counting, timeout)).count > SCANNED_KEYS_MAX:
                async with self._scans:
                    return await alone()
        return await self._batcher.merge(request, timeout=timeout, read_only=True) or await alone()
