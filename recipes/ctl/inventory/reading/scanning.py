"""Scans of large key ranges in constant memory: one batch of keys at a time, without values."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from os.path import commonprefix

from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.proto.conventions import EVERY_KEY, prefix_end
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.pagination import stream_parts
from recipes.ctl.inventory.reading.key_classifier import KeyRole, RecipeKind, bulk_prefix, role_of, roots_of
from recipes.errors import ClientError

KeyRange = tuple[bytes, bytes]
"""A start key and a range end as sent in requests, including the namespace."""

FIRST_PAGE_KEYS = 1000

PAGE_KEYS = 10_000
"""For servers that cannot stream a range. etcd counts the rest of the range for each page, so pages are large."""

SAMPLE_PAGES_MAX = 20
"""The maximum number of pages read when searching for namespaces."""


class KeyScan:
    """Scans the keys of a range at one revision, ignoring the client's namespace.

    Attributes:
        revision: The scan's revision, set once the first batch has arrived.
    """

    def __init__(self, client: Client, span: KeyRange) -> None:
        self._rpc = client.rpc
        self._next, self._end = span
        self._has_skipped = False
        self.revision = 0

    def skip(self, prefix: bytes) -> None:
        """Skip the remaining keys with a prefix. The current batch's last key must have that prefix."""
        self._next, self._has_skipped = prefix_end(prefix), True

    async def batches(self) -> AsyncGenerator[Sequence[kv_pb2.KeyValue], None]:
        """Yield the keys in order. Consume promptly: an unread stream blocks its connection.

        Raises:
            CompactedError: The revision was compacted during the scan.
        """
        limit = FIRST_PAGE_KEYS
        while self._end == EVERY_KEY or self._next < self._end:
            self._has_skipped = False
            async with aclosing(self._read(limit)) as parts:
                async for part in parts:
                    if part.kvs:
                        self._next = part.kvs[-1].key + b"\0"
                        yield part.kvs
                    if part.HasField("header") and not part.more:
                        return
                    if self._has_skipped:
                        break
            limit = FIRST_PAGE_KEYS if self._has_skipped else PAGE_KEYS

    async def _read(self, limit: int) -> AsyncGenerator[rpc_pb2.RangeResponse, None]:
        request = rpc_pb2.RangeRequest(key=self._next, range_end=self._end, revision=self.revision, keys_only=True)
        if limit == FIRST_PAGE_KEYS or not self._rpc.streams_ranges:
            request.limit = limit
            page = await self._rpc.kv.range(request)
            self.revision = self.revision or page.header.revision
            yield page
            return
        try:
            async with aclosing(stream_parts(self._rpc, request)) as parts:
                async for part in parts:
                    yield part
        except ClientError as error:
            if error.code != Code.UNIMPLEMENTED:
                raise
            self._rpc.streams_ranges = False


def shared_bulk_prefix(batch: Sequence[kv_pb2.KeyValue]) -> bytes | None:
    """Return the prefix of the backlog that fills a whole batch; None for a mixed or a short batch."""
    if len(batch) < FIRST_PAGE_KEYS:
        return None
    prefix = bulk_prefix(to_text(batch[-1].key))
    return to_bytes(prefix) if prefix and batch[0].key.startswith(to_bytes(prefix)) else None


async def sample_roles(client: Client, kind: RecipeKind) -> set[KeyRole]:
    """Sample the keys of one kind of recipe in all namespaces, with a bounded number of requests.

    Backlogs are skipped. So is any folder that fills a page with unrelated keys, except for recipe roots directly in
    it. In a large store the result may therefore be incomplete.
    """
    found: set[KeyRole] = set()

    async def read(key: bytes, end: bytes) -> tuple[Sequence[kv_pb2.KeyValue], bool]:
        request = rpc_pb2.RangeRequest(key=key, range_end=end, limit=FIRST_PAGE_KEYS, keys_only=True)
        page = await client.rpc.kv.range(request)
        roles = [role for kv in page.kvs if (role := role_of(to_text(kv.key))) is not None and role.kind is kind]
        found.update(roles)
        return (page.kvs if page.more else ()), bool(roles)

    start = EVERY_KEY
    for _ in range(SAMPLE_PAGES_MAX):
        batch, has_any = await read(start, EVERY_KEY)
        if not batch:
            break
        start = batch[-1].key + b"\0"
        if skipped := shared_bulk_prefix(batch):
            start = prefix_end(skipped)
        elif not has_any and (folder := _folder_of(batch)):
            for root in [folder + to_bytes(root) for root in roots_of(kind)]:
                await read(root, prefix_end(root))
            start = prefix_end(folder)
        if start == EVERY_KEY:
            break
    return found


def _folder_of(batch: Sequence[kv_pb2.KeyValue]) -> bytes:
    """Return the deepest folder that contains all keys of a batch, or else their common prefix."""
    # The linter warns that `commonprefix` compares characters and not path segments, but that is intended for keys.
    shared = commonprefix([batch[0].key, batch[-1].key]) or b""  # noqa: RUF071
    return shared[: shared.rfind(b"/") + 1] or shared.rstrip(b"0123456789") or shared
