"""How one worker claims one scheduled time, when the store or the clock changes between its steps."""

from __future__ import annotations

import json
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest
import pytest_asyncio

from kvserver.errors import Code
from recipes import Client, ClientError, Cron
from recipes._core.handlers.crash_isolation import Suspicion
from recipes.client import retry as retry_module
from recipes.errors import NO_SPACE_TEXT, UnavailableError
from recipes.jobs.cron.active_runs import RECENT_RUNS, ActiveRuns, Run
from recipes.jobs.cron.missed_runs import MissedRuns
from recipes.jobs.cron.schedule import time_text
from recipes.jobs.cron.workers import Worker
from tests.recipes.jobs.cron_claims import DUE, LATEST, RecordingWorker, claim, day, history, record, store
from tests.recipes.jobs.cron_machines import clock

__all__ = ["clock"]

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

LATE = timedelta(seconds=60)
MISSED = "- - missed"


@pytest.fixture(autouse=True)
def one_second_late(clock, monkeypatch):
    clock.now = DUE + timedelta(seconds=1)
    monkeypatch.setattr(retry_module, "backoff_seconds", lambda *_, **__: 0)


@pytest.fixture
def cron(kv, one_second_late):
    return Cron(kv, "report", "0 3 * * *", late=LATE)


@pytest_asyncio.fixture
async def take(kv):
    """Lets a worker try to claim ``DUE``. The claims of its runs are released after the test."""
    async with AsyncExitStack() as stack:

        async def take(cron, worker=None):
            taken = await cron._take(DUE, worker or Worker(None))
            if isinstance(taken, Run):
                stack.push_async_callback(taken.claim.release)
            return taken

        yield take


@pytest.fixture
def once_before(monkeypatch):
    """Runs a coroutine function before the next call of a method."""

    def once_before(owner, name, action):
        method = getattr(owner, name)

        async def interrupted(*args, **kwargs):
            monkeypatch.setattr(owner, name, method)
            await action()
            return await method(*args, **kwargs)

        monkeypatch.setattr(owner, name, interrupted)

    return once_before


async def unreachable():
    raise UnavailableError(Code.UNAVAILABLE, "no connection")


async def store_is_full():
    raise ClientError(Code.RESOURCE_EXHAUSTED, NO_SPACE_TEXT)


# Tests of the reads that precede a claim.


@pytest.mark.parametrize("excess", [0, 1])
async def test_time_can_be_claimed_until_the_very_end_of_its_grace_period(cron, take, clock, caplog, excess):
    clock.now = DUE + LATE + timedelta(seconds=excess)
    assert (await take(cron) is None) == bool(excess)
    assert ("was not started" in caplog.text) == bool(excess)


@pytest.mark.parametrize("seconds_later", [0, 1])
async def test_claimed_time_costs_one_read_and_needs_no_check_for_a_miss(kv, cron, take, monkeypatch, seconds_later):
    await kv.put(LATEST, time_text(DUE + timedelta(seconds=seconds_later)))
    with monkeypatch.context() as patch:
        patch.setattr(Client, "txn", None)
        assert await take(cron) is None
    assert cron._missed.checked == DUE


@pytest.mark.parametrize(
    "written",
    [
        {record(0): "other 1", LATEST: day(0)},
        {record(0): MISSED, LATEST: day(0)},
        {record(0): "other 1"},
        {LATEST: day(0)},
        {LATEST: time_text(DUE + timedelta(seconds=1))},
    ],
)
async def test_time_that_is_claimed_between_the_two_reads_is_left_alone(kv, cron, take, once_before, written):
    once_before(MissedRuns, "report", lambda: store(kv, written))
    assert await take(cron) is None
    assert {item.key: item.text for item in await kv.range("fires", prefix=True)} == written
    assert cron._missed.checked == DUE


async def test_premature_claim_that_appears_between_the_two_reads_is_deleted(kv, cron, take, once_before):
    once_before(MissedRuns, "report", lambda: store(kv, {record(3): "other 1", LATEST: day(3)}))
    assert (await take(cron)).time == DUE
    assert list(await history(kv)) == [record(0)]


