"""``kvctl queue``, the console's alerts and the metrics agree on which queues have no worker."""

from __future__ import annotations

import asyncio
import json
import time

import pytest

from recipes import Client, Queue, QueueStats, Service
from recipes.console.recipe_alerts import recipe_alerts
from recipes.inventory import queue_workers
from recipes.inventory.queue_workers import read_without_worker, without_worker
from recipes.jobs.queue.status import read_counts
from recipes.jobs.queue.store import QueueStore
from tests.recipes.ctl.test_admin import Kvctl, kvctl  # noqa: F401
from tests.recipes.inventory.test_metrics import HOUR, Exported, exported  # noqa: F401
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_workers, "NEXT_CLAIM_SECONDS", 0.01)


async def states(run: Kvctl) -> dict[str, str]:
    return {one["queue"]: one["state"] for one in json.loads(await run("queue", "-w", "json"))}


def alerts(metrics: Exported) -> list[str]:
    return [one.what for one in recipe_alerts(metrics.survey, "", time.time() + HOUR)]


async def test_queue_with_ready_items_and_no_consumer_is_reported_as_having_no_worker(
    kv: Client,
    kvctl: Kvctl,  # noqa: F811
    exported: Exported,  # noqa: F811
    namespace: str,
) -> None:
    await Queue(kv, "later").put("a", delay=24 * HOUR)
    mail = Queue(kv, "mail")
    await mail.put_many(["a", "b"])
    await exported.reach("queue_without_worker", 0, 1)
    assert await states(kvctl) == {"later": "ok", "mail": "no worker"}
    assert alerts(exported) == [f"Queue mail of {namespace} has no worker"]

    async with mail.consumer(ttl=600) as jobs:
        await jobs.claim()  # busy, and so not in the wait list
        await exported.reach("queue_without_worker", 0, 0)
        assert await states(kvctl) == {"later": "ok", "mail": "ok"}
        assert alerts(exported) == []

    assert await kvctl("queue", "pause", "mail") == "mail: paused\n"
    await exported.reach("queue_paused", 0, 1)
    assert (await states(kvctl))["mail"].startswith("paused since 2")
    assert alerts(exported) == [f"Queue mail of {namespace} is paused"]
    assert (await kvctl("queue", "pause", "mail")).startswith("mail: already paused since 2")
    assert await kvctl("queue", "resume", "mail") == "mail: resumed\n"
    assert await kvctl("queue", "resume", "mail") == "mail: was not paused\n"
    await exported.reach("queue_paused", 0, 0)


async def test_queue_is_not_reported_as_having_no_worker_while_its_consumer_is_between_jobs(
    kv: Client,
    exported: Exported,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_workers, "NEXT_CLAIM_SECONDS", SECONDS_MAX)
    mail = Queue(kv, "mail")
    await mail.put("a")
    counts = await read_counts(QueueStore(kv, "mail"))
    async with mail.consumer(ttl=600) as jobs:
        found, _ = await asyncio.gather(read_without_worker(kv, {"mail": counts}), jobs.claim())
        await exported.reach("queue_items", 1, state="in_work")
        before_release = time.time()
    assert found == set()
    await exported.reach("queue_without_worker", 1)  # an hour later
    assert not without_worker(exported.survey.catalog, before_release + 1)


@pytest.mark.slow
async def test_queue_is_not_reported_as_having_no_worker_while_its_service_runs_another_task(
    namespace: str,
    kv: Client,
    kvctl: Kvctl,  # noqa: F811
    exported: Exported,  # noqa: F811
) -> None:
    svc = Service("shop", namespace=namespace, ttl=600, concurrency=1)
    svc._connection.override(kv._core.config)  # for its long timeout
    started, proceed = asyncio.Event(), asyncio.Event()

    @svc.task
    async def slow() -> None:
        started.set()
        await proceed.wait()

    @svc.task
    async def starved() -> None: ...

    async def is_starved() -> bool:
        has_record = bool(await kv.range("services.processes/", prefix=True))
        return has_record and await Queue(kv, "shop.starved").stats() == QueueStats(1, 0, 0, 0, 0)

    await slow.enqueue()
    async with svc:
        try:
            await eventually(started.is_set)
            await starved.enqueue()
            await eventually(is_starved)
            assert await states(kvctl) == {"shop.slow": "ok", "shop.starved": "ok"}
            await exported.reach("queue_items", 1, name="shop.starved", state="waiting")
            await exported.reach("queue_without_worker", 0, 0)
            await kv.delete("services.processes/", prefix=True)  # as the end of its lease would
            await exported.reach("queue_without_worker", 0, 1)
        finally:
            proceed.set()
