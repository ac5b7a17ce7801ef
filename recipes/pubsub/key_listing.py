"""Reads a long backlog from etcd in linear time.

To return a page in offset order, etcd loads every message of the key range, so reading page by page is quadratic.
Instead, one scan lists the keys of a fixed fraction of the messages, and the pages are then read by key. kvserver has
an index by mod revision, and needs none of this.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right

from kvserver.errors import Code, TooManyOperationsError
from kvserver.proto.rpc_pb2 import RangeResponse, TxnRequest
from kvserver.proto.times_pb2 import LocateRequest
from recipes._core.handlers.redelivery import is_store_full
from recipes.client.client import Client
from recipes.client.internals import raw_records
from recipes.client.types import RangeResult
from recipes.errors import ClientError, is_transient
from recipes.pubsub.keys import Span

LISTED_KEYS_MIN = 20_000
"""The minimum number of keys that a scan lists. A key range with fewer messages is read page by page."""

SCANS_PER_BACKLOG = 8
"""A long backlog is listed in this many parts, which limits both the number of scans and the memory of a listing."""

TXN_KEYS = 100
"""How many messages one txn reads, within the limit of 128 operations."""

CONCURRENT_TXNS = 4


class KeyListing:
    """The keys of the next messages of one reader. It is empty unless the reader is far behind."""

    def __init__(self, client: Client, span: Span) -> None:
        self._client = client
        self._span = span
        self._is_useful: bool | None = None
        self._size = 0
        """How many keys the next scan lists, or 0 if the reader is not far behind."""
        self._after = 0
        self._offsets: list[int] = []
        self._keys: list[bytes] = []

    def note_scan(self, page: RangeResult) -> None:
        """After a scan has read a page, decide whether the backlog is long enough to read the next ones by key."""
        is_long = page.more and page.count > LISTED_KEYS_MIN
        self._size = max(LISTED_KEYS_MIN, page.count // SCANS_PER_BACKLOG) if is_long else 0
        self._offsets = []
        self._keys = []

    async def page(self, after: int, limit: int) -> RangeResult | None:
        """Return about ``limit`` messages after an offset, as a page with ``more``, or None if the caller must scan."""
        if not self._size or not await self._server_scans():
            return None
        if (places := self._places(after, limit)) is None:
            await self._list(after)
            if (places := self._places(after, limit)) is None:
                return None
        try:
            page = await self._read(self._keys[places])
        except ClientError as error:
            # Fall back to scanning if the txn is rejected: etcd rejects some txns when it is full, and a server may
            # have a lower limit on operations.
            if error.message != TooManyOperationsError.message and not is_store_full(error):
                raise
            self._is_useful = False
            return None
        # Discard the page if its offsets differ from the listed ones, so that the caller scans instead. They differ if
        # a message was deleted after the listing was made, or if the store was replaced.
        is_current = [record.mod_revision for record in raw_records(page)] == self._offsets[places]
        return page if is_current else None

    async def _server_scans(self) -> bool:
        """Return whether the server is etcd, by calling an RPC that only kvserver implements."""
        if self._is_useful is None:
            try:
                await self._client.rpc.locate(LocateRequest())
            except ClientError as error:
                if is_transient(error):
                    raise
                self._is_useful = error.code == Code.UNIMPLEMENTED
            else:
                self._is_useful = False
        return self._is_useful

    def _places(self, after: int, limit: int) -> slice | None:
        """Return the slice of the listing that forms the next page, or None if the listing does not cover that page.

        The reader drops the messages of a page's last offset, because the page may not have all of them. So the slice
        includes all keys of its first offset and at least one more key, even if that exceeds ``limit``.
        """
        offsets = self._offsets
        start = bisect_right(offsets, after)
        if after < self._after or start == len(offsets) or offsets[start] == offsets[-1]:
            return None
        return slice(start, max(start + limit, bisect_right(offsets, offsets[start]) + 1))

    async def _list(self, after: int) -> None:
        first, end = self._span
        listed = await self._client.range(
            first, range_end=end, min_mod_revision=after + 1, sort_by="mod", limit=self._size, keys_only=True
        )
        records = raw_records(listed)
        self._after = after
        self._offsets = [record.mod_revision for record in records]
        self._keys = [record.key for record in records]

    async def _read(self, keys: list[bytes]) -> RangeResult:
        """Read messages by their keys, which include the namespace."""
        requests = []
        for start in range(0, len(keys), TXN_KEYS):
            request = TxnRequest()
            for key in keys[start : start + TXN_KEYS]:
                request.success.add().request_range.key = key
            requests.append(request)
        txn = self._client._core.rpc.kv.txn
        page = RangeResponse(more=True)
        for start in range(0, len(requests), CONCURRENT_TXNS):
            sent = [txn(request, read_only=True) for request in requests[start : start + CONCURRENT_TXNS]]
            for response in await asyncio.gather(*sent):
                for operation in response.responses:
                    page.kvs.extend(operation.response_range.kvs)
        return RangeResult(page, len(self._client.namespace))
