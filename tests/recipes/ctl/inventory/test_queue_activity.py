"""``kvctl queue``, the console's alerts and the metrics agree on why a queue is not moving."""

from __future__ import annotations

import asyncio
import json
import re
import time

import pytest

from recipes import Client, Queue, QueueStats, Service
from recipes.client.txn import Put
from recipes.ctl.inventory.alerts.queue_causes import retrying
from recipes.ctl.inventory.alerts.recipe_alerts import recipe_alerts
from recipes.ctl.inventory.backlogs import queue_retries, queue_state, queues
from recipes.ctl.inventory.live.queue_activity import read_states, states_in
from tests.recipes.ctl.admin.commands import Kvctl, kvctl  # noqa: F401
from tests.recipes.ctl.inventory.exported_metrics import HOUR, Exported, exported, exporting  # noqa: F401
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queues, "WATCH_SECONDS", 0.01)
    # The tests of busy slots lower this threshold again.
    monkeypatch.setattr(queue_state, "BUSY_SECONDS", 2 * HOUR)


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
        # The consumer is now busy, so it is not in the queue's list of waiting consumers.
        await jobs.claim()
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
    monkeypatch.setattr(queues, "WATCH_SECONDS", SECONDS_MAX)
    mail = Queue(kv, "mail")
    await mail.put("a")
    watching = asyncio.Event()
    original = queues._first_event

    async def first_event(*args, **options):
        watching.set()
        return await original(*args, **options)

    monkeypatch.setattr(queues, "_first_event", first_event)
    async with mail.consumer(ttl=600) as jobs:
        reading = asyncio.ensure_future(read_states(kv, ["mail"]))
        await watching.wait()
        await jobs.claim()
        assert (await reading)["mail"].no_worker is None
        await exported.reach("queue_items", 1, state="in_work")
        before_release = time.time()
    # The exporter's clock is an hour ahead, so it sees an hour without a worker.
    await exported.reach("queue_without_worker", 1)
    assert [state.no_worker for state in states_in(exported.survey.catalog, before_release + 1).values()] == [None]


