"""Limits of time while the servers are away or silent, and that nothing is left behind afterwards."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any

import pytest
import pytest_asyncio

from recipes import (
    AcquireTimeoutError,
    Client,
    Election,
    Lock,
    MultiLock,
    RWLock,
    Semaphore,
    Session,
    UnavailableError,
)
from recipes.testing import FaultProxy
from tests.recipes.conftest import Connect
from tests.recipes.leases import in_use
from tests.recipes.timeouts import short_timeout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

TTL = 600
PATIENCE = 60.0
"""The client's timeout. What lasts as long as that, or as the ttl, has not kept its limit."""

ON_TIME = 10.0
"""Far above the limits given here, on a busy machine too, and far below the others."""


@pytest_asyncio.fixture
async def proxy(endpoint: str) -> AsyncIterator[FaultProxy]:
    async with FaultProxy(endpoint) as between:
        yield between


@pytest.fixture(params=["away", "silent"])
def fail(proxy: FaultProxy, request: pytest.FixtureRequest) -> Callable[[], None]:
    """Makes the servers refuse connections, or swallow everything."""
    return proxy.cut if request.param == "away" else proxy.freeze


def patient(proxy: FaultProxy, namespace: str) -> Client:
    return Client(proxy.endpoint, namespace=namespace, timeout=PATIENCE)


async def gone(kv: Client, leases: set[int]) -> None:
    """Wait until no lease but these is left; with the leases go the keys."""
    async with asyncio.timeout(30):
        while in_use(await kv.leases()) - leases:  # noqa: ASYNC110 - only the server knows
            await asyncio.sleep(0.02)


ACQUIRE: dict[str, Callable[[Client], Awaitable[object]]] = {
    "lock": lambda kv: Lock(kv, "x", ttl=TTL).acquire(timeout=0.2),
    "number": lambda kv: Lock(kv, "x", ttl=TTL).acquire(0.2),
    "semaphore": lambda kv: Semaphore(kv, "x", 2, ttl=TTL).acquire(timeout=0.2),
    "reader": lambda kv: RWLock(kv, "x", ttl=TTL).read_lock().acquire(timeout=0.2),
    "several": lambda kv: MultiLock(kv, ["x", "y"], ttl=TTL).acquire(timeout=0.2),
    "election": lambda kv: Election(kv, "x", ttl=TTL).campaign(timeout=0.2),
    "outside": lambda kv: limited(Lock(kv, "x", ttl=TTL).acquire()),
    "session": lambda kv: limited(Session(kv, ttl=TTL).open()),
}


async def limited(work: Awaitable[object]) -> None:
    async with asyncio.timeout(0.2):
        await work


@pytest.mark.parametrize("acquire", ACQUIRE.values(), ids=ACQUIRE)
async def test_acquire_timeout_is_honoured_during_an_outage(
    proxy: FaultProxy,
    fail: Callable[[], None],
    namespace: str,
    connect: Connect,
    acquire: Callable[[Client], Awaitable[object]],
) -> None:
    observer = await connect()
    leases = in_use(await observer.leases())
    async with patient(proxy, namespace) as kv:
        await kv.get("connected")
        fail()
        began = time.monotonic()
        with pytest.raises(TimeoutError):
            await acquire(kv)
        assert time.monotonic() - began < ON_TIME
        proxy.drop()
        proxy.restore()
        await gone(observer, leases)


async def test_queued_lock_acquire_honours_timeout_and_cancellation(
    proxy: FaultProxy, fail: Callable[[], None], namespace: str, connect: Connect
) -> None:
    observer = await connect()
    leases = in_use(await observer.leases())
    async with patient(proxy, namespace) as kv, Lock(observer, "x") as held:

        async def names_the_holder() -> bool:
            # The error cannot name the holder if the timeout expires before the contender has joined the queue.
            with pytest.raises(AcquireTimeoutError) as raised:
                await Lock(kv, "y", ttl=TTL).acquire(timeout=0.2)
            return "it is held by ada" in str(raised.value)

        async with Lock(observer, "y", owner="ada"):
            await eventually(names_the_holder)
        waiting = asyncio.ensure_future(Lock(kv, "x", ttl=TTL).acquire())
        async with observer.watch("x", prefix=True, start_revision=held.fencing_token) as events:
            while (await events.next(30)).key == held.key:
                pass
        fail()
        waiting.cancel()
        done, _ = await asyncio.wait({waiting}, timeout=ON_TIME)
        assert done
        proxy.drop()
        proxy.restore()
        await gone(observer, leases | {held.session.lease_id})


HOLD: dict[str, Callable[[Client], AbstractAsyncContextManager[Any]]] = {
    "session": lambda kv: Session(kv, ttl=TTL),
    "lock": lambda kv: Lock(kv, "x", ttl=TTL),
    "semaphore": lambda kv: Semaphore(kv, "x", 2, ttl=TTL),
    "election": lambda kv: Election(kv, "x", ttl=TTL).lead("me"),
}