async def test_time_is_not_claimed_if_the_clock_is_set_back_during_the_read(kv, cron, take, clock, once_before):
    async def set_back():
        clock.now -= timedelta(hours=1)

    once_before(MissedRuns, "report", set_back)
    assert await take(cron) is None
    assert await history(kv) == {}


async def test_claim_records_the_previous_second_as_missed(kv, take):
    await kv.put(LATEST, time_text(DUE - timedelta(seconds=2)))
    cron = Cron(kv, "report", 1)
    await take(cron)
    assert list((await history(kv)).values()) == [MISSED, cron._name]


# Tests of a claim whose response was lost.


async def lose_response(kv, cron):
    cron._writing = day(0)
    await store(kv, {record(0): cron._name, LATEST: day(0)})


async def test_unconfirmed_claim_is_handed_out_once(kv, cron, take):
    await lose_response(kv, cron)
    assert (await take(cron)).fencing_token == (await kv.get(record(0))).create_revision
    assert await take(cron) is None


async def test_unconfirmed_claim_that_another_process_has_won_is_left_alone(kv, cron, take):
    await lose_response(kv, cron)
    await kv.put(record(0), "other 1")
    assert await take(cron) is None


async def test_unconfirmed_claim_of_a_tracked_run_is_replaced(kv, cron, take):
    await lose_response(kv, cron)
    left_behind = await kv.put(claim(0), cron._name)
    run = await take(cron, Worker("skip"))
    assert (await kv.get(claim(0))).create_revision == run.token > left_behind.revision


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_unconfirmed_claim_of_a_tracked_run_is_abandoned_if_the_job_has_moved_on(kv, cron, take, is_deleted):
    await lose_response(kv, cron)
    await (kv.delete(LATEST) if is_deleted else kv.put(LATEST, time_text(DUE + timedelta(seconds=1))))
    assert await take(cron, Worker("skip")) is None
    assert await kv.get(claim(0)) is None


async def test_unconfirmed_claim_is_left_to_the_retry_of_a_job_that_has_retries(kv, take):
    cron = Cron(kv, "report", "0 3 * * *", retry=True)
    await lose_response(kv, cron)
    assert await take(cron, Worker("skip")) is None


# Tests of a claim while an earlier run is still active.


@pytest_asyncio.fixture
async def during_wait(kv, monkeypatch):
    """Starts an earlier run. Each wait for it calls the next coroutine function of the list, and then ends."""
    steps = []
    await kv.put(claim(-1), "other 1")
    monkeypatch.setattr(ActiveRuns, "wait_for_end", lambda *_: steps.pop(0)())
    return steps


@pytest.mark.parametrize(("overlap", "seconds"), [("skip", 1), ("wait", 60)])
async def test_run_that_may_not_wait_is_skipped_immediately(kv, cron, take, clock, during_wait, overlap, seconds):
    clock.now = DUE + timedelta(seconds=seconds)
    worker = RecordingWorker(overlap)
    assert await take(cron, worker) is None
    assert await history(kv) == {record(0): f"{cron._name} skipped"}
    assert worker.calls == []


@pytest.mark.parametrize(("seconds", "state"), [(59, ""), (60, " skipped"), (61, " skipped")])
async def test_waiting_run_starts_only_if_the_earlier_one_ends_in_time(
    kv, cron, take, clock, during_wait, seconds, state
):
    async def end():
        await kv.delete(claim(-1))
        clock.now = DUE + timedelta(seconds=seconds)

    during_wait.append(end)
    worker = RecordingWorker("wait")
    await take(cron, worker)
    assert await history(kv) == {record(0): cron._name + state}
    assert worker.calls == (["cancelled"] if state else ["cancelled", Suspicion.NONE])


async def test_waiting_run_is_given_up_when_the_job_is_closed(kv, cron, take, during_wait):
    async def close():
        await kv.delete(claim(-1))
        cron.close()

    during_wait.append(close)
    assert await take(cron, Worker("wait")) is None
    assert await history(kv) == {}


