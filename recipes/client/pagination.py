"""A whole range of any size, as of one revision, for those who keep it: views, caches, configurations.

The first keys come as a plain answer, which for most ranges is all. What is left of a large one comes as a stream
(``KV.RangeStream``), so that neither side holds a huge message. Servers before etcd 3.7 have no such call: there, and
whenever a stream breaks, reading goes on with pages at the same revision.

Readers take everything at once. For a program that reads at its own pace there is ``Client.scan``: a stream that nobody
reads would hold up its connection.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterable

from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2
from recipes.client.rpc import Rpc
from recipes.errors import ClientError, CompactedError, DeadlineExceededError

logger = logging.getLogger("recipes.client.listing")

PAGE_KEYS = 1000
"""Keys of the first answer, and of each page."""

PART_SECONDS = 10.0
"""How long a server may take for the next part of a stream."""


class _Found:
    """What a listing has so far."""

    def __init__(self, only_keys: Callable[[bytes], bool] | None) -> None:
        self._is_wanted = only_keys
        self.keys_only = only_keys is not None
        self.kvs: dict[bytes, kv_pb2.KeyValue] = {}

    def add(self, kvs: Iterable[kv_pb2.KeyValue]) -> None:
        found, is_wanted = self.kvs, self._is_wanted
        for kv in kvs:
            if is_wanted is None or is_wanted(kv.key):
                found[kv.key] = kv


async def list_range(
    rpc: Rpc, key: bytes, end: bytes, *, revision: int = 0, only_keys: Callable[[bytes], bool] | None = None
) -> tuple[dict[bytes, kv_pb2.KeyValue], int]:
    """Return all keys of [key, end) and the revision as of which they were read: the newest, unless given.

    With ``only_keys`` no values are read, and just the keys that it accepts are kept.

    Raises:
        CompactedError: the given revision is too old.
        ClientError: the servers refused, or cannot be reached.
    """
    wanted = revision
    while True:
        found = _Found(only_keys)
        try:
            revision, last = await _page(rpc, found, key, end, wanted)
            while last is not None:
                if rpc.streams_ranges:
                    last = await _stream(rpc, found, last, end, revision)
                if last is not None:
                    _, last = await _page(rpc, found, last, end, revision)
            return found.kvs, revision
        except CompactedError:
            if wanted:  # otherwise it came between two parts: begin again
                raise


async def _page(rpc: Rpc, found: _Found, key: bytes, end: bytes, revision: int) -> tuple[int, bytes | None]:
    """Read a page; return its revision, and where the next part begins, None when there is none."""
    request = rpc_pb2.RangeRequest(
        key=key, range_end=end, limit=PAGE_KEYS, revision=revision, keys_only=found.keys_only
    )
    response = await rpc.kv.range(request)
    found.add(response.kvs)
    return revision or response.header.revision, response.kvs[-1].key + b"\0" if response.more else None


async def _stream(rpc: Rpc, found: _Found, key: bytes, end: bytes, revision: int) -> bytes | None:
    """Read the rest as a stream; return where to go on if it broke, None when everything came."""
    try:
        async for part in stream_parts(
            rpc, rpc_pb2.RangeRequest(key=key, range_end=end, revision=revision, keys_only=found.keys_only)
        ):
            if part.kvs:
                found.add(part.kvs)
                key = part.kvs[-1].key + b"\0"
            if part.HasField("header"):
                return None
    except CompactedError:
        raise
    except ClientError as error:
        if error.code == Code.UNIMPLEMENTED:
            rpc.streams_ranges = False
        else:
            logger.info("a stream of keys broke, going on from %r: %s", key, error)
    return key


async def stream_parts(rpc: Rpc, request: rpc_pb2.RangeRequest) -> AsyncGenerator[rpc_pb2.RangeResponse, None]:
    stream = await rpc.range_stream(request)
    try:
        while True:
            try:
                async with asyncio.timeout(PART_SECONDS):
                    part = await stream.recv()
            except TimeoutError:
                raise DeadlineExceededError(f"nothing came for {PART_SECONDS:g} s") from None
            if part is None:
                return
            yield part.range_response
    finally:
        stream.cancel()
