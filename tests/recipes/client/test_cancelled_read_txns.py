"""etcd 3.5.1 dies when a txn of reads is cancelled while it reads; the client spares it that."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.wire import client as wire
from recipes import Client, Get, Put
from recipes.client.transport import connection_pool
from recipes.testing import EmbeddedNode, FaultProxy
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio

KEYS = 1000
LONG_READS = [Get("k", prefix=True, sort_by="value", limit=1)] * 30


async def fill(kv: Client) -> None:
    for first in range(0, KEYS, 100):
        await kv.txn(then=[Put(f"k{number}", "v") for number in range(first, first + 100)])


async def under_way(kv: Client) -> asyncio.Task[object]:
    """Return a long txn that the server has got."""
    reading = asyncio.ensure_future(kv.txn(then=LONG_READS))
    # Let the task send its request.
    await asyncio.sleep(0)
    await kv.get("behind it")
    return reading


@pytest.mark.slow
async def test_cancelling_a_read_txn_does_not_crash_the_server(kv: Client) -> None:
    await fill(kv)
    for _ in range(5):
        reading = await under_way(kv)
        reading.cancel()
        await asyncio.wait({reading})
    assert (await kv.txn(then=LONG_READS)).range(0).count == KEYS


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_closing_a_client_during_a_read_txn_does_not_crash_the_server(
    kv: Client, endpoint: str, namespace: str, is_cancelled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wire, "FINISH_SECONDS_MAX", SECONDS_MAX)
    monkeypatch.setattr(connection_pool, "CLOSE_SECONDS_MAX", SECONDS_MAX)
    await fill(kv)
    for _ in range(5):
        async with Client(endpoint, namespace=namespace, timeout=SECONDS_MAX) as leaving:
            await leaving.get("connects")
            reading = await under_way(leaving)
            if is_cancelled:
                reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
    assert (await kv.txn(then=LONG_READS)).range(0).count == KEYS


@pytest.mark.slow
async def test_read_txn_abandoned_for_an_earlier_response_does_not_crash_the_server(kv: Client) -> None:
    await fill(kv)
    for _ in range(5):
        reading = await under_way(kv)
        connection = await kv._core.channel.connection(SECONDS_MAX)
        for call in connection.unanswered(connection.last_call):
            call.answer(b"")
        await reading
    assert (await kv.txn(then=LONG_READS)).range(0).count == KEYS


async def test_cancelled_read_txn_and_client_close_do_not_wait_for_a_silent_server(node: EmbeddedNode) -> None:
    async with (
        asyncio.timeout(SECONDS_MAX),
        FaultProxy(node.endpoint) as proxy,
        Client(proxy.endpoint, timeout=10 * SECONDS_MAX) as kv,
    ):
        await kv.get("connects")
        proxy.hold_answers()
        reading = asyncio.ensure_future(kv.txn(then=LONG_READS))
        await asyncio.sleep(0)
        reading.cancel()
        await asyncio.wait({reading})
        assert reading.cancelled()
