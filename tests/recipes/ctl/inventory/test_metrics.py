"""The survey and its metrics, beside the recipes themselves."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack

import pytest
from prometheus_client import generate_latest
from pydantic import BaseModel

from recipes import Client, ConfigStore, Cron, HotConfig, Lock, Queue, Registry, RWLock, Semaphore, Topic, Work
from recipes.ctl.inventory.backlogs.topics import read_groups
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.pubsub.consumer_group.admin.steering import pause_group
from recipes.pubsub.keys import TopicKeys
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.inventory.exported_metrics import HOUR, SECONDS, Exported, exported, exporting
from tests.recipes.pubsub.groups import take
from tests.recipes.pubsub.small_topics import CAPACITY, create_group, fill, payload, shrink_topics
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

__all__ = ["exported"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.mark.parametrize("inner", ["eu/shop/", "shop:", "services/web/"])
async def test_queue_metrics_count_items_by_state(kv: Client, exported: Exported, namespace: str, inner: str) -> None:
    queue = Queue(kv.namespaced(inner), "mail", max_tries=1)
    await queue.put("tomorrow", delay=24 * HOUR)
    await queue.put("now")
    await exported.reach("queue_items", 1, 1, 0, 0, prefix=namespace + inner, name="mail")
    # The exporter's clock is an hour ahead, but the age follows it only when no recount of the queue is pending.
    await eventually(lambda: exported.values("queue_oldest_waiting_seconds")[0] >= HOUR)
    async with queue.consumer(ttl=600) as jobs:
        job = await jobs.claim(timeout=SECONDS)
        await exported.reach("queue_items", 0, 1, 1, 0)
        assert exported.values("queue_oldest_waiting_seconds") == [0]
        assert exported.values("queue_oldest_claim_seconds")[0] >= HOUR
        await job.nack("no such user")
        await exported.reach("queue_items", 0, 1, 0, 1)
        idle = asyncio.ensure_future(jobs.claim(timeout=SECONDS))
        await exported.reach("queue_idle_consumers", 1)
        assert exported.values("locks") == [0]
        await queue.retry()
        await (await idle).ack()
    await queue.put("due soon: no write announces it", delay=1.5)
    await exported.reach("queue_items", 1, 1, 0, 0)


async def test_queue_metrics_count_per_worker_queues_under_their_worker_pool(kv: Client, exported: Exported) -> None:
    work = Work(kv, "thumbnails", max_tries=1)
    await Queue(kv, "mail@eu").put("not an inbox")
    await work.submit("cat.png", worker="ada")
    await work.submit("dog.png", worker="bob")
    async with work.worker("ada", ttl=600) as ada:
        await (await ada.next(timeout=SECONDS)).nack("no such file")
        await exported.reach("queue_items", 1, 0, 0, 1, name="thumbnails")
    await eventually(lambda: not exported.survey.catalog.all(RecipeKind.POOL))
    await exported.reach("queue_items", 1, 1, state="waiting")
    assert exported.values("queue_items", name="mail@eu", state="waiting") == [1]
    assert b"thumbnails@" not in generate_latest(exported.registry)


async def test_consumer_group_metrics_report_lag_and_dead_letters(
    kv: Client, exported: Exported, namespace: str
) -> None:
    topic = Topic(kv, "orders")
    for number in range(9):
        await topic.publish(f"order {number}")
    async with topic.consume("billing", shards=4, max_tries=1, ttl=600) as group:
        await exported.reach("group_lag_messages", 9, group="billing")
        slow, bad, *good = [await group.next(timeout=SECONDS) for _ in range(9)]
        await asyncio.gather(bad.nack("no such order"), *(one.ack() for one in good))
        await exported.reach("group_lag_messages", 1)
        await exported.reach("group_failed_messages", 1)
        assert exported.values("group_lag_seconds")[0] >= HOUR
        assert exported.values("locks") == [0]
        assert exported.concerns() == [f"Group billing has 1 dead letter in orders of {namespace}"]
        await slow.ack()
        await exported.reach("group_lag_seconds", 0)


@pytest.mark.parametrize(("replay", "waiting"), [(True, 2), (False, 1)])
async def test_group_that_has_never_owned_a_shard_is_stuck(
    kv: Client, exported: Exported, replay: bool, waiting: int
) -> None:
    topic = Topic(kv, "orders")
    await topic.publish("before")
    async with topic.consume("billing", replay=replay):
        pass
    # The member may have taken a shard before it left, so delete any shard records.
    await kv.delete("topics.groups/orders/billing/shards/", prefix=True)
    await topic.publish("after")
    await exported.reach("group_stuck", 1)
    (group,) = await read_groups(kv, TopicKeys("orders"))
    assert (group.state.name, group.state.waiting) == ("no member", waiting)


async def test_paused_group_is_not_stuck(kv: Client, exported: Exported) -> None:
    topic = Topic(kv, "orders")
    async with topic.consume("billing"):
        pass
    await topic.publish("waiting")
    await exported.reach("group_stuck", 1)
    await pause_group(kv, TopicKeys("orders"), "billing")
    await exported.reach("group_paused", 1)
    await exported.reach("group_stuck", 0)


async def test_group_with_a_retried_dead_letter_and_no_member_is_stuck(kv: Client, exported: Exported) -> None:
    topic = Topic(kv, "orders")
    await topic.publish("declined")
    async with topic.consume("billing", shards=2) as member:
        await (await member.next(timeout=SECONDS)).reject()
    await exported.reach("group_stuck", 0)
    await member.retry()
    await exported.reach("group_stuck", 1)
    (group,) = await read_groups(kv, TopicKeys("orders"))
    assert (group.state.waiting, group.dead) == (1, 0)
    async with member:
        await (await member.next(timeout=SECONDS)).ack()
    await exported.reach("group_stuck", 0)


@pytest.mark.parametrize("limit", [{"keep_messages": 10}, {"keep_messages": None, "keep_bytes": 100}])
async def test_metrics_warn_before_retention_drops_a_consumer_groups_messages_and_count_the_loss(
    kv: Client, exported: Exported, namespace: str, limit: dict[str, int]
) -> None:
    topic = Topic(kv, "orders", **limit)
    async with topic.consume("billing", shards=1) as group:
        await topic.publish("x" * 10)
        await (await group.next(timeout=SECONDS)).ack()
    for _ in range(6):
        await topic.publish("x" * 10)
    await exported.reach("group_retention_used_ratio", 0.6, group="billing")
    assert exported.values("group_lost_messages") == [0]
    await exported.reach("group_stuck", 1)
    assert exported.concerns() == [
        f"Group billing of topic orders of {namespace} has no member",
        f"Group billing is about to lose messages in orders of {namespace}",
    ]
    for _ in range(7):
        await topic.publish("x" * 10)
    await exported.reach("group_lost_messages", 3)
    assert f"Group billing lost 3 messages in orders of {namespace}" in exported.concerns()
    await kv.delete("topics.groups/orders/billing/lost")
    await exported.reach("group_lost_messages", 0)


@pytest.mark.parametrize("has_lost_one", [False, True])
async def test_backlog_without_a_declared_limit_is_reported_as_filling_its_topic(
    kv: Client, exported: Exported, namespace: str, monkeypatch: pytest.MonkeyPatch, has_lost_one: bool
) -> None:
    shrink_topics(monkeypatch)
    topic = Topic(kv, "orders")
    await create_group(topic)
    if has_lost_one:
        await topic.trim(through=await topic.publish("lost"))
    for number in range(CAPACITY * 3 // 4):
        await topic.publish(payload(number))
    await eventually(lambda: f"Group billing is filling up topic orders of {namespace}" in exported.concerns())
    accepted = CAPACITY * 3 // 4 + await fill(topic)
    full = f"Topic orders of {namespace} is full and refuses messages, because group billing is behind"
    await eventually(lambda: full in exported.concerns())
    assert exported.values("group_retention_used_ratio") == [0]
    async with topic.consume("billing") as member:
        await take(member, accepted)
    await exported.reach("group_capacity_used_ratio", 0)


async def test_service_metrics_remain_for_a_day_after_the_last_instance_leaves(kv: Client, exported: Exported) -> None:
    await kv.put("services/other/url", "somebody else's")
    async with Registry(kv).register("web", "10.0.0.5:80", instance_id="eu/1", ttl=600):
        await exported.reach("service_instances", 1, state="up")
    await exported.reach("service_instances", 0, state="up")
    for hours, values in ((23, [0]), (25, [])):
        exported.survey.catalog.forget(time.time() + hours * HOUR)
        assert exported.values("service_instances", state="up") == values


async def test_lock_hold_time_metric_counts_from_acquisition_not_from_the_start_of_waiting(
    kv: Client, exported: Exported, namespace: str
) -> None:
    second = Lock(kv, "jobs/nightly", ttl=600)
    async with AsyncExitStack() as stack:
        async with Lock(kv, "jobs/nightly", ttl=600):
            waiting = asyncio.ensure_future(second.acquire())
            await exported.reach("lock_contenders", 2, name=f"{namespace}jobs/nightly")
            before = time.time()
        await waiting
        stack.push_async_callback(second.release)
        await exported.reach("lock_contenders", 1)
        assert HOUR <= exported.values("lock_held_seconds")[0] <= round(time.time() + HOUR - before, 3)
    await exported.reach("locks", 0)


async def test_metrics_exporter_includes_keys_that_existed_before_it_started(
    kv: Client, endpoint: str, namespace: str
) -> None:
    await kv.put("orders/694d77aa9e38260f", "has no lease")
    await Queue(kv.namespaced(b"\xff/"), "mail").put("to ada")
    async with (
        RWLock(kv, "db", ttl=600).read_lock(),
        Semaphore(kv, "api", 2, ttl=600),
        Registry(kv).register("web", "10.0.0.5:80", status="draining", ttl=600),
        exporting(endpoint, namespace) as exported,
    ):
        assert exported.values("locks") == [2]
        assert exported.values("lock_contenders", name=f"{namespace}db") == [1]
        assert exported.values("service_instances", state="draining") == [1]
        assert exported.values("queue_items", prefix=f"{namespace}\\xff/", state="waiting") == [1]


async def test_queue_age_metric_includes_time_before_the_exporter_started_on_kvserver(
    node: EmbeddedNode, namespace: str
) -> None:
    async def is_older() -> bool:
        began = time.time()
        async with exporting(node.endpoint, namespace) as exported:
            return exported.values("queue_oldest_waiting_seconds")[0] - HOUR > time.time() - began + 0.1

    async with Client(node.endpoint, namespace=namespace, timeout=SECONDS) as kv:
        await Queue(kv, "mail").put("to ada")
    await eventually(is_older)


async def test_cron_metrics_report_the_last_run(kv: Client, exported: Exported, namespace: str) -> None:
    is_broken = True

    async def report(fire: object) -> None:
        if is_broken:
            raise OSError("no printer")

    cron = Cron(kv, "report", 1, late=HOUR)
    running = asyncio.ensure_future(cron.run(report))
    try:
        await exported.reach("timetable_last_run_failed", 1)
        assert exported.concerns() == [f"The last run of report of {namespace} failed"]
        is_broken = False
        await exported.reach("timetable_last_run_failed", 0)
        assert exported.values("timetable_longest_gap_seconds")[0] >= 1
        assert exported.values("timetable_last_run_timestamp_seconds") == [pytest.approx(time.time(), abs=HOUR / 2)]
    finally:
        cron.stop()
        await running


class Settings(BaseModel):
    size: int = 1


async def test_config_rejection_metric_returns_to_zero_when_the_rejected_version_is_removed(
    kv: Client, exported: Exported
) -> None:
    store = ConfigStore(kv, "app")
    await store.publish('{"size": 2}')
    async with (
        HotConfig(kv, "app", model=Settings, labels={"zone": "eu"}),
        HotConfig(kv, "fields", model=Settings, default=Settings(), tree=True),
    ):
        await store.stage('{"size": "large"}', labels={"zone": "eu"})
        await kv.put("fields/size", "large")
        await exported.reach("config_refusals", 1, 1)
        assert [one.is_tree for _, one in sorted(exported.survey.refused.items())] == [False, True]
        await store.abort()
        await kv.delete("fields/size")
        await exported.reach("config_refusals", 0, 0)


@pytest.mark.processes
async def test_metrics_exporter_reports_an_outage_and_relists_a_replaced_store() -> None:
    with NodeProcess() as node:
        async with Client(node.endpoint, timeout=SECONDS) as kv, exporting(node.endpoint, "") as exported:
            for _ in range(3):
                await Queue(kv, "mail").put("to ada")
            await exported.reach("queue_items", 3, state="waiting")
            node.kill()
            await exported.reach("up", 0)
            assert exported.values("queue_items") == []
            assert exported.concerns() == ["Application status is unknown"]
            node.data_dir.rename(node.data_dir.with_name("lost"))
            await asyncio.to_thread(node.start)
            await Queue(kv, "print").put("a letter")
            await exported.reach("queue_items", 0, 1, state="waiting")
