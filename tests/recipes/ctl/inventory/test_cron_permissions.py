"""Cron jobs and stored schedules under least privilege."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from recipes import ClientError, Cron
from recipes._core.handlers.host import Host
from recipes.ctl.inventory.cron.cron_jobs import read_cron_jobs
from recipes.ctl.inventory.permissions import permissions
from recipes.ctl.operations.cron_trigger import trigger
from recipes.jobs.cron.worker_list import WorkerList
from recipes.jobs.schedules.record import Definition
from recipes.jobs.schedules.scheduler import Scheduler
from recipes.jobs.schedules.store import ScheduleStore
from recipes.service.keys import schedulers_prefix
from tests.recipes.ctl.inventory.users import SECONDS_MAX, as_user, guarded
from tests.support.waiting import eventually

__all__ = ["guarded"]

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.asyncio, pytest.mark.one_server_suffices]

LEAP_DAY = "0 3 29 2 *"


def scheduler(kv, *tasks: str) -> Scheduler:
    candidates = WorkerList(kv, schedulers_prefix("shop", "0"), 60, Host(), what="shop")
    return Scheduler([ScheduleStore(kv, task) for task in tasks], candidates)


async def test_cron_permissions_allow_listing_and_triggering_but_read_only_access_cannot_trigger(guarded):
    granted = permissions("cron", "report")
    reading = [replace(one, access="read") for one in granted]
    async with as_user(guarded, granted) as kv, as_user(guarded, reading) as reader:
        cron = Cron(kv, "report", LEAP_DAY, ttl=60)
        running = asyncio.create_task(cron.run(lambda fire: None))

        async def is_listed() -> bool:
            return [(job.job, job.schedule) for job in await read_cron_jobs(reader)] == [("report", LEAP_DAY)]

        await eventually(is_listed)
        with pytest.raises(ClientError, match="permission denied"):
            await trigger(reader, "report", SECONDS_MAX)
        assert (await trigger(kv, "report", SECONDS_MAX)).state == "started"
        cron.stop()
        await running


@pytest.mark.parametrize("may_join", [True, False])
async def test_role_granted_a_task_queue_can_also_store_run_and_remove_that_tasks_schedules(guarded, may_join):
    task = f"sync-{may_join}"
    granted = [*permissions("queue", task), *(permissions("service", "shop") if may_join else ())]
    async with as_user(guarded, granted) as kv:
        store = ScheduleStore(kv, task)
        await store.put("often", Definition(1, "UTC", "{}"))
        serving = asyncio.create_task(scheduler(kv, "forbidden", task).run())

        async def is_enqueued() -> bool:
            return [(job.job, job.outcome) for job in await read_cron_jobs(kv)] == [(f"{task}/often", "queued")]

        await eventually(is_enqueued)
        assert await store.remove("often")
        serving.cancel()
        await asyncio.wait([serving])


async def test_task_scheduler_logs_once_and_exits_if_its_role_may_not_read_schedules(guarded, caplog):
    caplog.set_level("INFO", "recipes.jobs.schedules")
    granted = [one for one in permissions("queue", "old") if one.key.startswith(b"queues/")]
    async with as_user(guarded, granted) as kv:
        await scheduler(kv, "old").run()
    assert caplog.text.count("schedules of task 'old' are not served by this process") == 1
