from __future__ import annotations

import asyncio

import pytest

from recipes import Cache, Changes, Client, Group
from recipes.testing import FaultProxy, compact, drop_connection
from tests.recipes.conftest import Connect
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

SECONDS = 30


async def told(changes: Changes, count: int) -> list[str]:
    found = []
    for _ in range(count):
        change = await changes.next(timeout=SECONDS)
        found.append(f"{change.kind} {change.key} {change.item.text}")
    return found


async def test_cache_mirrors_a_prefix_as_an_up_to_date_mapping(kv: Client) -> None:
    await kv.put("app/color", "red")
    await kv.put("apple", "x")
    async with Cache(kv, "app") as cache:
        assert list(cache) == ["app/color"]
        assert cache["app/color"].text == "red"
        assert "apple" not in cache
        assert cache.get("app/size") is None
        changes = cache.changes()
        written = await kv.put("app/size", "5")
        await cache.wait_for(lambda cache: cache.revision >= written.revision, timeout=SECONDS)
        assert [(item.key, item.text) for item in cache.values()] == [("app/color", "red"), ("app/size", "5")]
        assert list(dict(cache).items()) == cache.items() == [(item.key, item) for item in cache.values()]
        assert await told(changes, 1) == ["added app/size 5"]
        await kv.put("app/color", "blue")
        change = await changes.next(timeout=SECONDS)
        assert change.previous is not None
        assert (change.previous.text, change.item.text) == ("red", "blue")
        await kv.delete("app/color")
        assert await told(changes, 1) == ["removed app/color blue"]
        assert cache.stale_seconds == 0
        with pytest.raises(TimeoutError):
            await cache.wait_for(lambda _: False, timeout=0.01)
    # A closed cache can still be read.
    assert len(cache) == 1
    with pytest.raises(StopAsyncIteration):
        await changes.next()


async def test_lagging_cache_reader_gets_coalesced_changes(kv: Client) -> None:
    await kv.put("app/a", "1")
    await kv.put("app/gone", "1")
    async with Cache(kv, "app") as cache:
        reader = cache.changes()
        await kv.put("app/a", "2")
        await kv.put("app/b", "1")
        await kv.put("app/brief", "1")
        await kv.delete("app/brief")
        await kv.delete("app/gone")
        await kv.put("app/gone", "2")
        await kv.put("app/b", "2")
        last = await kv.put("app/a", "3")
        await cache.wait_for(lambda cache: cache.revision >= last.revision, timeout=SECONDS)
        assert await told(reader, 3) == ["changed app/gone 2", "added app/b 2", "changed app/a 3"]
        reader.close()


@pytest.mark.parametrize("compacted", [False, True])
async def test_cache_reports_changes_made_while_it_was_disconnected(
    endpoint: str, namespace: str, connect: Connect, compacted: bool
) -> None:
    other = await connect()
    await other.put("app/old", "1")
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        Cache(kv, "app") as cache,
        cache.changes() as changes,
    ):
        await other.put("app/first", "1")
        assert await told(changes, 1) == ["added app/first 1"]
        proxy.cut()
        await other.delete("app/old")
        await other.put("app/new", "1")
        if compacted:
            await compact(other)
        assert cache["app/old"].text == "1"
        proxy.restore()
        assert await told(changes, 2) == ["removed app/old 1", "added app/new 1"]
        drop_connection(kv)
        await other.put("app/new", "2")
        assert await told(changes, 1) == ["changed app/new 2"]


async def test_closing_a_cache_ends_its_change_iterators(kv: Client) -> None:
    cache = await Cache(kv, "app").open()

    async def read(changes: Changes) -> int:
        return len([change async for change in changes])

    readers = [asyncio.ensure_future(read(cache.changes())) for _ in range(2)]
    await kv.get("a round trip")
    await cache.close()
    assert await asyncio.wait_for(asyncio.gather(*readers), SECONDS) == [0, 0]
    assert not kv._core.watches._subscriptions


async def test_garbage_collected_cache_reader_is_unsubscribed(kv: Client) -> None:
    async with Cache(kv, "app") as cache, Group(kv, "workers").view() as view:
        kept = cache.changes()
        for number in range(3):
            reading = cache.changes()
            await kv.put("app/x", str(number))
            async for change in reading:
                assert change.item.text == str(number)
                break
            joins = view.changes()
            async with Group(kv, "workers").join(f"member-{number}"):
                async for join in joins:
                    assert join.kind in ("joined", "left")
                    break
            del reading, joins
        assert len(cache._readers) == 1
        assert len(view._cache._readers) == 0
        assert await told(kept, 1) == ["added app/x 2"]


async def test_a_cache_is_stale_if_the_outage_begins_before_its_watch_starts(endpoint: str, namespace: str) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=30) as kv:
        cache = Cache(kv, "app")
        # start() returns before the watch request is sent, so the cut comes first.
        await cache._mirror.start()
        proxy.cut()
        await eventually(lambda: cache.stale_seconds > 0)
        proxy.restore()
        await eventually(lambda: cache.stale_seconds == 0)
        await cache.close()
