"""A stored schedule's record and listings show a call that was triggered by hand."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

from recipes.ctl.inventory.cron.cron_jobs import read_cron_jobs, runs
from recipes.ctl.operations import cron_trigger
from recipes.errors import UnavailableError
from recipes.jobs.schedules.record import Definition, ScheduleRecord
from recipes.jobs.schedules.store import ScheduleStore

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

TASK = "shop.invoice"
JOB = f"{TASK}/leap"


@pytest_asyncio.fixture
async def schedules(kv, monkeypatch):
    """The store of a task with one schedule. The task seems to have a worker, which takes no job."""
    monkeypatch.setattr(cron_trigger, "tasks_without_worker", AsyncMock(return_value=set()))
    store = ScheduleStore(kv, TASK)
    await store.put("leap", Definition("0 0 29 2 *", "UTC", "{}"))
    return store


async def test_listings_show_a_manual_call_that_waits_for_a_worker(kv, schedules):
    (before,) = await read_cron_jobs(kv, [JOB])
    assert (before.last, before.waiting, await runs(kv, JOB)) == (None, 0, [])
    triggered = await cron_trigger.trigger(kv, JOB, 30)
    (listed,) = await read_cron_jobs(kv, [JOB])
    (call,) = await runs(kv, JOB)
    assert (listed.last, listed.waiting, listed.running) == (call.time, 0, 0)
    assert (call.state, call.job_id) == ("queued", triggered.job_id)


@pytest.mark.parametrize("error", [UnavailableError("connection lost"), ValueError("invalid record")], ids=repr)
async def test_call_that_cannot_be_recorded_is_still_reported_as_enqueued(kv, schedules, monkeypatch, error):
    def fail(record):
        raise error

    monkeypatch.setattr(ScheduleRecord, "encode", fail)
    triggered = await cron_trigger.trigger(kv, JOB, 30)
    assert (triggered.state, "the schedule will not list this call" in triggered.message) == ("queued", True)
