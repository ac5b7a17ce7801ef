"""Backlogs are counted: what the tools read and keep does not grow with them."""

from __future__ import annotations

import random

import pytest

from kvserver.proto import rpc_pb2
from kvserver.proto.conventions import prefix_end
from recipes import Client, Lock, Put, Queue
from recipes.ctl.inventory import locks
from recipes.ctl.inventory.backlogs import backlog, consumer_lag
from recipes.ctl.inventory.backlogs.backlog import Retained, count_retained, queue_backlog
from recipes.ctl.inventory.backlogs.consumer_lag import Lag, Shard, ShardRecord, read_lags
from recipes.ctl.inventory.live.timeline import Timeline
from recipes.ctl.inventory.reading import scanning
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.reading.scanning import KeyScan, sample_roles
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import TopicKeys
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.inventory.bulk_keys import fill
from tests.recipes.ctl.inventory.exported_metrics import SECONDS, exporting

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

PAGE = 20
MANY = 300


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scanning, "FIRST_PAGE_KEYS", PAGE)
    monkeypatch.setattr(scanning, "PAGE_KEYS", 2 * PAGE)
    monkeypatch.setattr(consumer_lag, "PAGE_KEYS", 2 * PAGE)
    monkeypatch.setattr("recipes.ctl.inventory.live.live_catalog.RECOUNT_FACTOR", 0)
    monkeypatch.setattr(backlog, "RETAINED_KEYS_MIN", PAGE)


BACKLOGS = (
    "queues/mail/ready/100/0000000000000007/{:04}",
    "queues/mail/delayed/09999999999999/100/{:04}",
    "queues/mail/dead/100/{:04}",
    "queues/mail/tries/{:04}",
    "work.results/thumbnails/{:04}",
    "topics/orders/{:08x}-1",
    "topics.dead/orders/billing/{:08x}-1",
    "once/import-{}/record",
    "plain/{:04}",
)


@pytest.mark.asyncio
async def test_metrics_exporter_counts_backlogs_without_holding_their_keys_in_memory(
    kv: Client, endpoint: str, namespace: str
) -> None:
    await fill(kv, (shape.format(number) for shape in BACKLOGS for number in range(MANY)))
    await kv.put("topics.groups/orders/billing/shards/0", ShardProgress(1).encode())
    async with Lock(kv, "plain/0150", ttl=600), exporting(endpoint, namespace) as exported:
        assert exported.values("queue_items") == [MANY, MANY, 0, MANY]
        await fill(kv, (shape.format(number) for shape in BACKLOGS for number in range(MANY, 2 * MANY)))
        await exported.reach("queue_items", 2 * MANY, 2 * MANY, 0, 2 * MANY)
        for metric in ("pool_results", "group_lag_messages", "group_failed_messages"):
            await exported.reach(metric, 2 * MANY)
        catalog = exported.survey.catalog
        kept = [
            part for kind in RecipeKind for one in catalog.all(kind) for part, keys in one.parts.items() for _ in keys
        ]
        assert kept == ["contenders", "shards"]
        for root in ("work.results/", "topics", "queues/"):
            await kv.delete(root, prefix=True)
        await exported.reach("pool_results")
        await exported.reach("group_lag_messages")
        await exported.reach("queue_items", 0, 0, 0, 0)


@pytest.mark.asyncio
@pytest.mark.parametrize("streams", [True, False])
async def test_batched_key_scan_yields_each_key_once_and_omits_a_skipped_prefix(kv: Client, streams: bool) -> None:
    keys = [f"{folder}/{number:03}" for folder in "abc" for number in range(100)]
    await fill(kv, keys)
    kv.rpc.streams_ranges = streams
    span = kv.namespace, prefix_end(kv.namespace)
    everything = [one.key async for batch in KeyScan(kv, span).batches() for one in batch]
    assert everything == [kv.namespace + key.encode() for key in keys]
    scan, seen = KeyScan(kv, span), list[bytes]()
    async for batch in scan.batches():
        if not seen:
            scan.skip(kv.namespace + b"a/")
            await kv.put("b/later", "is not of the scan's revision")
        seen += (one.key for one in batch)
    assert seen == everything[:PAGE] + everything[100:]


