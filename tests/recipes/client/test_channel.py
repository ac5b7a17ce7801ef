"""Failover and the unknown-outcome rule, through a proxy that fails on demand."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

import pytest

from kvserver.proto import lock_pb2
from recipes import Client, DeadlineExceededError, OutcomeUnknownError, Put, UnavailableError, Version
from recipes.client.transport.channel import FAILOVER_TIMEOUT_SECONDS_MIN
from recipes.testing import FaultProxy, drop_connection
from tests.recipes.conftest import Connect, free_port
from tests.support.etcd import GenuineEtcd, newest
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio


async def test_client_skips_dead_endpoints(endpoint: str, namespace: str) -> None:
    dead = f"127.0.0.1:{free_port()}"
    async with Client(f"{dead},{endpoint}", namespace=namespace) as kv:
        await kv.put("k", "v")
        assert await kv.get("k") is not None


async def test_reads_are_retried_after_a_lost_connection(endpoint: str, namespace: str) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        await kv.put("k", "v")
        proxy.hold_answers()
        reads = [asyncio.ensure_future(kv.get("k")) for _ in range(10)]
        # Let the tasks send their requests.
        await asyncio.sleep(0)
        proxy.drop()
        proxy.restore()
        assert [item.text for item in await asyncio.gather(*reads) if item] == ["v"] * 10


async def test_write_with_a_lost_response_is_not_retried(endpoint: str, namespace: str, connect: Connect) -> None:
    observer = await connect()
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        await kv.put("k", "first")
        async with observer.watch("k") as events:
            proxy.hold_answers()
            write = asyncio.ensure_future(kv.put("k", "second"))
            # The write has been applied, but the proxy still holds its response.
            assert (await events.next(60)).text == "second"
            proxy.drop()
            proxy.restore()
            with pytest.raises(OutcomeUnknownError, match="may or may not"):
                await write
            item = await kv.get("k")
            assert item is not None
            assert item.version == 2


async def test_only_read_only_txns_are_retried_after_a_lost_response(endpoint: str, namespace: str) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        await kv.put("k", "v")
        proxy.hold_answers()
        reading = asyncio.ensure_future(kv.txn(when=[Version("k") > 0]))
        writing = asyncio.ensure_future(kv.txn(when=[Version("k") == 0], then=[Put("k", "w")]))
        await asyncio.sleep(0)
        proxy.drop()
        proxy.restore()
        assert await reading
        with pytest.raises(OutcomeUnknownError):
            await writing


async def test_unsent_write_waits_for_the_server_and_is_applied_once(endpoint: str, namespace: str) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        await kv.get("k")
        proxy.cut()
        write = asyncio.ensure_future(kv.put("k", "v", timeout=10))
        done, _ = await asyncio.wait({write}, timeout=0.2)
        # If the write has already failed, the client sent it before it noticed the cut.
        if not done:
            proxy.restore()
            await write
            item = await kv.get("k")
            assert item is not None
            assert item.version == 1
        else:
            assert isinstance(write.exception(), OutcomeUnknownError)


async def test_timed_out_read_raises_deadline_exceeded_and_timed_out_write_outcome_unknown(
    endpoint: str, namespace: str
) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=0.3) as kv:
        await kv.put("k", "v", timeout=SECONDS_MAX)
        proxy.freeze()
        with pytest.raises(DeadlineExceededError) as caught:
            await kv.get("k")
        assert isinstance(caught.value, TimeoutError)
        with pytest.raises(OutcomeUnknownError):
            await kv.put("k", "w")
        proxy.restore()
        assert await kv.get("k", timeout=SECONDS_MAX) is not None


async def test_outage_raises_unavailable_and_the_client_recovers(endpoint: str, namespace: str) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=0.5) as kv:
        await kv.put("k", "v", timeout=SECONDS_MAX)
        proxy.cut()
        with pytest.raises(UnavailableError):
            # Loop, because the first read may still succeed on the connection that is about to break.
            while True:
                await kv.get("k")
        proxy.restore()
        assert await kv.get("k", timeout=SECONDS_MAX) is not None


async def test_client_fails_over_when_an_endpoint_dies(endpoint: str, namespace: str) -> None:
    async with (
        FaultProxy(endpoint) as one,
        FaultProxy(endpoint) as two,
        Client(f"{one.endpoint},{two.endpoint}", namespace=namespace) as kv,
    ):
        await kv.put("k", "v")
        used, other = (one, two) if one.connections else (two, one)
        used.cut()
        assert await kv.get("k") is not None
        assert other.connections == 1


async def test_connection_is_usable_after_a_cancelled_call(kv: Client) -> None:
    for _ in range(20):
        # The cancelled write may still be applied, now or later.
        task = asyncio.ensure_future(kv.put("cancelled", "v"))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    await kv.put("k", "w")
    item = await kv.get("k")
    assert item is not None
    assert item.text == "w"


async def test_client_reconnects_after_drop_connection(kv: Client) -> None:
    for number in range(5):
        await kv.put("k", str(number))
        drop_connection(kv)
        item = await kv.get("k")
        assert item is not None
        assert item.text == str(number)


@pytest.mark.slow
async def test_timed_out_calls_do_not_break_the_shared_connection() -> None:
    """After each timeout the client pings, and etcd ends connections that ping more often than every 5 s."""
    with GenuineEtcd(release=newest()) as etcd:
        async with Client(etcd.endpoint, timeout=30) as kv:
            held, patient, *others = [await kv.grant_lease(60) for _ in range(7)]

            def lock(lease: int, timeout: float) -> Awaitable[lock_pb2.LockResponse]:
                return kv.rpc.lock.lock(lock_pb2.LockRequest(name=b"jobs", lease=lease), timeout=timeout)

            await lock(held, 30)
            waiting = asyncio.ensure_future(lock(patient, 60))
            for lease in others:
                with pytest.raises(OutcomeUnknownError, match="deadline exceeded"):
                    await lock(lease, FAILOVER_TIMEOUT_SECONDS_MIN)
            for lease in (*others, held):
                await kv.revoke_lease(lease)
            assert (await waiting).key.startswith(b"jobs/")
