"""Jobs that no worker will run are reported with their cause."""

from __future__ import annotations

import json
import logging

import pytest

from recipes import Client, Service
from recipes.service.tasks import unserved_tasks
from tests.recipes.ctl.admin.commands import Kvctl, kvctl
from tests.support.waiting import SECONDS_MAX, eventually

__all__ = ["kvctl"]

pytestmark = pytest.mark.asyncio


@pytest.fixture
def make(kv: Client, namespace: str):
    def make(**options) -> Service:
        svc = Service("shop", namespace=namespace, ttl=600, **options)
        # Reuse the settings of the test's client, which has a long timeout.
        svc._connection.override(kv._core.config)
        return svc

    return make


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    records = [one for one in caplog.records if one.name == unserved_tasks.logger.name]
    return [one.getMessage() for one in records if one.levelno == logging.WARNING]


async def test_producer_warns_once_when_its_jobs_queue_up_without_a_worker(make, kv: Client, caplog, monkeypatch):
    monkeypatch.setattr(unserved_tasks, "FIRST_CHECK_SECONDS", 0)
    monkeypatch.setattr(unserved_tasks, "CHECK_SECONDS_MAX", SECONDS_MAX)
    svc = make(workers=False)

    @svc.task
    async def mail() -> None: ...

    @svc.task
    async def served() -> None: ...

    await kv.put("queues/shop.served/claims/a", "web-1 a1")
    async with svc:
        await served.options(id="a").enqueue()
        for _ in range(3):
            await mail.enqueue()
        await kv.put("queues/shop.served/ready/100/0000000000000001/b", "{}")
        await served.enqueue()
        assert (await mail.stats()).queued == 3
    (message,) = warnings(caplog)
    assert message.startswith("task 'shop.mail' has no worker, and its jobs are queueing up (1 so far)")


async def test_renamed_task_is_reported_apart_from_one_whose_pool_is_down(make, kvctl: Kvctl, caplog, monkeypatch):
    monkeypatch.setattr("recipes.ctl.inventory.backlogs.queues.WATCH_SECONDS", 0.01)
    old, new = make(), make(pools=["default"])

    async def function() -> None: ...

    renamed = old.task(function, name="shop.purge")
    old.cron("0 3 1 1 *", name="shop.dropped")(function)
    old.cron("0 3 1 1 *", name="shop.yearly", pool="slow")(function)
    async with old:
        await renamed.schedule("nightly", "0 3 1 1 *")

        # Wait for the stored schedules too. A job is active as soon as a worker joins, but only its schedule remains
        # after the workers have stopped.
        async def are_declared() -> bool:
            jobs = json.loads(await kvctl("cron", "-w", "json"))
            return [(job["state"], job["schedule"]) for job in jobs] == [("active", "0 3 1 1 *")] * 3

        await eventually(are_declared)
    await renamed.enqueue()

    new.task(function, name="shop.clean")
    new.cron("0 3 1 1 *", name="shop.yearly", pool="slow")(function)
    await new.task(function, name="shop.export", pool="slow").enqueue()
    async with new:
        await eventually(lambda: warnings(caplog))
        queues = {row.split()[0]: row.split(maxsplit=8)[8] for row in (await kvctl("queue")).splitlines()}
        jobs = {job["job"]: (job["state"], job["pool"]) for job in json.loads(await kvctl("cron", "-w", "json"))}
    assert queues["shop.export"] == "no worker: pool slow of shop is not running"
    assert queues["shop.purge"] == "no worker: service shop no longer declares it; renamed or removed?"
    assert jobs == {
        "shop.dropped": ("removed", None),
        "shop.yearly": ("no worker", "slow"),
        "shop.purge/nightly": ("removed", None),
    }
    (message,) = warnings(caplog)
    assert "the task 'shop.purge', which still has waiting jobs (1) or stored schedules (1)" in message


async def test_jobs_of_a_task_that_became_a_cron_job_are_reported(make, caplog):
    old, new = make(), make()

    async def purge() -> None: ...

    await old.task(purge).enqueue()
    new.cron("0 3 1 1 *")(purge)
    async with new:
        await eventually(lambda: warnings(caplog))
    assert "does not declare the task 'shop.purge'" in warnings(caplog)[0]
