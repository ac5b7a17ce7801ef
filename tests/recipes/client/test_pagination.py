"""Large ranges come whole and as of one revision, with and without RangeStream, and when a stream breaks."""

from __future__ import annotations

import pytest

from recipes import Client, Put
from recipes.client import pagination
from recipes.client.pagination import list_range
from recipes.testing import drop_connection
from tests.recipes.conftest import THROUGH_PROXY
from tests.support.etcd import OLD, newest

pytestmark = pytest.mark.asyncio

COUNT = 700


async def filled(kv: Client, monkeypatch: pytest.MonkeyPatch) -> int:
    """Put keys, more than a page has; return the revision."""
    monkeypatch.setattr(pagination, "PAGE_KEYS", 50)
    result = None
    for start in range(0, COUNT, 100):
        result = await kv.txn(then=[Put(f"k{number:04}", "x" * 500) for number in range(start, start + 100)])
    assert result is not None
    return result.revision


async def test_large_range_read_returns_every_key_with_or_without_server_streaming(
    kv: Client, endpoint: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    revision = await filled(kv, monkeypatch)
    start = kv.namespace + b"k"
    found, read_at = await list_range(kv.rpc, start, kv.namespace + b"l")
    assert [key.removeprefix(start) for key in found] == [b"%04d" % number for number in range(COUNT)]
    assert read_at >= revision
    offered = "kvserver" in request.node.callspec.id or newest() != OLD
    assert kv.rpc.streams_ranges == (offered and not THROUGH_PROXY)


async def test_list_range_resumes_after_its_stream_breaks(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await filled(kv, monkeypatch)
    parts = pagination.stream_parts
    broken = []

    async def breaking(rpc: object, request: object) -> object:
        async for part in parts(rpc, request):  # type: ignore[arg-type]
            yield part
            if not broken:
                broken.append(len(part.kvs))
                drop_connection(kv)

    monkeypatch.setattr(pagination, "stream_parts", breaking)
    found, _ = await list_range(kv.rpc, kv.namespace + b"k", kv.namespace + b"l")
    assert len(found) == COUNT
