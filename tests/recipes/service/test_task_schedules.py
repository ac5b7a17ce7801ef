"""Stored schedules of tasks: the API, and the processes that serve them."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from recipes import Client, Job, Queue, Service, StoredSchedule, sync
from recipes.ctl.operations.undelete.lost_keys import read_losses
from recipes.jobs.cron.schedule import time_text
from recipes.jobs.cron.worker_list import ON_DUTY
from recipes.jobs.queue.store import Origin
from recipes.jobs.schedules import enqueuer
from recipes.jobs.schedules import store as store_module
from recipes.jobs.schedules.enqueuer import BATCH_SCHEDULES, Enqueuer
from recipes.jobs.schedules.record import Definition
from recipes.jobs.schedules.store import ITEM_BYTES_MAX, ScheduleStore
from recipes.testing.plugin import kv_env, kv_service
from tests.recipes.jobs.cron_machines import Clock
from tests.recipes.service.overdue_schedules import LEAP_DAY, queued, store_overdue
from tests.recipes.unreliable import lose_response
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

__all__ = ["kv_env", "kv_service"]


BASE = "queues.schedules/sync/"
SCHEDULERS = "services.schedulers/shop/"


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch) -> Callable[..., tuple[Service, Any, list[int]]]:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    users: list[int] = []

    def make() -> tuple[Service, Any, list[int]]:
        svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=60)

        @svc.task(name="sync")
        async def sync_user(user: int, note: str = "") -> None:
            users.append(user)

        return svc, sync_user, users

    return make


@asynccontextmanager
async def enqueuers(kv: Client, count: int = 1, max_items: int | None = None) -> AsyncIterator[None]:
    """Run enqueuers that all believe that they are first. No worker takes their calls."""
    store = ScheduleStore(kv, "sync", max_items)
    tasks = [asyncio.create_task(Enqueuer(store, lambda: 0, asyncio.Event().wait).run()) for _ in range(count)]
    try:
        yield
        assert not any(task.done() for task in tasks), tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def overdue(kv: Client) -> list[str]:
    index = await kv.range(f"{BASE}due/", range_end=f"{BASE}due/{time_text(datetime.now(UTC))}")
    return [item.key.rpartition("/")[2] for item in index]


async def only_overdue(kv: Client, *names: str) -> None:
    async def are_left() -> bool:
        return await overdue(kv) == list(names)

    await eventually(are_left)


async def schedulers(kv: Client, count: int) -> list[Any]:
    entries: list[Any] = []

    async def are_listed() -> bool:
        entries[:] = await kv.range(SCHEDULERS, prefix=True)
        return len(entries) == count

    await eventually(are_listed)
    return entries


@pytest.mark.asyncio
async def test_task_schedules_can_be_stored_replaced_listed_and_deleted(make, kv: Client):
    _, task, _ = make()
    first = await task.schedule("b", LEAP_DAY, args=(7,), zone=ZoneInfo("Europe/Berlin"))
    assert first == StoredSchedule("b", LEAP_DAY, "Europe/Berlin", {"user": 7}, first.next_time, None, None)
    assert f"{first.next_time:%d %b %H:%M %Z}" == "29 Feb 02:00 UTC"
    revision = (await kv.range(BASE)).revision
    assert await task.schedule("b", LEAP_DAY, kwargs={"user": "7"}, zone="Europe/Berlin") == first
    assert (await kv.range(BASE)).revision == revision
    other = await task.schedule("a", timedelta(days=366), args=[1])
    replaced = await task.schedule("b", "@yearly", args=(8,))
    assert await task.schedules() == [other, replaced]
    assert len(await kv.range(BASE, prefix=True)) == 4
    assert [await task.unschedule(name) for name in "abb"] == [True, True, False]
    assert not await kv.range(BASE, prefix=True)


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        ({"args": ("seven",)}, ValueError, "invalid arguments"),
        ({"schedule": "0," * 500 + "0 * * * *"}, ValueError, "at most 1000 characters"),
        ({"args": ()}, TypeError, "missing a required argument"),
        ({"args": "7"}, TypeError, r"args=\('7',\)"),
        ({"kwargs": {"note": "x" * ITEM_BYTES_MAX}}, ValueError, "pass an id instead"),
        ({"schedule": "0 0 30 feb *"}, ValueError, "never matches"),
        ({"schedule": 0}, ValueError, "schedule=0"),
        ({"zone": "Mars/Olympus"}, ValueError, "unknown time zone"),
        ({"zone": timezone(timedelta(hours=1))}, ValueError, "cannot be stored"),
        ({"name": "a/b"}, ValueError, "slash"),
        ({"name": "x" * 257}, ValueError, "at most 256 bytes"),
        ({"options": {"delay": 5}}, ValueError, r"options\(delay=\) does not apply"),
        ({"options": {"debounce": "k"}}, ValueError, r"options\(debounce=\) does not apply"),
        ({"options": {"priority": 1000}}, ValueError, "priority=1000"),
    ],
)
def test_task_schedule_rejects_invalid_input_before_any_request(change, error, message):
    @Service("shop", workers=False).task
    async def sync_user(user: int, note: str = "") -> None: ...

    given = {"name": "n", "schedule": "@daily", "args": (7,)} | change
    task = sync_user.options(**given.pop("options", {}))
    with pytest.raises(error, match=message):
        task.schedule(**given)


@pytest.mark.asyncio
async def test_running_service_enqueues_the_job_of_a_newly_added_schedule_when_it_is_due(make, kv: Client):
    svc, _, _ = make()
    jobs: list[Job] = []
    async with svc:
        await schedulers(kv, 1)

        # This task is declared after the service has started.
        @svc.task
        async def tick(job: Job) -> None:
            jobs.append(job)

        stored = await tick.options(priority=3, headers={"tenant": "a"}).schedule("often", 1)
        await eventually(lambda: jobs)
    assert jobs[0].headers == {"tenant": "a", "schedule": "often", "scheduled_at": time_text(stored.next_time)}
    assert Origin.of(jobs[0].id).priority == 3
    assert jobs[0].enqueued_at >= stored.next_time
    assert not await kv.range(SCHEDULERS, prefix=True)


@pytest.mark.asyncio
async def test_competing_schedulers_enqueue_one_job_for_each_overdue_schedule(kv: Client, caplog):
    users = list(range(BATCH_SCHEDULES + 10))
    await store_overdue(kv, *users)
    before = (await kv.range(BASE)).revision
    async with enqueuers(kv, 3):
        await only_overdue(kv)
        await eventually(lambda: "not enqueued in time, such as 'user-0' at 2016-02-29T03:00:00Z" in caplog.text)
    assert await queued(kv) == users
    last = (await ScheduleStore(kv, "sync").all())[0]
    assert last.last_time.year >= 2024
    assert await kv.get(f"queues/sync/tries/{last.last_job_id}")
    root = kv.namespaced("")
    after = (await kv.range(BASE)).revision
    losses = await read_losses(root, kv.namespace + BASE.encode(), before + 1, after)
    assert {loss.is_routine for loss in losses} == {True}


@pytest.mark.asyncio
@pytest.mark.parametrize("arrives", ["first", "late"])
async def test_scheduled_call_is_enqueued_once_despite_a_lost_response(kv: Client, monkeypatch, arrives):
    await store_overdue(kv, 1)
    lost = lose_response(monkeypatch, b"/ready/", lambda deliver: deliver() if arrives == "first" else asyncio.sleep(0))
    async with enqueuers(kv):
        await only_overdue(kv)
        await store_overdue(kv, 2)
        await only_overdue(kv)
    await lost[0]()
    assert await queued(kv) == [1, 2]


@pytest.mark.asyncio
async def test_editing_or_deleting_a_schedule_voids_its_in_flight_enqueue(make, kv: Client, monkeypatch):
    _, task, _ = make()
    await store_overdue(kv, 1, 2, 3)

    async def edit_first(deliver):
        await task.schedule("user-1", LEAP_DAY, args=(11,))
        await task.unschedule("user-2")
        await deliver()

    lose_response(monkeypatch, b"/ready/", edit_first)
    async with enqueuers(kv):
        await only_overdue(kv)
    assert await queued(kv) == [3, 11]


@pytest.mark.asyncio
async def test_a_delayed_request_does_not_bring_back_a_deleted_schedule(kv: Client, monkeypatch):
    store = ScheduleStore(kv, "sync")
    delayed = lose_response(monkeypatch, b"/due/", lambda _: asyncio.sleep(0))
    await store.put("a", Definition(LEAP_DAY, "UTC", "{}"))
    lost = lose_response(monkeypatch, b"/due/", lambda deliver: deliver())
    assert await store.remove("a")
    assert lost
    await delayed[0]()
    assert not await kv.range(BASE, prefix=True)


@pytest.mark.asyncio
async def test_invalid_task_schedules_block_no_others_and_can_be_replaced(make, kv: Client, caplog):
    _, task, _ = make()
    unknown_zone = list(range(100, 100 + BATCH_SCHEDULES))
    await store_overdue(kv, *unknown_zone, zone="Mars/Olympus")
    await store_overdue(kv, 2, 3, 4)
    await kv.put(f"{BASE}named/user-2", b"\xff")
    await kv.delete(f"{BASE}named/user-3")
    await kv.put(f"{BASE}due/2015-01-01T00:00:00Z/user-4", "")
    await kv.put(f"{BASE}due/~readme", "")
    stuck = [f"user-{user}" for user in unknown_zone]
    async with enqueuers(kv):
        await only_overdue(kv, *stuck, "user-2")
        await store_overdue(kv, 5)
        await only_overdue(kv, *stuck, "user-2")
        assert await queued(kv) == [4, 5]
        assert caplog.text.count("schedule 'user-2' of task 'sync' is ignored: its record is invalid") == 1
        assert "unknown time zone" in caplog.text
        assert "user-2" not in [one.name for one in await task.schedules()]
        await task.schedule("user-2", LEAP_DAY, args=(2,))
        await store_overdue(kv, 6)
        await only_overdue(kv, *stuck)


@pytest.mark.asyncio
async def test_batch_of_scheduled_calls_above_the_request_limit_is_split(kv: Client):
    users = list(range(15))
    await store_overdue(kv, *users, note="x" * 60_000)
    async with enqueuers(kv):
        await only_overdue(kv)
    assert await queued(kv) == users


@pytest.mark.asyncio
async def test_scheduled_calls_wait_for_room_in_a_full_queue(kv: Client, caplog):
    await store_overdue(kv, 1, 2, 3)
    async with enqueuers(kv, max_items=2):
        await eventually(lambda: "queue 'sync' is full" in caplog.text)
        assert await queued(kv) == [1, 2]
        await Queue(kv, "sync").delete()
        await only_overdue(kv)
    assert await queued(kv) == [3]


@pytest.mark.asyncio
async def test_only_a_bounded_number_of_service_processes_run_the_task_scheduler(make, kv: Client, monkeypatch):
    serving: set[Enqueuer] = set()
    run = Enqueuer.run

    async def counted(self: Enqueuer) -> None:
        serving.add(self)
        try:
            await run(self)
        finally:
            serving.discard(self)

    monkeypatch.setattr(Enqueuer, "run", counted)
    async with AsyncExitStack() as stack:
        for _ in range(ON_DUTY + 2):
            svc, _, users = make()
            await stack.enter_async_context(svc)
        entries = await schedulers(kv, ON_DUTY + 2)
        await eventually(lambda: len(serving) == ON_DUTY)
        records = await kv.range("services.processes/", prefix=True)
        assert {item.lease_id for item in records} <= {item.lease_id for item in entries}
        await store_overdue(kv, 1)
        await eventually(lambda: users == [1])
    assert not serving


@pytest.mark.asyncio
async def test_backup_scheduler_takes_over_from_a_hung_process_and_evicts_it(make, kv: Client, monkeypatch):
    monkeypatch.setattr(enqueuer, "TURN_SECONDS", 0.01)
    svc, _, users = make()
    async with svc:
        (entry,) = await schedulers(kv, 1)
    hung = entry.key.rpartition("/")[0] + "/0"
    await kv.put(hung, "hung")
    await store_overdue(kv, 1)
    async with svc:
        await eventually(lambda: users == [1])
        assert (await schedulers(kv, 1))[0].key != hung


async def next_time_of(store: ScheduleStore, name: str, expected: datetime) -> None:
    async def is_stored() -> bool:
        return (await store.read(name)).next_time == expected

    await eventually(is_stored)


@pytest.mark.parametrize("scheduler", ["keeps running", "restarts"])
@pytest.mark.asyncio
async def test_stored_schedule_resumes_after_a_clock_that_was_ahead_is_corrected(
    kv: Client, monkeypatch, caplog, scheduler
):
    clock = Clock()
    for module in (enqueuer, store_module):
        monkeypatch.setattr(module, "clock_of", lambda client: clock)
    monkeypatch.setattr(enqueuer, "SLEEP_SECONDS_MAX", 0.01)
    store = ScheduleStore(kv, "sync")
    real_time = clock.now
    first = (await store.put("daily", Definition("@daily", "UTC", '{"user":7}'))).next_time
    async with AsyncExitStack() as running:
        await running.enter_async_context(enqueuers(kv))
        clock.now += timedelta(days=7)
        await next_time_of(store, "daily", first + timedelta(days=7))
        if scheduler == "restarts":
            await running.aclose()
        clock.now = real_time
        if scheduler == "restarts":
            await running.enter_async_context(enqueuers(kv))
        await eventually(lambda: "1 of its schedules, such as 'daily', were advanced by a wrong clock" in caplog.text)
        clock.now = first
        await next_time_of(store, "daily", first + timedelta(days=1))
    assert await queued(kv) == [7, 7]
    assert len(await kv.range(f"{BASE}due/", prefix=True)) == 1


WORKER = """
import sys
from recipes import sync

