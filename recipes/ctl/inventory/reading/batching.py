"""Combines the concurrent reads of many queues, topics or configurations into a few txns."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import accumulate, islice
from typing import Any, TypeVar

from kvserver.limits import TXN_OPERATIONS_MAX
from kvserver.proto.rpc_pb2 import RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import TxnResult
from recipes.errors import ClientError

T = TypeVar("T")
R = TypeVar("R")

CONCURRENT_MAX = 32
"""How many items are read together. This bounds the size of a response, and the server's work for one txn."""


async def read_together(client: Client, items: Sequence[T], read: Callable[[Client, T], Awaitable[R]]) -> list[R]:
    """Return the result of ``read`` for each item. It must read through the client that it is given."""
    batching = BatchingClient(client)
    results: list[R] = []
    for start in range(0, len(items), CONCURRENT_MAX):
        results += await asyncio.gather(*(read(batching, item) for item in items[start : start + CONCURRENT_MAX]))
    return results


class BatchingClient(Client):
    """A view of a client that sends concurrent gets, ranges and unconditional txns of gets in shared txns.

    A shared txn fails as a whole if one range is denied or compacted, or if it is too large or too slow. Each of its
    callers then sends its own request, and gets its own result or error. Only that request uses the caller's options.
    """

    def __init__(self, client: Client, parent: BatchingClient | None = None) -> None:
        super().__init__(namespace=client.namespace, _core=client._core)
        self._pending: dict[int, tuple[list[RequestOp], TxnResponse]] = parent._pending if parent else {}
        self._turn: asyncio.Lock = parent._turn if parent else asyncio.Lock()
        self._range = self._shared_range  # type: ignore[assignment]

    def namespaced(self, prefix: str | bytes) -> Client:
        return BatchingClient(super().namespaced(prefix), self)

    async def txn(self, when: Sequence[Any] = (), then: Sequence[Any] = (), *args: Any, **options: Any) -> TxnResult:
        # A txn with conditions would have to be nested, and etcd treats a nested txn as a write.
        can_share = not when and all(isinstance(operation, Get) for operation in then)
        if can_share and (response := await self._share([get.encode(self.namespace) for get in then])):
            return TxnResult(response, len(self.namespace))
        return await super().txn(when, then, *args, **options)

    async def _shared_range(self, request: RangeRequest, **options: Any) -> RangeResponse:
        if (response := await self._share([RequestOp(request_range=request)])) is None:
            return await self.rpc.kv.range(request, **options)
        response.responses[0].response_range.header.revision = response.header.revision
        return response.responses[0].response_range

    async def _share(self, reads: list[RequestOp]) -> TxnResponse | None:
        """Return the caller's part of a shared txn, or None if the caller has to send its own request."""
        part = TxnResponse()
        self._pending[id(part)] = reads, part
        # The caller that holds the lock reads for those that wait. The lock is fair, so all of them queue their next
        # reads before the next txn is built. The sleep lets tasks that have just been created queue their first reads.
        async with self._turn:
            while id(part) in self._pending:
                await asyncio.sleep(0)
                await self._send_next()
        return part if part.succeeded else None

    async def _send_next(self) -> None:
        """Send as many pending reads as fit into one txn, and fill in their parts of the response."""
        sizes = accumulate(len(reads) for reads, _ in self._pending.values())
        fitting = max(1, sum(size <= TXN_OPERATIONS_MAX for size in sizes))
        batch = [self._pending.pop(key) for key in list(self._pending)[:fitting]]
        if len(batch) > 1:
            request = TxnRequest(success=[read for reads, _ in batch for read in reads])
            with suppress(ClientError):
                response = await self.rpc.kv.txn(request, read_only=True)
                results = iter(response.responses)
                for reads, part in batch:
                    own = islice(results, len(reads))
                    part.CopyFrom(TxnResponse(header=response.header, succeeded=True, responses=own))
