"""A store that was wiped, or restored from a backup, comes back at the same address: who follows it gets to know."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass

import pytest
import pytest_asyncio

from recipes import (
    Cache,
    Client,
    CompactedError,
    Election,
    Group,
    HotConfig,
    Message,
    Registry,
    StoreReplacedError,
    Topic,
)
from recipes._core.mirror import prefix_mirror
from recipes.client.transport import watch
from recipes.client.transport.store_identity import VALUE_BYTES_MAX, StoreChange, StoreIdentity
from recipes.testing import EmbeddedNode, FaultProxy, compact
from tests.support.etcd import GenuineEtcd

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 60


@dataclass
class Settings:
    size: int = 0


@pytest.fixture(params=["etcd", "kvserver"])
def stores(request: pytest.FixtureRequest) -> Iterator[tuple[str, str]]:
    """Two servers, each with a store of its own that begins at revision 1."""
    kind = GenuineEtcd if request.param == "etcd" else EmbeddedNode
    with kind() as old, kind() as new:
        yield old.endpoint, new.endpoint


@pytest_asyncio.fixture
async def proxy(stores: tuple[str, str]) -> AsyncIterator[FaultProxy]:
    async with FaultProxy(stores[0]) as proxy:
        yield proxy


async def advance(kv: Client, writes: int) -> None:
    for number in range(writes):
        await kv.put("fill", str(number))


@pytest.mark.parametrize("passed", [False, True], ids=["lower", "already higher"])
@pytest.mark.usefixtures("short_removal_grace")
async def test_views_resync_and_watches_raise_when_the_store_is_replaced(
    stores: tuple[str, str], proxy: FaultProxy, passed: bool
) -> None:
    async with Client(stores[0], timeout=30) as old, Client(stores[1], timeout=30) as new, Client(proxy.endpoint) as kv:
        for name in ("gone", "same", "x"):
            await old.put(f"app/{name}", "1")
            # The filler writes give app/same the same revision in both stores.
            await new.put("app/same" if name == "same" else "fill", "1")
        await old.put("config", '{"size": 1}')
        await advance(old, 10)
        async with (
            Registry(old).register("web", "10.0.0.1:80"),
            Group(old, "workers").join("ada"),
            Election(old, "boss").lead("ada"),
            Cache(kv, "app") as cache,
            Registry(kv).discover("web") as web,
            Group(kv, "workers").view() as view,
            HotConfig(kv, "config", model=Settings) as config,
            kv.watch("app/", prefix=True) as events,
            kv.watch("nothing") as silent,
        ):
            changes, leaders = cache.changes(), Election(kv, "boss").observe()
            leader = await anext(leaders)
            assert leader is not None
            assert leader.text == "ada"
            await new.put("app/x", "2")
            await new.put("config", '{"size": 2}')
            await advance(new, 60 if passed else 0)
            async with (
                Registry(new).register("web", "10.0.0.2:80"),
                Group(new, "workers").join("bob"),
                Election(new, "boss").lead("bob"),
            ):
                proxy.redirect(stores[1])
                for watcher in (events, silent):
                    with pytest.raises(StoreReplacedError, match="read the current state and watch from there"):
                        await watcher.next(timeout=SECONDS)
                await cache.wait_for(lambda cache: list(cache) == ["app/same", "app/x"], timeout=SECONDS)
                assert cache["app/x"].text == "2"
                told = [await changes.next(timeout=SECONDS) for _ in range(2)]
                assert {(change.kind, change.key) for change in told} == {("removed", "app/gone"), ("changed", "app/x")}
                await web.wait_for(
                    lambda web: [one.address for one in web.instances] == ["10.0.0.2:80"], timeout=SECONDS
                )
                await view.wait_for(lambda view: [member.id for member in view.members] == ["bob"], timeout=SECONDS)
                await config.wait_for(lambda settings: settings.size == 2, timeout=SECONDS)
                async with asyncio.timeout(SECONDS):
                    while (leader := await anext(leaders)) is None or leader.text != "bob":
                        pass
                # From here on, new watches and the cache work normally on the new store.
                async with kv.watch("app/", prefix=True) as events:
                    await new.put("app/x", "3")
                    assert (await events.next(SECONDS)).text == "3"
                await cache.wait_for(lambda cache: cache["app/x"].text == "3", timeout=SECONDS)
                assert (cache.stale_seconds, web.stale_seconds) == (0, 0)
            await leaders.aclose()


async def test_view_gets_a_change_that_a_restored_store_made_below_the_resumed_revision(
    stores: tuple[str, str], proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    async with Client(stores[0], timeout=30) as old, Client(stores[1], timeout=30) as new, Client(proxy.endpoint) as kv:
        for store in (old, new):
            await store.put("app/x", "in the backup")
        await advance(old, 3)
        await new.put("app/x", "after the restore")
        await advance(new, 3)
        # Once the second watch has started, so has the cache's, which was requested earlier on the same stream.
        async with Cache(kv, "app") as cache, kv.watch("app/"):
            proxy.redirect(stores[1])
            await cache.wait_for(lambda cache: cache["app/x"].text == "after the restore", timeout=SECONDS)


async def test_view_notices_that_a_restored_store_deleted_another_key_than_the_original(
    stores: tuple[str, str], proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    async with Client(stores[0], timeout=30) as old, Client(stores[1], timeout=30) as new, Client(proxy.endpoint) as kv:
        for store, deleted in ((old, "app/a"), (new, "app/b")):
            for key in ("app/a", "app/b", "app/newest"):
                await store.put(key, "in the backup")
            await store.delete(deleted)
        # Once the second watch has started, so has the cache's, which was requested earlier on the same stream.
        async with Cache(kv, "app") as cache, kv.watch("app/"):
            proxy.redirect(stores[1])
            await cache.wait_for(lambda cache: "app/a" in cache and "app/b" not in cache, timeout=SECONDS)


@pytest.mark.parametrize("passed", [False, True], ids=["lower", "already higher"])
async def test_topic_subscribers_report_a_gap_and_resume_when_the_server_data_is_replaced(
    stores: tuple[str, str], proxy: FaultProxy, passed: bool
) -> None:
    async with Client(stores[0], timeout=30) as old, Client(stores[1], timeout=30) as new, Client(proxy.endpoint) as kv:
        offset = await Topic(old, "orders").publish("old")
        await advance(old, 10)
        handled: asyncio.Queue[str] = asyncio.Queue()

        async def handle(message: Message) -> None:
            await handled.put(message.text)

        async with (
            Topic(kv, "orders").subscribe(after=offset - 1) as subscriber,
            asyncio.timeout(SECONDS),
        ):
            group = asyncio.create_task(
                Topic(kv, "orders").consume("billing", shards=2, replay=False, ttl=2).run(handle)
            )
            messages = subscriber.messages()
            assert (await anext(messages)).text == "old"
            while not await old.range("topics.groups/orders/billing/shards/", prefix=True):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await Topic(new, "orders").publish("new")
            await advance(new, 60 if passed else 0)
            proxy.redirect(stores[1])
            assert (await anext(messages)).text == "new"
            assert subscriber.last_gap is not None
            assert subscriber.last_gap.trimmed == 0
            assert await handled.get() == "new"
            await Topic(new, "orders").publish("newer")
            assert (await anext(messages)).text == "newer"
            assert await handled.get() == "newer"
            group.cancel()
            await asyncio.wait([group])


async def test_idle_watch_raises_compacted_error_when_the_store_is_replaced_by_one_at_a_higher_revision(
    stores: tuple[str, str], proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    learned = asyncio.Event()
    learn_record = StoreIdentity.learn_record

    async def learn_and_tell(self: StoreIdentity, key: bytes, range_end: bytes) -> None:
        await learn_record(self, key, range_end)
        learned.set()

    monkeypatch.setattr(StoreIdentity, "learn_record", learn_and_tell)
    monkeypatch.setattr(watch, "LEARN_SECONDS", 0)
    async with Client(stores[0], timeout=30) as old, Client(stores[1], timeout=30) as new, Client(proxy.endpoint) as kv:
        await old.put("elsewhere", "1")
        await advance(new, 10)
        async with kv.watch("app/", prefix=True) as events:
            await asyncio.wait_for(learned.wait(), SECONDS)
            proxy.redirect(stores[1])
            with pytest.raises(CompactedError):
                await events.next(timeout=SECONDS)


async def test_client_detects_a_replaced_store_but_not_a_compacted_one_as_a_different_store(
    stores: tuple[str, str],
) -> None:
    async with Client(stores[0], timeout=30) as kv, Client(stores[1], timeout=30) as other:
        await kv.put("k", "1")
        await advance(kv, 5)
        await advance(other, 2)
        identity, elsewhere = (StoreIdentity(client._core.channel) for client in (kv, other))
        # No change is reported, because the client has recorded nothing about the store yet.
        assert await identity.check([b"k"]) is StoreChange.NONE

        async def check() -> tuple[StoreChange, StoreChange]:
            elsewhere.revision, elsewhere.record = identity.revision, identity.record
            return await identity.check([b"k"]), await elsewhere.check([b"k"])

        await identity.learn_record(b"k", b"")
        assert identity.record is not None
        assert await check() == (StoreChange.NONE, StoreChange.REWOUND)
        # The key that identifies the store is deleted, but can still be read at its old revision.
        await kv.delete("k")
        assert await check() == (StoreChange.NONE, StoreChange.REWOUND)
        await advance(kv, 5)
        # After the compaction that key cannot be read, so only the revision distinguishes the stores.
        await compact(kv)
        identity.saw((await kv.range("k")).revision)
        assert await check() == (StoreChange.NONE, StoreChange.REWOUND)
        await advance(other, 20)
        assert await check() == (StoreChange.NONE, StoreChange.REWOUND)

        large = await kv.put("large", "x" * (VALUE_BYTES_MAX + 1))
        identity.forget()
        await identity.learn_record(b"large", b"")
        identity.saw(large.revision)
        assert await check() == (StoreChange.NONE, StoreChange.REWOUND)
