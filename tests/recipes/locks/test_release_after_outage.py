"""A lock that was released during a long outage is free as soon as the store is back, unless work goes on under it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import pytest_asyncio

from recipes import Client, Election, Lock, Semaphore, Session, SessionLostError
from recipes.client import session as session_module
from recipes.client.transport import keepalive
from recipes.testing import FaultProxy
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

TTL = 3600
"""The store keeps the leases, as it does after a restart."""


class Outage:
    """A client whose connection can be cut for longer than its ordinary revocations are retried."""

    def __init__(self, proxy: FaultProxy, client: Client) -> None:
        self.client = client
        self.end = proxy.restore
        self._proxy = proxy

    def begin(self, *lost: Session) -> None:
        self._proxy.cut()
        for session in lost:
            session._clock.lose("no renewal succeeded")
            session._changed(session.state)

    async def release_a_lock(self, name: str) -> None:
        async with Lock(self.client, name, ttl=TTL, on_lost="event") as held:
            self.begin(held.session)


@pytest_asyncio.fixture
async def outage(endpoint: str, namespace: str, monkeypatch) -> AsyncIterator[Outage]:
    async def give_up(*_) -> bool:
        return False

    for module in (keepalive, session_module):
        monkeypatch.setattr(module, "revoke_quietly", give_up)
    monkeypatch.setattr(keepalive, "RECONNECT_SECONDS_MAX", 0.01)
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as client:
        yield Outage(proxy, client)


async def wait_for_names(kv: Client, *names: str) -> None:
    async def is_so() -> bool:
        return [item.key.partition("/")[0] for item in await kv.range("", prefix=True) if item.lease_id] == list(names)

    await eventually(is_so)


async def test_released_locks_are_free_when_the_store_is_back(kv: Client, outage: Outage, monkeypatch) -> None:
    monkeypatch.setattr(keepalive, "CONCURRENT_REVOCATIONS_MAX", 2)
    holders = [Lock(outage.client, name, ttl=TTL) for name in "abc"] + [Semaphore(outage.client, "d", 2, ttl=TTL)]
    handles = [await holder.acquire() for holder in holders]
    leadership = await Election(outage.client, "e", ttl=TTL).campaign()
    # One of the leases has ended in the store too.
    await kv.revoke_lease(handles[0].session.lease_id)
    outage.begin(*(held.session for held in (*handles, leadership)))
    assert not any([await leadership.resign(), *[await holder.release() for holder in holders[::-1]]])
    outage.end()
    await wait_for_names(kv)
    await outage.release_a_lock("second-outage")
    outage.end()
    await wait_for_names(kv)


async def test_revocation_is_retried_until_the_store_responds(kv: Client, outage: Outage, monkeypatch) -> None:
    unary = keepalive.KeepaliveHub._try_revoke
    results = []

    async def record(hub, lease_id: int) -> bool:
        hub._channel._timeout = 0.01 if len(results) < 2 else SECONDS_MAX
        results.append(await unary(hub, lease_id))
        return results[-1]

    monkeypatch.setattr(keepalive.KeepaliveHub, "_try_revoke", record)
    await outage.release_a_lock("a")
    await eventually(lambda: len(results) >= 2)
    outage.end()
    await wait_for_names(kv)
    assert results[:2] == [False, False]


async def test_waiter_that_gave_up_leaves_its_queue(kv: Client, outage: Outage) -> None:
    async with Lock(kv, "a"):
        waiting = asyncio.create_task(Lock(outage.client, "a", ttl=TTL).acquire())
        await wait_for_names(kv, "a", "a")
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        await wait_for_names(kv, "a")


async def test_unreleased_lock_and_shared_session_keep_their_keys(kv: Client, outage: Outage) -> None:
    held = await Lock(outage.client, "held", ttl=TTL).acquire()
    async with Session(outage.client, ttl=TTL) as session:
        await outage.client.put("shared/claim", "", lease=session)
        outage.begin(held.session, session)
    outage.end()
    await outage.release_a_lock("released")
    outage.end()
    await wait_for_names(kv, "held", "shared")
    for kept in (held.session, session):
        await kv.revoke_lease(kept.lease_id)


async def test_lost_lock_is_kept_until_the_thread_of_its_holder_returns(kv: Client, outage: Outage) -> None:
    has_begun, may_return = threading.Event(), threading.Event()

    async def lose(session: Session) -> None:
        await eventually(has_begun.is_set)
        outage.begin(session)

    try:
        with suppress(SessionLostError):
            async with Lock(outage.client, "working", ttl=TTL) as held:
                losing = asyncio.ensure_future(lose(held.session))
                await asyncio.to_thread(lambda: has_begun.set() or may_return.wait(SECONDS_MAX))
        await losing
        outage.end()
        await outage.release_a_lock("released")
        outage.end()
        await wait_for_names(kv, "working")
    finally:
        may_return.set()
    await wait_for_names(kv)


async def test_revocation_is_not_retried_once_the_store_has_responded(kv: Client) -> None:
    hub = kv._core.keepalives(own_thread=False)
    async with Session(kv) as session:
        # The store accepts the first request, and rejects the second, because the lease is gone.
        assert [await hub._try_revoke(session.lease_id) for _ in range(2)] == [True, True]
