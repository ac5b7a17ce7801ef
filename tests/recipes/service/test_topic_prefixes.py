"""A topic per user, room or job: ``prefix=True``."""

from __future__ import annotations

import gc
import weakref

import pytest

from recipes import Client, Message, Resync, Service, Topic, sync
from recipes.pubsub import subscriber
from recipes.pubsub.prefix_subscriber import PrefixSubscriber
from recipes.service.topics import broadcast, registry
from recipes.testing.plugin import kv_env, kv_service
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["kv_env", "kv_service"]

SECONDS = 60


@pytest.fixture(autouse=True)
def patient_start(monkeypatch):
    monkeypatch.setattr(broadcast, "START_SECONDS", SECONDS)
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")


@pytest.fixture
def svc(endpoint, namespace):
    return Service("chat", endpoints=endpoint, namespace=namespace)


def listen(svc):
    log = []

    @svc.subscribe("room.", prefix=True, broadcast=True, on_gap=lambda gap: log.append("gap"))
    def relay(text: str, message: Message):
        log.append(f"{message.topic}: {text}")

    return log


@pytest.mark.asyncio
async def test_prefix_broadcast_receives_matching_topics_in_publish_order(kv: Client, svc):
    log = listen(svc)
    await Topic(kv, "room.1").publish("before the start")
    async with svc:
        for topic in ("room.2", "room", "rooms", "room."):
            await svc.publish(topic, "hi")
        await kv.txn(then=[await svc.prepare_publish(f"room.{name}", "bye") for name in ("zoo", "art")])
        await eventually(lambda: len(log) >= 4)
    assert log == ["room.2: hi", "room.: hi", "room.zoo: bye", "room.art: bye"]
    for receipt in await kv.range("topics.receipts/", prefix=True):
        await kv.revoke_lease(receipt.lease_id)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_compacted", [False, True])
async def test_prefix_broadcast_reports_a_gap_only_if_history_is_compacted(kv: Client, svc, monkeypatch, is_compacted):
    monkeypatch.setattr(subscriber, "PAGE_MESSAGES", 1)
    log = listen(svc)
    async with svc:
        pass
    for name in "cba":
        await Topic(kv, f"room.{name}").publish("hi")
    await Topic(kv, "room.c").trim(keep=0)
    if is_compacted:
        await kv.compact((await kv.put("later", "")).revision)
    async with svc:
        await svc.publish("room.d", "hi")
        await eventually(lambda: "room.d: hi" in log)
    assert log == ["gap" if is_compacted else "room.c: hi", "room.b: hi", "room.a: hi", "room.d: hi"]


@pytest.mark.asyncio
async def test_prefix_subscriber_restarts_after_a_store_reset(kv: Client):
    await Topic(kv, "room.1").publish("hi")
    async with PrefixSubscriber(kv, "room.", after=10**15) as reader:
        assert await reader.next(SECONDS) == Resync(10**15, 0)
        assert (await reader.next(SECONDS)).text == "hi"


def test_harness_waits_for_prefix_broadcasts(kv_service):
    svc = sync.Service("chat")
    log = listen(svc)
    harness = kv_service(svc)
    with svc:
        sync.Topic(svc.client, "room.1").publish_many(["hi"] * 60)
        harness.run_until_idle()
        assert len(log) == 60


def test_prefix_subscription_requires_broadcast():
    with pytest.raises(TypeError, match="needs broadcast=True"):
        Service("chat").subscribe("room.", prefix=True)


@pytest.mark.asyncio
async def test_longest_declared_match_sets_the_limits(kv: Client, svc):
    svc.topic("user.", prefix=True, keep_messages=1)
    svc.topic("user.vip", prefix=True, keep_messages=3)
    svc.topic("user.vip", keep_messages=2)
    svc.topic("user.sharded", shards=2)
    expected = {"user.7": 1, "user.vip7": 3, "user.vip": 2, "user.sharded": 1, "users": 4}
    async with svc:
        for topic in [*expected] * 4:
            await svc.publish(topic, "hi")
    assert {topic: len(await Topic(kv, topic).messages()) for topic in expected} == expected


@pytest.mark.asyncio
async def test_evicted_publishers_are_freed_and_limits_still_apply(kv: Client, svc, monkeypatch):
    monkeypatch.setattr(registry, "CACHED_PUBLISHERS", 2)
    svc.topic("user.", prefix=True, keep_messages=2)
    alive = weakref.WeakSet()
    async with svc:
        for topic in ["user.1", "user.2", "job.1", "job.2"] * 4:
            await svc.publish(topic, "hi")
            alive.add(svc._topics.publisher(topic))
        gc.collect()
        assert len(alive) == 2
    assert len(await Topic(kv, "user.1").messages()) == 2


@pytest.mark.parametrize("pattern", ["*", ">", "#", "{id}", "{}"])
@pytest.mark.parametrize("use", ["subscribe", "topic", "bare"])
def test_wildcard_in_a_topic_name_warns_once(caplog, use, pattern):
    name = f"{use}.{pattern}"
    for svc in (Service("one"), Service("two")):
        if use == "bare":
            assert Topic(svc.client, name).name == name
        else:
            getattr(svc, use)(name)
    (warning,) = [text for text in caplog.messages if name in text]
    assert "prefix=True" in warning
