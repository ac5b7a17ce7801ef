"""``kvctl cron`` with real workers: the list, tracebacks and manual runs. The metrics and alerts have to agree."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from recipes import Client, Cron, Fire, Job, Service
from recipes.ctl.inventory.cron.cron_jobs import runs
from recipes.ctl.operations.cron_trigger import NotTriggeredError, trigger
from recipes.jobs.cron.schedule import is_manual, time_text
from recipes.jobs.schedules.record import Definition, ScheduleRecord
from recipes.jobs.schedules.store import ScheduleStore
from tests.recipes.ctl.admin.commands import Kvctl, kvctl
from tests.recipes.ctl.inventory.exported_metrics import exporting
from tests.recipes.leases import revoke_all
from tests.recipes.unreliable import lose_response
from tests.support.waiting import eventually

__all__ = ["kvctl"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

SECONDS = 60
LEAP_DAY = "0 3 29 2 *"


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch) -> Callable[..., Service]:
    """Makes a service whose cron job ``report`` runs only when it is triggered."""
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")

    def make(handler: Any, **options: Any) -> Service:
        svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=60)
        svc.cron(LEAP_DAY, name="report", **options)(handler)
        return svc

    return make


async def declared(kv: Client, workers: int = 1) -> None:
    async def is_declared() -> bool:
        listed = await kv.range("fires.workers/report/", prefix=True)
        return len(listed) == workers and len(await kv.range("fires.schedule/report/declared/", prefix=True)) == 1

    await eventually(is_declared)


async def reach(kv: Client, *states: str, job: str = "report") -> None:
    found = []

    async def are_reached() -> bool:
        found[:] = [run.state for run in await runs(kv, job)]
        return found == list(states)

    try:
        await eventually(are_reached)
    except AssertionError as error:
        error.add_note(f"the states are {found}")
        raise


async def listed(kvctl: Kvctl, *arguments: str) -> list[dict[str, Any]]:
    return json.loads(await kvctl("cron", *arguments, "-w", "json"))


async def test_cron_job_is_listed_before_its_first_run_and_after_its_last_worker(make, kv: Client, kvctl: Kvctl):
    async with make(lambda: None, zone="Europe/Berlin"):
        await declared(kv)
        (job,) = await listed(kvctl)
        assert (job["state"], job["schedule"], job["zone"]) == ("active", LEAP_DAY, "Europe/Berlin")
        assert (job["next"][4:], job["last"], job["outcome"]) == ("-02-29T02:00:00Z", None, None)
    header, row = (await kvctl("cron")).splitlines()
    assert header.split() == ["JOB", "STATE", "SCHEDULE", "ZONE", "NEXT", "LAST", "OUTCOME", "POOL"]
    assert " ".join(row.split()) == f"report no worker {LEAP_DAY} Europe/Berlin - - - default"
    assert "job 'report' has no worker" in await kvctl("cron", "trigger", "report", code=1)
    assert "there is no job 'reprot'" in await kvctl("cron", "trigger", "reprot", code=1)
    # Simulate a deploy that changes the job's time zone.
    async with make(lambda: None):

        async def is_replaced() -> bool:
            return [item.json()["zone"] for item in await kv.range("fires.schedule/", prefix=True)] == ["UTC"]

        await eventually(is_replaced)
    await kvctl("cron", "delete", "report")
    assert await listed(kvctl) == []


async def test_cron_job_consumed_as_an_iterator_is_listed_but_cannot_be_triggered_manually(kv: Client, kvctl: Kvctl):
    for zone in ("Asia/Tokyo", "UTC"):
        async with Cron(kv, "report", LEAP_DAY, zone=zone) as cron:
            waiting = asyncio.create_task(anext(cron, None))

            async def is_listed(zone: str = zone) -> bool:
                return [(one["state"], one["zone"]) for one in await listed(kvctl)] == [("active", zone)]

            await eventually(is_listed)
        await waiting
    assert "cannot be triggered: use Cron.run" in await kvctl("cron", "trigger", "report", code=1)


async def test_failed_manual_cron_run_stores_its_traceback_and_alerts_until_its_worker_stops(
    make, kv: Client, kvctl: Kvctl, endpoint, namespace
):
    fires: list[Fire] = []

    async def report(fire: Fire) -> None:
        fires.append(fire)
        raise KeyError("no\x1b[2J data")

    async with exporting(endpoint, namespace) as exported:
        async with make(report):
            await declared(kv)
            assert (await kvctl("cron", "trigger", "report")).startswith("job 'report' started on ")
            await reach(kv, "failed")
            await exported.reach("timetable_last_run_failed", 1)
            assert exported.values("timetable_workers") == [1]
            assert exported.concerns() == [f"The last run of report of {namespace} failed"]
        await exported.reach("timetable_last_run_failed", 0)
        assert exported.concerns() == []
    (run,) = await listed(kvctl, "report")
    assert (run["manual"], run["error"]) == (True, r"KeyError: 'no\x1b[2J data'")
    assert [(fire.manual, fire.time) for fire in fires] == [(True, datetime.fromisoformat(run["time"]))]
    assert ", in report\n    raise KeyError(" in run["traceback"]
    assert (await kvctl("cron", "report")).endswith(run["traceback"] + "\n")
    assert (await listed(kvctl))[0]["outcome"] == "failed"
    assert await kv.get("fires.last/report") is None


async def test_skipped_cron_run_does_not_hide_the_outcome_of_the_run_it_overlapped(make, kv: Client, kvctl: Kvctl):
    may_fail = asyncio.Event()

    async def report() -> None:
        await may_fail.wait()
        raise OSError("no data")

    async with make(report):
        try:
            await declared(kv)
            await kvctl("cron", "trigger", "report")
            await kvctl("cron", "trigger", "report", code=1)
            assert (await listed(kvctl))[0]["outcome"] == "running"
        finally:
            may_fail.set()
        await reach(kv, "skipped", "failed")
        assert (await listed(kvctl))[0]["outcome"] == "failed"


async def test_abandoned_cron_run_keeps_its_last_error(kv: Client):
    async def report(fire: Fire) -> None:
        raise OSError(f"attempt {fire.tries}")

    cron = Cron(kv, "report", LEAP_DAY, retry=True, ttl=60)
    running = asyncio.create_task(cron.run(report, retry_delay=0))
    await declared(kv)
    await trigger(kv, "report", SECONDS)
    await reach(kv, "given up")
    cron.stop()
    await running
    assert (await runs(kv, "report"))[0].error.error == "OSError: attempt 5"


@pytest.mark.parametrize(
    ("overlap", "during", "after"),
    [
        ("skip", ("skipped", "running"), ("skipped", "ended")),
        ("wait", ("running",), ("ended", "ended")),
        ("allow", ("running", "running"), ("ended", "ended")),
    ],
)
async def test_manual_cron_trigger_during_a_run_skips_waits_or_starts_as_the_overlap_policy_says(
    make, kv: Client, endpoint, overlap, during, after
):
    may_end = asyncio.Event()

    async def report() -> None:
        await may_end.wait()

    async with make(report, overlap=overlap, late=600), make(report, overlap=overlap, late=600):
        try:
            await declared(kv, 2)
            await trigger(kv, "report", SECONDS)
            if overlap == "skip":
                with pytest.raises(NotTriggeredError, match="an earlier run is still in progress"):
                    await trigger(kv, "report", SECONDS)
            else:
                assert (await trigger(kv, "report", SECONDS)).state == ("waiting" if overlap == "wait" else "started")
            await reach(kv, *during)
        finally:
            may_end.set()
        await reach(kv, *after)
    # A trigger that had to wait leaves a lease, which would outlast the test.
    await asyncio.to_thread(revoke_all, endpoint)


@pytest.mark.parametrize("request_with", [b"/triggers/2", b"fires.claims/report/2"], ids=["request", "claim"])
async def test_cron_trigger_with_a_lost_response_runs_the_job_once(make, kv: Client, monkeypatch, request_with):
    fires: list[Fire] = []

    async def report(fire: Fire) -> None:
        fires.append(fire)

    async def deliver_and_wait(deliver) -> None:
        await deliver()
        if b"triggers" in request_with:
            await reach(kv, "ended")

    async with make(report):
        await declared(kv)
        lost = lose_response(monkeypatch, request_with, deliver_and_wait)
        assert (await trigger(kv, "report", SECONDS)).state == "started"
        await reach(kv, "ended")
        await lost[0]()
        assert not await kv.range("fires.schedule/report/triggers/", prefix=True)
    assert len(fires) == 1


async def test_cron_trigger_that_no_worker_accepts_is_withdrawn(kv: Client):
    await kv.put("fires.workers/report/a-worker-of-0.4.0", "")
    with pytest.raises(NotTriggeredError, match="the request was withdrawn: grant their role"):
        await trigger(kv, "report", 0.01)
    assert not await kv.range("fires.schedule/", prefix=True)


async def test_cron_job_without_workers_alerts_once_a_run_is_overdue(kv: Client, kvctl: Kvctl, endpoint, namespace):
    declaration = {"schedule": 60, "zone": "UTC", "late": 60, "overlap": "skip", "since": time.time() - 600}
    await kv.put("fires.schedule/report/declared/a", declaration)
    async with exporting(endpoint, namespace) as exported:
        assert exported.values("timetable_overdue_seconds")[0] > 500
        assert exported.concerns() == [f"Cron job report of {namespace} has no worker"]
    assert [(one["state"], one["outcome"]) for one in await listed(kvctl)] == [("no worker", "missed")]


async def test_kvctl_cron_lists_triggers_and_deletes_stored_schedules(kv: Client, kvctl: Kvctl, endpoint, namespace):
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=60)
    headers = []

    @svc.task(name="sync", max_tries=1)
    async def sync(job: Job, user: int) -> None:
        headers.append(job.headers)
        raise OSError("the feed is down")

    due = datetime.now(UTC).replace(microsecond=0) - timedelta(minutes=10)
    record = ScheduleRecord(Definition(LEAP_DAY, "UTC", '{"user": 7}'), due)
    await kv.txn(then=ScheduleStore(kv, "sync").replacing("user-7", record, []))
    await kv.put("queues.schedules/sync/named/zz", "{")
    assert [(one["job"], one["task"], one["state"], one["next"]) for one in await listed(kvctl)] == [
        ("sync/user-7", "sync", "no worker", time_text(due)),
        ("sync/zz", "sync", "invalid", None),
    ]
    assert "task 'sync' has no worker" in await kvctl("cron", "trigger", "sync/user-7", code=1)
    assert "has no schedule 'user-8'" in await kvctl("cron", "trigger", "sync/user-8", code=1)
    async with exporting(endpoint, namespace) as exported:
        assert exported.values("task_schedules") == [2]
        assert exported.concerns() == [f"Schedules of sync of {namespace} are overdue"]
        async with svc:
            await reach(kv, "failed", job="sync/user-7")
            await exported.reach("task_schedules_overdue_seconds", 0)
            await eventually(svc.workers)
            before = await listed(kvctl)
            assert (before[0]["state"], before[0]["outcome"]) == ("active", "failed")
            assert 'raise OSError("the feed is down")' in await kvctl("cron", "sync/user-7")
            assert (await listed(kvctl, "trigger", "sync/user-7"))["state"] == "queued"
            await eventually(lambda: [one.get("manual") for one in headers] == [None, "true"])
            await reach(kv, "failed", job="sync/user-7")
            manual, *others = await listed(kvctl)
            assert is_manual(manual["last"])
            assert [manual | {name: before[0][name] for name in ("last", "outcome_time")}, *others] == before
    for name in ("user-7", "zz"):
        await kvctl("cron", "delete", f"sync/{name}")
    assert not await kv.range("queues.schedules/", prefix=True)
    # The lease of the dead letters would outlast the test.
    await asyncio.to_thread(revoke_all, endpoint)


WORKER = f"""
import os, sys
from recipes import sync

svc = sync.Service("shop", endpoints=sys.argv[1], namespace=sys.argv[2], ttl=60)

@svc.cron({LEAP_DAY!r}, name="report")
def report(fire: sync.Fire) -> None:
    svc.client.put(f"runs/{{fire.time.isoformat()}}/{{os.getpid()}}", "")

svc.serve()
"""


@pytest.mark.processes
async def test_each_cron_trigger_runs_on_exactly_one_of_two_workers(kv: Client, kvctl: Kvctl, endpoint, namespace):
    workers = [await asyncio.create_subprocess_exec(sys.executable, "-c", WORKER, endpoint, namespace) for _ in "ab"]
    try:
        await declared(kv, 2)
        started = []
        for count in (1, 2, 3):
            started.append(await listed(kvctl, "trigger", "report"))
            await reach(kv, *["ended"] * count)
    finally:
        for process in workers:
            process.terminate()
            await process.wait()
    pids = [item.key.rpartition("/")[2] for item in await kv.range("runs/", prefix=True)]
    assert pids == [one["process"].rpartition(":")[2] for one in started]