@pytest.mark.asyncio
@pytest.mark.parametrize("handled", [0, 150, 195])
async def test_consumer_group_lag_is_exact_for_backlogs_smaller_and_larger_than_one_read_page(
    kv: Client, handled: int
) -> None:
    keys, rng = TopicKeys("orders"), random.Random(7)
    hashes = [rng.getrandbits(32) for _ in range(200)]
    offsets = []
    for start in range(0, 200, 5):
        written = await kv.txn(then=[Put(f"{keys.messages}{one:08x}-1", "x") for one in hashes[start : start + 5]])
        offsets += [written.revision] * 5
    first = offsets[handled]
    progress = ShardProgress(first - 1, left=(first,), through=offsets[min(199, handled + 10)])
    shards = [Shard("a", 0, 1), *(Shard("b", number, 3) for number in range(3))]
    lags = await read_lags(kv, keys, dict.fromkeys(shards, ShardRecord(progress, first)))
    for shard in shards:
        own = (offset for one, offset in zip(hashes, offsets, strict=True) if one * shard.total >> 32 == shard.number)
        left = [offset for offset in own if offset == first or offset > progress.through]
        assert lags[shard] == Lag(len(left), min(left, default=0))


@pytest.mark.asyncio
async def test_queue_backlog_finds_the_oldest_unclaimed_item_across_all_priorities(kv: Client) -> None:
    queue = Queue(kv, "mail")
    await queue.put("claimed", priority=200)
    async with queue.consumer(ttl=600) as jobs:
        job = await jobs.claim(timeout=SECONDS)
        oldest = await queue.put("oldest", priority=200)
        for priority in (1, 100, 200, 999):
            await queue.put_many(["younger"] * 5, priority=priority)
        (item,) = [one async for one in kv.scan("queues/mail/ready/") if one.key.endswith(oldest)]
        assert (await queue_backlog(kv, "mail")).oldest_ready == item.create_revision
        await job.ack()


@pytest.mark.asyncio
async def test_unbounded_growth_check_flags_a_prefix_only_if_it_has_many_keys_without_a_lease(kv: Client) -> None:
    await fill(kv, (f"few/{number}" for number in range(PAGE - 1)))
    await fill(kv, (f"many/{number}" for number in range(PAGE)))
    lease = await kv.grant_lease(600)
    await fill(kv, (f"expiring/{number}" for number in range(PAGE)), lease)
    piles = [await count_retained(kv, prefix) for prefix in ("few/", "many/", "expiring/")]
    await kv.revoke_lease(lease)
    assert piles == [Retained(PAGE - 1, False), Retained(PAGE, True), Retained(PAGE, False)]


@pytest.mark.asyncio
async def test_namespaces_that_contain_queues_are_discovered_without_reading_every_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with EmbeddedNode() as node:
        async with Client(node.endpoint, timeout=SECONDS) as kv:
            shapes = ("a/{:04}", "b/" + BACKLOGS[0], "c/plain-{:04}", "d:{:04}", "e/users/{}/name")
            await fill(kv, (shape.format(number) for shape in shapes for number in range(MANY)))
            for namespace in ("c/", "z:"):
                await Queue(kv.namespaced(namespace), "mail").put("to ada")
            read, plain = 0, kv.rpc.kv.range

            async def counting(request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
                nonlocal read
                response = await plain(request)
                read += len(response.kvs)
                return response

            monkeypatch.setattr(kv.rpc.kv, "range", counting)
            assert {role.namespace for role in await sample_roles(kv, RecipeKind.QUEUE)} == {"b/", "c/", "z:"}
            assert 0 < read < MANY


@pytest.mark.asyncio
@pytest.mark.parametrize("keys_per_lease", [0, 10**9], ids=["by leases", "by a scan"])
async def test_inventory_finds_locks_among_many_unrelated_keys(
    kv: Client, monkeypatch: pytest.MonkeyPatch, keys_per_lease: int
) -> None:
    monkeypatch.setattr(locks, "SCAN_KEYS_MAX", PAGE)
    monkeypatch.setattr(locks, "KEYS_PER_LEASE", keys_per_lease)
    await fill(kv, (shape.format(number) for shape in ("b/{:016x}", BACKLOGS[0]) for number in range(MANY)))
    assert await locks.queues(kv) == []
    async with Lock(kv, "a", ttl=600), Lock(kv, "c", ttl=600), Lock(kv, "z", ttl=600):
        assert [queue.name for queue in await locks.queues(kv)] == ["a", "c", "z"]
        assert await locks.queues(kv, "b/") == []


def test_estimated_age_of_old_revisions_is_accurate_within_two_percent() -> None:
    timeline, end = Timeline(), 200_000
    for second in range(end + 1):
        timeline.saw(second + 1, second)
    for age in (10, 1000, 86_400, 190_000):
        span = timeline.when(end - age + 1)
        assert span is not None
        assert 0.98 * age <= end - span.before <= age