async def test_queue_whose_service_runs_another_task_waits_for_the_process_limit_and_not_for_a_worker(
    namespace: str,
    kv: Client,
    kvctl: Kvctl,  # noqa: F811
    exported: Exported,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    svc = Service("shop", namespace=namespace, ttl=600, concurrency=1)
    # Reuse the settings of the test's client, which has a long timeout.
    svc._connection.override(kv._core.config)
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
            monkeypatch.setattr(queue_state, "BUSY_SECONDS", 1e-9)
            await exported.reach("queue_stalled", 0, 1)
            row = (await kvctl("queue")).splitlines()[-1]
            assert re.search(
                r"all slots busy: job \S+ of shop.slow has run .*the service's concurrency \(now 1\)$", row
            )
            # Delete the process's record, as the expiry of its lease would.
            await kv.delete("services.processes/", prefix=True)
            await exported.reach("queue_without_worker", 0, 1)
        finally:
            proceed.set()


async def fail(jobs, error: str = "no answer") -> None:
    await (await jobs.claim(timeout=SECONDS_MAX)).nack(error, delay=2 * HOUR)


async def test_queue_is_failing_until_a_job_succeeds(
    kv: Client,
    kvctl: Kvctl,  # noqa: F811
    exported: Exported,  # noqa: F811
    endpoint: str,
    namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hooks = Queue(kv, "hooks")
    await hooks.put("reminder", delay=24 * HOUR)
    await hooks.put_many(["a", "b"])
    async with hooks.consumer(ttl=600) as jobs:
        await fail(jobs, "older")
        await fail(jobs, "no\x1b[2J answer")
        await exported.reach("queue_retrying_items", 2)
        await exported.reach("queue_failing", 1)
        assert alerts(exported) == [f"Queue hooks of {namespace} is failing"]
        row = (await kvctl("queue")).splitlines()[1]
        assert row.split(maxsplit=8) == ["hooks", "0", "1", "0", "0", "0", "2", "-", r"failing: no\x1b[2J answer"]

        await hooks.put("c")
        await (await jobs.claim()).ack()
    await exported.reach("queue_failing", 0)
    monkeypatch.setattr(queues, "WATCH_SECONDS", SECONDS_MAX)
    assert (await kvctl("queue")).endswith("ok, last error: no\\x1b[2J answer\n")
    # An exporter that starts now has not seen the successful job, and must still report no failure.
    async with exporting(endpoint, namespace) as later:
        assert later.values("queue_failing") == [0]


@pytest.mark.parametrize("records_max", [99, 1])
async def test_queue_without_retries_is_failing_after_a_recent_run_of_dead_letters(
    kv: Client,
    kvctl: Kvctl,  # noqa: F811
    exported: Exported,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    records_max: int,
) -> None:
    monkeypatch.setattr(queue_retries, "RECORDS_MAX", records_max)
    mail = Queue(kv, "mail")
    async with mail.consumer(ttl=600) as jobs:
        for job_id, state in (("c", "ok"), ("b", "ok"), ("a", "failing: error of a")):
            await mail.put("text", id=job_id)
            await (await jobs.claim(timeout=SECONDS_MAX)).reject(f"error of {job_id}")
            assert (await kvctl("queue")).endswith(f"  {state}\n")
        await exported.reach("queue_failing", 1)
        assert exported.survey.catalog.stale(time.time() + queue_retries.RECENT_SECONDS)
        with monkeypatch.context() as later:
            later.setattr(queue_retries, "RECENT_SECONDS", -HOUR)
            assert await states(kvctl) == {"mail": "ok"}
        await mail.put("text")
        await (await jobs.claim(timeout=SECONDS_MAX)).ack()
    await exported.reach("queue_failing", 0)


@pytest.mark.parametrize("custom_id", [None, "custom"])
@pytest.mark.parametrize(("records_max", "keys_max", "expected"), [(99, 99, "9"), (1, 99, "9"), (1, 8, "8+")])
async def test_retries_are_counted_apart_from_delayed_jobs(
    kv: Client, monkeypatch: pytest.MonkeyPatch, custom_id: str | None, records_max: int, keys_max: int, expected: str
) -> None:
    monkeypatch.setattr(queue_retries, "RECORDS_MAX", records_max)
    monkeypatch.setattr(queue_retries, "KEYS_MAX", keys_max)
    monkeypatch.setattr(queue_retries, "PAGE_KEYS", 2)
    hooks = Queue(kv, "hooks")
    await hooks.put_many(["reminder"] * 3, delay=24 * HOUR, id=custom_id and "reminder", headers={"trace": "7"})
    await hooks.put_many(["failing"] * 9, id=custom_id)
    async with hooks.consumer(ttl=600) as jobs:
        for _ in range(9):
            await fail(jobs)
    state = (await read_states(kv, ["hooks"]))["hooks"]
    assert (retrying(state), state.retrying + state.scheduled, state.retries.error) == (expected, 12, "no answer")


async def test_busy_slots_name_the_longest_running_job_and_alert_only_if_none_has_started(
    kv: Client,
    exported: Exported,  # noqa: F811
    namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_state, "BUSY_SECONDS", HOUR)
    mail = Queue(kv, "mail")
    hung, *_ = await mail.put_many(["hung", "b", "c"])
    async with mail.consumer(ttl=600, owner="web-1") as jobs:
        await jobs.claim()
        await jobs.claim()
        await exported.reach("queue_items", 1, 0, 2, 0)
        await exported.reach("queue_stalled", 1)
        (alert,) = recipe_alerts(exported.survey, "", time.time() + HOUR)
        assert alert.what == f"Queue mail of {namespace} has all slots busy"
        assert re.match(rf"Job {hung} has run for 6\d min on web-1; raise the consumers' concurrency", alert.advice)

        monkeypatch.setattr(queue_state, "STALLED_SECONDS", 2 * HOUR)
        assert (exported.values("queue_slots_busy"), alerts(exported)) == ([1], [])


def worker_of(service: str, digest: str, handlers: list[dict], *, is_alive: bool = True) -> list[Put]:
    record = {"host": "a", "pid": 1, "version": "0", "started": 0, "pools": [], "state": "running"}
    process = [Put(f"services.processes/{service}/{digest}/a", json.dumps(record))] if is_alive else []
    return [Put(f"services.handlers/{service}/{digest}.json", json.dumps(handlers)), *process]


async def test_no_worker_is_not_blamed_on_a_rename_unless_all_workers_list_what_they_declare(kv: Client) -> None:
    other = {"kind": "task", "name": "shop.other", "pool": "default"}
    await Queue(kv, "shop.mail").put("a")

    async def absence() -> tuple:
        return (await read_states(kv, ["shop.mail"]))["shop.mail"].no_worker

    await kv.txn(then=worker_of("shop", "01", [{"kind": "task", "name": "shop.mail", "pool": "slow"}], is_alive=False))
    assert await absence() == ("shop", "slow", False)
    await kv.txn(then=worker_of("shop", "02", [other | {"elsewhere": []}]))
    assert await absence() == ("shop", "slow", True)
    # Older worker records have no `elsewhere` field.
    await kv.txn(then=worker_of("shop", "03", [other]))
    assert await absence() == ("shop", "slow", False)