svc = sync.Service("shop", endpoints=sys.argv[1], namespace=sys.argv[2], ttl=30)

@svc.task(name="tick", max_tries=100)
def tick(job: sync.Job, edit: int) -> None:
    svc.client.put(f"calls/{job.headers['scheduled_at']}/{job.id}", str(edit))

svc.serve()
"""


@pytest.mark.processes
@pytest.mark.asyncio
async def test_two_schedulers_enqueue_each_tick_once_despite_a_schedule_edit_and_a_killed_process(
    kv: Client, endpoint, namespace
):
    command = (sys.executable, "-c", WORKER, endpoint, namespace)
    workers = {(process := await asyncio.create_subprocess_exec(*command)).pid: process for _ in range(2)}

    @Service("shop", endpoints=endpoint, namespace=namespace, workers=False).task(name="tick")
    async def tick(edit: int) -> None: ...

    async def has_run(edit: int) -> bool:
        return str(edit) in [item.text for item in await kv.range("calls/", prefix=True)]

    async def is_drained() -> bool:
        stats = await Queue(kv, "tick").stats()
        return stats.ready + stats.delayed == 0

    try:
        await schedulers(kv, 2)
        start = (await tick.schedule("often", 1, args=(0,))).next_time
        await eventually(lambda: has_run(0))
        first, _ = await schedulers(kv, 2)
        workers[int(first.text.rpartition(":")[2])].kill()
        # Revoke the killed worker's lease, instead of waiting for it to expire.
        await kv.revoke_lease(first.lease_id)
        await tick.schedule("often", 1, args=(1,))
        await eventually(lambda: has_run(1))
        await tick.unschedule("often")
        await eventually(is_drained)
    finally:
        for process in workers.values():
            if process.returncode is None:
                process.terminate()
            await process.wait()
    times = [item.key.split("/")[1] for item in await kv.range("calls/", prefix=True)]
    assert times == [time_text(start + timedelta(seconds=second)) for second in range(len(times))]


def test_service_test_harness_triggers_a_stored_task_schedule_on_demand(kv_service):
    svc = sync.Service("shop")
    calls = []

    @svc.task
    def report(job: sync.Job, user: int) -> None:
        calls.append((job.id, user, job.headers["scheduled_at"]))

    harness = kv_service(svc)
    with svc:
        stored = report.schedule("user-7", "@yearly", args=(7,))
        job_id = harness.fire_schedule(report, "user-7")
        harness.run_until_idle()
        assert calls == [(job_id, 7, time_text(stored.next_time))]
        assert report.schedules() == [stored]
        assert report.unschedule("user-7")
        with pytest.raises(LookupError, match="has no schedule 'user-7'"):
            harness.fire_schedule(report, "user-7")
