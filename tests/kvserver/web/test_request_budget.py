"""The gateway's bodies wait for the request budget, over HTTP/1.1 and HTTP/2."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from kvserver import limits
from tests.kvserver.web.http2_client import connected
from tests.kvserver.web.spent_budget import SpentBudget
from tests.kvserver.web.support import Served, handled_calls, serving
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

BODY = b'{"key":"Zm9v"}'.ljust(200_000)
HEAD = b"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\n"


async def status_of(served: Served, request: bytes) -> int:
    raw = await served.connect()
    try:
        raw.writer.write(request)
        return int((await raw.reader.readline()).split()[1])
    finally:
        raw.writer.transport.abort()


async def put_with_length(served: Served, sent_bytes: int = len(BODY)) -> int:
    return await status_of(served, HEAD + b"Content-Length: %d\r\n\r\n%b" % (len(BODY), BODY[:sent_bytes]))


async def put_chunked(served: Served) -> int:
    return await status_of(
        served, HEAD + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (len(BODY), BODY)
    )


async def put_over_http2(served: Served) -> int:
    async with connected(served) as client:
        return (await client.request("POST", "/v3/kv/put", BODY)).status


@pytest.mark.parametrize("put", [put_with_length, put_chunked, put_over_http2])
async def test_large_body_waits_while_small_ones_are_served(put: Callable[[Served], Awaitable[int]]) -> None:
    spent = SpentBudget()
    async with serving(requests=spent.budget) as served:
        large = asyncio.ensure_future(put(served))
        await eventually(lambda: spent.budget.waiting)
        assert await status_of(served, HEAD + b"Content-Length: 14\r\n\r\n" + BODY[:14]) == 200
        assert not large.done()
        spent.budget.release(spent.holder)
        spent.timer.advance(0)
        assert await large == 200
        assert spent.budget.used_bytes == 0


@pytest.mark.parametrize("is_http2", [False, True])
async def test_body_that_cannot_be_admitted_gets_status_429(is_http2: bool) -> None:
    spent = SpentBudget()
    async with serving(requests=spent.budget) as served, connected(served) as client:
        if is_http2:
            stream = client.begin("POST", "/v3/kv/put", {"content-length": str(len(BODY))})
            client.h2.send_data(stream, BODY[:100])
            response = asyncio.ensure_future(client.until(lambda: stream in client.ended))
        else:
            response = asyncio.ensure_future(put_with_length(served, 100))
        await eventually(lambda: spent.budget.waiting)
        spent.timer.advance(limits.REQUEST_STUCK_SECONDS)
        assert (await response or client.answers[stream].status) == 429
        assert spent.budget.used_bytes == spent.holder.size
        assert handled_calls(served) == {("Put", "ResourceExhausted"): 1}


async def test_disconnect_halfway_returns_the_reservation() -> None:
    async with serving() as served:
        halfway = asyncio.ensure_future(put_with_length(served, 100_000))
        await eventually(lambda: served.grpc.requests.used_bytes == len(BODY))
        halfway.cancel()
        await eventually(lambda: served.grpc.requests.used_bytes == 0)
