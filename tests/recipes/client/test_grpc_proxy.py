"""Behind ``etcd grpc-proxy``, which numbers watches itself, and answers their creations in any order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes import Cache, Client, CompactedError, Lock, Session, SessionState
from recipes.testing import compact, drop_connection
from tests.recipes.conftest import not_through_proxy
from tests.support.grpcproxy import GrpcProxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, not_through_proxy("would stand behind another one here")]

SECONDS = 30


@pytest_asyncio.fixture
async def proxied(endpoint: str, namespace: str) -> AsyncIterator[Client]:
    with GrpcProxy(endpoint) as proxy:
        async with Client(proxy.endpoint, namespace=namespace, timeout=30) as client:
            yield client


async def test_watches_through_grpc_proxy_each_get_their_own_events(proxied: Client, kv: Client) -> None:
    names = [f"k{number}" for number in range(12)]
    # All watches are requested before the first response arrives.
    watchers = {name: proxied.watch(name) for name in names}
    # This watch is closed while it is still being created.
    watchers["k0"].close()
    for name in names[1:]:
        await watchers[name].started()
    for round_number in range(2):
        for name in names:
            await kv.put(name, f"{name} {round_number}")
        for name in names[1:]:
            event = await watchers[name].next(SECONDS)
            assert (event.key, event.text) == (name, f"{name} {round_number}")
        drop_connection(proxied)
    watchers["k1"].close()
    async with proxied.watch("k1") as again:
        await kv.put("k1", "last")
        assert (await again.next(SECONDS)).text == "last"


async def test_watch_through_grpc_proxy_has_no_gaps_or_duplicates_across_reconnects(
    proxied: Client, kv: Client
) -> None:
    first = await kv.put("app/0", "0")
    async with (
        proxied.watch("app/", prefix=True, start_revision=first.revision) as events,
        proxied.watch("app/", prefix=True, start_revision=first.revision) as same,
        Cache(proxied, "app") as cache,
    ):
        for number in range(1, 40):
            await kv.put(f"app/{number}", str(number))
            if number % 10 == 0:
                drop_connection(proxied)
        for watcher in (events, same):
            assert [(await watcher.next(SECONDS)).text for _ in range(40)] == [str(number) for number in range(40)]
        await cache.wait_for(lambda cache: len(cache) == 40, timeout=SECONDS)


async def test_watch_of_a_compacted_revision_raises_through_grpc_proxy(proxied: Client, kv: Client) -> None:
    first = await kv.put("k", "1")
    await kv.put("k", "2")
    await compact(kv)
    # Repeat, because the proxy merges later watches into the first one, which has already ended.
    for _ in range(3):
        with pytest.raises(CompactedError):
            await proxied.watch("k", start_revision=first.revision).next(SECONDS)


async def test_session_stays_connected_although_grpc_proxy_delays_renewals(proxied: Client) -> None:
    """The proxy answers a renewal up to a third of the ttl later, with its own next one.

    It renews on a grid of half seconds. With this ttl a renewal needs the grace, and then has 0.8 s to spare.
    """
    states: list[SessionState] = []
    async with Session(proxied, ttl=5) as session:
        session.add_listener(states.append)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(session.lost.wait(), 9)
        assert states == []


async def test_session_tolerates_late_lease_renewals_only_behind_a_grpc_proxy(proxied: Client, kv: Client) -> None:
    for client, grace in ((proxied, 1.0), (kv, 0.0)):
        async with Session(client, ttl=9, tied_to_loop=True) as session:
            hub = session._hub()
            session.probe()
            await eventually(lambda hub=hub: hub._detecting is not None and hub._detecting.done())
            assert session._clock.grace == grace


async def test_lock_is_exclusive_between_direct_and_grpc_proxy_clients(proxied: Client, kv: Client) -> None:
    inside = 0

    async def work(client: Client) -> None:
        nonlocal inside
        for _ in range(3):
            async with Lock(client, "jobs", ttl=30):
                inside += 1
                assert inside == 1
                await client.put("progress", "")
                inside -= 1

    await asyncio.wait_for(asyncio.gather(*(work(client) for client in (proxied, kv, proxied, kv))), SECONDS)
