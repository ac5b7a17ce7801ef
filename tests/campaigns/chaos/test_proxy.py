"""The chaos proxy really drops responses and delivers requests late."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from recipes import Client, OutcomeUnknownError
from recipes.testing import EmbeddedNode
from tests.campaigns.chaos.proxy import DROPPED, LATE, SLOW, Fault, Proxy
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", [DROPPED, LATE])
async def test_chaos_proxy_delivers_a_matching_request_without_its_response(kind: str) -> None:
    async with (
        EmbeddedNode() as node,
        Proxy([node.endpoint]) as proxy,
        Client(proxy.endpoints, timeout=SECONDS_MAX) as kv,
    ):
        proxy.armed[b"hit"] = Fault(kind, b"hit", 0.1)
        await kv.put("spared", "")
        with pytest.raises(OutcomeUnknownError):
            await kv.put("hit", "")
        await eventually(lambda: kv.get("hit"))
        assert proxy.injected == {kind: 1}


@pytest.mark.asyncio
async def test_proxy_hangs_up_on_a_half_closed_connection_and_still_delivers_its_request() -> None:
    delivered = asyncio.get_running_loop().create_future()

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            delivered.set_result(await reader.readexactly(len(SLOW)))
            writer.write(delivered.result())

    async with (
        await asyncio.start_server(echo, "127.0.0.1", 0) as server,
        Proxy([f"127.0.0.1:{server.sockets[0].getsockname()[1]}"]) as proxy,
    ):
        reader, writer = await asyncio.open_connection(*proxy.endpoints.split(":"))
        with closing(writer):
            writer.write(SLOW.encode())
            writer.write_eof()
            assert await reader.read() == b""
            assert await delivered == SLOW.encode()