@pytest.mark.parametrize(("retry", "has_failed", "first"), [(True, True, -1), (True, False, 0), (False, True, 0)])
async def test_retry_of_the_earlier_run_goes_before_the_waiting_one(kv, take, during_wait, retry, has_failed, first):
    if has_failed:
        await kv.put(f"fires.open/report/{day(-1)}", json.dumps({"owner": "other 1", "tries": 1}))
    during_wait.append(lambda: kv.delete(claim(-1)))
    run = await take(Cron(kv, "report", "0 3 * * *", retry=retry), Worker("wait"))
    assert run.time == day(first)
    assert (await kv.get(f"fires.open/report/{day(-1)}") is not None) == has_failed


# Tests of concurrency slots, and of the order in which workers try to claim.


@pytest.mark.parametrize("gets_slot", [False, True])
async def test_worker_waits_for_a_slot_until_the_grace_period_ends(cron, take, gets_slot):
    worker = RecordingWorker(has_slot=False, gets_slot=gets_slot)
    assert (await take(cron, worker) is not None) == gets_slot
    assert worker.calls == [Suspicion.NONE, "waited 59 s", *[Suspicion.NONE] * gets_slot]


@pytest.mark.parametrize(("is_active", "suspicion"), [(False, Suspicion.REDELIVERED), (True, Suspicion.NONE)])
async def test_suspicion_depends_on_whether_the_newest_run_has_crashed(kv, cron, take, is_active, suspicion):
    await store(kv, {record(-2 - number): "other 1 ended 1.0" for number in range(RECENT_RUNS)})
    await store(kv, {record(-1): "other 1", LATEST: day(-1)})
    if is_active:
        await kv.put(claim(-1), "other 1")
    worker = RecordingWorker()
    await take(cron, worker)
    assert worker.calls[0] is suspicion


@pytest.mark.parametrize(("seconds_earlier", "steps_in"), [(1, True), (0, False)])
async def test_only_a_worker_that_was_running_before_the_time_blames_the_others(cron, take, seconds_earlier, steps_in):
    cron._started = DUE - timedelta(seconds=seconds_earlier)
    worker = RecordingWorker()
    await take(cron, worker)
    assert ("stepped in" in worker.calls) == steps_in


async def test_claim_that_loses_a_race_is_not_handed_out(kv, cron, take, once_before):
    once_before(Cron, "_begin", lambda: store(kv, {record(0): "other 1", LATEST: day(0)}))
    worker = RecordingWorker()
    assert await take(cron, worker) is None
    assert "stepped in" not in worker.calls


# Tests of errors during a claim.


async def test_claim_is_repeated_after_an_outage_without_blaming_the_other_workers(cron, take, once_before):
    once_before(Cron, "_begin", unreachable)
    worker = RecordingWorker()
    assert (await take(cron, worker)).time == DUE
    assert worker.calls == [Suspicion.NONE, "cancelled", Suspicion.NONE]


async def test_claim_is_not_repeated_once_the_job_is_closed(cron, take, once_before):
    async def close():
        cron.close()
        await unreachable()

    once_before(Cron, "_begin", close)
    assert await take(cron) is None


async def test_permanent_error_is_raised(cron, take, once_before):
    async def deny():
        raise ClientError(Code.PERMISSION_DENIED, "etcdserver: permission denied")

    once_before(Cron, "_begin", deny)
    with pytest.raises(ClientError, match="permission denied"):
        await take(cron)


async def test_claim_replaces_the_oldest_record_only_while_the_store_is_full(kv, cron, take, clock, once_before):
    await store(kv, {record(-2): "other 1 ended 1.0", record(-1): "other 1 ended 1.0", LATEST: day(-1)})
    once_before(Cron, "_begin", store_is_full)
    await take(cron)
    assert list(await history(kv)) == [record(-1), record(0)]
    clock.now += timedelta(days=1)
    await cron._take(DUE + timedelta(days=1), Worker(None))
    assert list(await history(kv)) == [record(-1), record(0), record(1)]
