"""``@svc.subscribe(broadcast=True)``."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

import pytest

from recipes import Client, Delivery, Message, Resync, Service, Topic, sync
from recipes.service.topics import broadcast
from recipes.testing import FaultProxy
from recipes.testing.plugin import kv_env, kv_service
from tests.support.waiting import eventually

__all__ = ["kv_env", "kv_service"]


@pytest.fixture(autouse=True)
def patient_start(monkeypatch):
    monkeypatch.setattr(broadcast, "START_SECONDS", 60)
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")


def listening(endpoint, namespace, log, **options):
    svc = Service("shop", endpoints=endpoint, namespace=namespace, **options)

    @svc.subscribe("cache", broadcast=True, on_gap=log.append)
    async def invalidate(key: str):
        if key == "fails":
            raise OSError("the handler's own error")
        if key == "cancels its task":
            asyncio.current_task().cancel()
            await asyncio.Future()
        log.append(key)

    return svc


@pytest.mark.asyncio
async def test_broadcast_reaches_every_running_service_without_storing_offsets(kv: Client, endpoint, namespace):
    logs, topic = [[], []], Topic(kv, "cache")
    await topic.publish("before the start")
    revision = (await kv.range("any")).revision
    async with listening(endpoint, namespace, logs[0]), listening(endpoint, namespace, logs[1], workers=False):
        assert (await kv.range("any")).revision == revision
        await topic.publish_many(["a", "b"])
        await topic.publish("c")
        await eventually(lambda: min(map(len, logs)) >= 3)
    assert logs == [["a", "b", "c"]] * 2


@pytest.mark.asyncio
async def test_broadcast_subscription_resumes_after_restart_and_reports_trimmed_messages(
    kv: Client, endpoint, namespace
):
    log, topic = [], Topic(kv, "cache")
    svc = listening(endpoint, namespace, log)
    async with svc:
        seen = await topic.publish("seen")
        await eventually(lambda: log)
    trimmed = await topic.publish("trimmed")
    await topic.publish("kept")
    await topic.trim(keep=1)
    async with svc:
        await eventually(lambda: "kept" in log)
    assert log == ["seen", Resync(seen, trimmed), "kept"]


@pytest.mark.asyncio
async def test_broadcast_reports_a_gap_after_a_late_subscription_or_long_outage(
    kv: Client, endpoint, namespace, monkeypatch
):
    monkeypatch.setattr(broadcast, "START_SECONDS", 0.01)
    log, topic = [], Topic(kv, "cache")
    async with FaultProxy(endpoint) as proxy:
        proxy.cut()
        async with listening(proxy.endpoint, namespace, log):
            await topic.publish("missed at the start")
            proxy.restore()
            await eventually(lambda: log)
            await topic.publish("seen")
            await eventually(lambda: "seen" in log)
            proxy.cut()
            await topic.publish("trimmed")
            await topic.publish("kept")
            await topic.trim(keep=1)
            await kv.compact((await kv.put("later", "")).revision)
            proxy.restore()
            await eventually(lambda: "kept" in log)
    assert [one if isinstance(one, str) else type(one) for one in log] == [Resync, "seen", Resync, "kept"]


@pytest.mark.asyncio
async def test_broadcast_reports_a_failed_or_invalid_message_as_a_gap(kv: Client, endpoint, namespace, caplog):
    log, topic = [], Topic(kv, "cache")
    async with listening(endpoint, namespace, log):
        offsets = [await topic.publish(value) for value in ("fails", b"\xff", "cancels its task", "next")]
        await eventually(lambda: "next" in log)
    assert [gap.trimmed for gap in log[:-1]] == offsets[:3]
    assert "the handler's own error" in caplog.text


@pytest.mark.asyncio
async def test_broadcast_handler_does_not_see_contextvars_of_the_previous_message(kv: Client, endpoint, namespace):
    svc, seen = Service("shop", endpoints=endpoint, namespace=namespace), []
    tenant = ContextVar("tenant", default=None)

    @svc.subscribe("cache", broadcast=True)
    async def invalidate(key: str):
        seen.append(tenant.get())
        tenant.set(key)

    async with svc:
        await Topic(kv, "cache").publish_many(["a", "b"])
        await eventually(lambda: len(seen) == 2)
    assert seen == [None, None]


@pytest.mark.asyncio
async def test_broadcast_handlers_need_no_concurrency_slot_and_run_during_drain(kv: Client, endpoint, namespace):
    log = []
    svc = listening(endpoint, namespace, log, concurrency=1, drain=600)

    @svc.task
    async def slow():
        log.append("running")
        await eventually(lambda: "while draining" in log)

    async with svc:
        await slow.enqueue()
        await eventually(lambda: log)
        await svc.drain()
        await Topic(kv, "cache").publish("while draining")
    assert log == ["running", "while draining"]


@pytest.mark.asyncio
async def test_service_stop_waits_for_a_broadcast_handler_declared_after_start(kv: Client, endpoint, namespace):
    svc, log = Service("shop", endpoints=endpoint, namespace=namespace, drain=600), []
    async with svc:

        @svc.subscribe("cache", broadcast=True, on_gap=lambda: log.append("gap"))
        async def invalidate(message: Message):
            log.append("began")
            await eventually(lambda: svc.health().draining)
            await asyncio.sleep(0.05)
            log.append(message.text)

        await eventually(lambda: log)
        await Topic(kv, "cache").publish("ended")
        await eventually(lambda: "began" in log)
    assert log == ["gap", "began", "ended"]


def test_service_test_harness_waits_for_broadcast_handlers_and_raises_their_failures(kv_service):
    svc, cache = sync.Service("shop"), {"a": 1, "b": 2}

    @svc.subscribe("cache", broadcast=True, on_gap=cache.clear)
    def invalidate(key: str):
        del cache[key]

    harness = kv_service(svc)
    with svc:
        svc.publish("cache", "a")
        harness.run_until_idle()
        assert cache == {"b": 2}
        svc.publish("cache", "unknown")
        with pytest.raises(AssertionError, match="broadcast subscription to 'cache'"):
            harness.run_until_idle()
        assert cache == {}


def test_subscribe_rejects_options_that_do_not_match_its_broadcast_mode():
    svc = Service("shop")

    def takes_a_delivery(delivery: Delivery): ...

    with pytest.raises(TypeError, match="remove group=, max_tries="):
        svc.subscribe("cache", broadcast=True, group="web", max_tries=2)
    with pytest.raises(TypeError, match="on_gap= needs broadcast=True"):
        svc.subscribe("cache", on_gap=print)
    with pytest.raises(TypeError, match="annotate the parameter with Message"):
        svc.subscribe("cache", broadcast=True)(takes_a_delivery)
    with pytest.raises(TypeError, match="at most one parameter"):
        svc.subscribe("cache", broadcast=True, on_gap=lambda one, two: None)


@pytest.mark.parametrize(("options", "warns"), [({"replay": True}, True), ({"replay": False}, False), ({}, False)])
def test_broadcast_warns_only_about_an_explicit_request_to_replay(options, warns, caplog):
    @Service("shop").subscribe("cache", broadcast=True, **options)
    def invalidate(key: str): ...

    assert ("replay=True has no effect on a broadcast" in caplog.text) == warns
