"""Merges the small txns that several tasks send in one iteration of the event loop, as a group's shards do at a start.

A merged txn has the conditions and the ``then`` operations of all its parts. If a condition is false, or the server
rejects the request, each part is sent alone and gets its own outcome. The parts are not nested, because etcd does not
check nested txns against its quota, and some releases do not check their permissions either.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from kvserver.limits import TXN_OPERATIONS_MAX
from kvserver.proto.rpc_pb2 import TxnRequest, TxnResponse
from recipes._runtime.lifecycle import mark_retrieved, result_of, start_detached
from recipes.client.client import Client
from recipes.client.retry import is_outage
from recipes.client.txn import Compare, Operation, Txn
from recipes.client.types import TxnResult
from recipes.errors import ClientError


class TxnBatcher:
    """Sends txns that do not depend on each other's writes. Reads and writes are merged separately."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._open: dict[bool, tuple[list[TxnRequest], asyncio.Task[TxnResponse | None]]] = {}

    async def txn(
        self, when: Sequence[Compare] = (), then: Sequence[Operation] = (), otherwise: Sequence[Operation] = ()
    ) -> TxnResult:
        """Like ``Client.txn``, for a txn that attaches no key to a shared lease."""
        txn = Txn(when, then, otherwise)
        namespace = self._client.namespace
        return TxnResult(await self.send(txn.message(namespace), read_only=txn.read_only), len(namespace))

    async def send(self, request: TxnRequest, *, timeout: float | None = None, read_only: bool = False) -> TxnResponse:
        """Like ``Client.rpc.kv.txn``. A merged txn has its first part's timeout, and outlives a cancelled caller."""
        response = await self.merge(request, timeout=timeout, read_only=read_only)
        return response or await self._client.rpc.kv.txn(request, timeout=timeout, read_only=read_only)

    async def merge(self, request: TxnRequest, *, timeout: float | None, read_only: bool) -> TxnResponse | None:
        """Return the request's part of a merged txn's response, or None if the caller has to send it alone."""
        if read_only not in self._open or not _fit_in_one_txn([*self._open[read_only][0], request]):
            asyncio.get_running_loop().call_soon(self._open.pop, read_only, None)
            parts: list[TxnRequest] = []
            sending = start_detached(self._send_merged(parts, timeout, read_only), log_failure=False)
            sending.add_done_callback(mark_retrieved)
            self._open[read_only] = parts, sending
        parts, sending = self._open[read_only]
        start = sum(len(part.success) for part in parts)
        parts.append(request)
        if (merged := await result_of(sending)) is None or not merged.succeeded:
            return None
        responses = merged.responses[start : start + len(request.success)]
        return TxnResponse(header=merged.header, succeeded=True, responses=responses)

    async def _send_merged(self, parts: list[TxnRequest], timeout: float | None, read_only: bool) -> TxnResponse | None:
        """Return the merged txn's response, or None if there is nothing to merge or the server has rejected it."""
        # Yield first, because an eager task starts before the parts have been added.
        await asyncio.sleep(0)
        if len(parts) == 1:
            return None
        conditions = [condition for part in parts for condition in part.compare]
        request = TxnRequest(compare=conditions, success=[operation for part in parts for operation in part.success])
        try:
            return await self._client.rpc.kv.txn(request, timeout=timeout, read_only=read_only)
        except ClientError as error:
            if is_outage(error):
                raise
            return None


def _fit_in_one_txn(parts: list[TxnRequest]) -> bool:
    # The operations of a nested txn, as in a claim, count towards the limit too.
    nested = max((_size(operation.request_txn) for operation in parts[-1].success), default=0)
    return sum(map(_size, parts)) + nested <= TXN_OPERATIONS_MAX


def _size(txn: TxnRequest) -> int:
    return max(len(txn.compare), len(txn.success), len(txn.failure))