@pytest.mark.parametrize("hold", HOLD.values(), ids=HOLD)
async def test_lock_release_honours_the_deadline_and_cleans_up_in_the_background(
    proxy: FaultProxy,
    fail: Callable[[], None],
    namespace: str,
    connect: Connect,
    hold: Callable[[Client], AbstractAsyncContextManager[Any]],
) -> None:
    observer = await connect()
    leases = in_use(await observer.leases())
    async with patient(proxy, namespace) as kv:
        began = time.monotonic()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as limit, hold(kv):
                fail()
                began = time.monotonic()
                limit.reschedule(asyncio.get_running_loop().time() + 0.2)
                await asyncio.Event().wait()
        assert time.monotonic() - began < ON_TIME
        assert len(in_use(await observer.leases()) - leases) == 1
        proxy.drop()
        proxy.restore()
        await gone(observer, leases)


async def test_lock_acquire_without_a_timeout_fails_at_the_client_timeout_in_an_outage(
    proxy: FaultProxy, fail: Callable[[], None], namespace: str
) -> None:
    async with patient(proxy, namespace) as kv, AsyncExitStack() as holding:
        await holding.enter_async_context(Lock(kv, "x", ttl=TTL))
        session = await holding.enter_async_context(Session(kv, ttl=TTL))
        fail()
        began = time.monotonic()
        with short_timeout(kv, 0.3):
            with pytest.raises(Exception, match=r".") as caught:
                await Lock(kv, "y", session=session).acquire()
            assert not isinstance(caught.value, AcquireTimeoutError)
            await holding.aclose()
        assert time.monotonic() - began < ON_TIME
        proxy.drop()
        proxy.restore()


async def test_lock_acquire_with_its_own_timeout_outwaits_the_client_timeout_in_an_outage(
    proxy: FaultProxy, namespace: str, connect: Connect
) -> None:
    proxy.cut()
    async with patient(proxy, namespace) as kv:
        with short_timeout(kv, 0.1):
            with pytest.raises(UnavailableError):
                await Lock(kv, "x").acquire()
            acquiring = asyncio.ensure_future(Lock(kv, "x", timeout=PATIENCE).__aenter__())
            done, _ = await asyncio.wait({acquiring}, timeout=1)
        assert not done
        proxy.restore()
        held = await asyncio.wait_for(acquiring, 30)
        assert not held.lost.is_set()
        await held.session.close()


async def test_cancelled_session_open_stops_retrying(proxy: FaultProxy, namespace: str) -> None:
    proxy.cut()
    async with Client(proxy.endpoint, namespace=namespace) as kv:
        opening = asyncio.ensure_future(Session(kv, ttl=2).open(timeout=TTL))
        await asyncio.wait({opening}, timeout=0.1)
        opening.cancel()
        await asyncio.wait({opening})
        async with asyncio.timeout(ON_TIME):
            while kv._core.unfinished:  # noqa: ASYNC110 - nobody tells
                await asyncio.sleep(0.02)


async def test_closing_the_client_cancels_background_cleanup(
    proxy: FaultProxy, namespace: str, connect: Connect
) -> None:
    observer = await connect()
    kv = patient(proxy, namespace)
    lock = Lock(kv, "x", ttl=TTL)
    held = await lock.acquire()
    proxy.freeze()
    releasing = asyncio.ensure_future(lock.release())
    await asyncio.sleep(0)
    releasing.cancel()
    await asyncio.wait({releasing})
    assert len(kv._core.unfinished) == 1
    began = time.monotonic()
    await kv.close()
    assert time.monotonic() - began < ON_TIME
    assert not kv._core.unfinished
    await observer.revoke_lease(held.session)


async def test_late_write_of_a_cancelled_lock_acquire_is_deleted_without_ending_the_session(
    proxy: FaultProxy, namespace: str, connect: Connect
) -> None:
    observer = await connect()
    async with patient(proxy, namespace) as kv, Session(kv, ttl=TTL) as session:
        async with observer.watch("x", prefix=True) as events:
            proxy.hold_requests()
            acquiring = asyncio.ensure_future(Lock(kv, "x", session=session).acquire())
            # Give the acquire time to send its request.
            await asyncio.wait({acquiring}, timeout=0.1)
            acquiring.cancel()
            await asyncio.wait({acquiring})
            proxy.drop()
            proxy.restore()
            # The cancelled acquire repeats its write to learn the outcome, and then deletes the key.
            repeated = await events.next(30)
            assert (await events.next(30)).is_delete
            # Simulate the original request arriving late, from the buffers of the broken connection.
            await observer.put(repeated.key, "late", lease=session)
            assert not (await events.next(30)).is_delete
            assert (await events.next(30)).is_delete
        assert session.remaining > 0
