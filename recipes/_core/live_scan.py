"""Pages through a prefix for a caller that writes between the pages.

``Client.scan`` reads at one revision. On a nearly full store, the caller's own writes get that revision compacted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import timedelta

from kvserver.proto.conventions import prefix_end
from recipes.client.client import PAGE_KEYS, Client
from recipes.client.key_ranges import to_bytes
from recipes.client.types import KeyValue


async def live_scan(
    client: Client, prefix: str, timeout: float | timedelta | None, *, keys_only: bool = False
) -> AsyncIterator[KeyValue]:
    """Yield the keys under a prefix in key order, each at most once. Every page is read at the latest revision."""
    start = to_bytes(prefix)
    end = prefix_end(start)
    while True:
        page = await client.range(start, range_end=end, limit=PAGE_KEYS, keys_only=keys_only, timeout=timeout)
        for item in page:
            start = item.raw_key + b"\0"
            yield item
        if not page.more:
            return
