"""How one worker serves the requests of ``kvctl cron trigger``, and what the caller learns."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest
import pytest_asyncio

from kvserver.errors import Code
from recipes import ClientError
from recipes.client.watcher import Watcher
from recipes.errors import CompactedError, UnavailableError
from recipes.jobs.cron.active_runs import ActiveRuns, Run
from recipes.jobs.cron.keys import triggers_prefix
from recipes.jobs.cron.manual_runs import SPARE_SECONDS, ManualRuns, request_run
from recipes.jobs.cron.schedule import manual_time_text
from recipes.jobs.cron.workers import Idle, Worker
from tests.recipes.jobs.cron_claims import DUE, LATEST, RecordingWorker, claim, day, history, record
from tests.recipes.jobs.cron_machines import Clock
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

REQUESTS = triggers_prefix("report")
REQUESTED = DUE + timedelta(microseconds=500_000)
TIME = manual_time_text(REQUESTED)
RECORD = f"fires/report/{TIME}"
LATE_SECONDS, HISTORY = 60, 3


@pytest.fixture
def clock():
    clock = Clock()
    clock.now = REQUESTED
    return clock


@pytest_asyncio.fixture
async def manual(kv, clock):
    runs = ActiveRuns(kv, "report", "host me", 600, retry=False)
    manual = ManualRuns(kv, "report", clock, runs, LATE_SECONDS, HISTORY)
    yield manual
    manual.close()


@pytest_asyncio.fixture
async def take(manual):
    async with AsyncExitStack() as stack:

        async def take(worker=None):
            taken = await manual.take(worker or Worker("skip"), asyncio.Event())
            if isinstance(taken, Run):
                stack.push_async_callback(taken.claim.release)
            return taken

        yield take


@pytest.mark.parametrize("latest", [None, day(-1)])
async def test_request_is_replaced_by_a_run_and_leaves_the_latest_scheduled_time(kv, take, latest):
    if latest is not None:
        await kv.put(LATEST, latest)
    await kv.put(REQUESTS + "0 written by another program", "")
    await kv.put(REQUESTS + TIME, "")
    assert (await take()).time == TIME
    assert await history(kv) == {RECORD: "host me"}
    assert await kv.get(REQUESTS + TIME) is None
    assert [item.text for item in await kv.range(LATEST)] == ([latest] if latest else [])
    assert await take() is None


@pytest.mark.parametrize(
    ("overlap", "waited", "expected"),
    [
        ("allow", 0, "started"),
        ("skip", 0, "skipped"),
        ("wait", LATE_SECONDS - 1, "waiting"),
        ("wait", LATE_SECONDS, "skipped"),
    ],
)
async def test_overlap_policy_applies_to_a_request(kv, take, clock, caplog, overlap, waited, expected):
    await kv.put(claim(-1), "another process")
    revision = (await kv.put(REQUESTS + TIME, "")).revision
    clock.now += timedelta(seconds=waited)
    taken = await take(Worker(overlap))
    if expected == "waiting":
        assert taken == Idle(REQUESTED.timestamp() + LATE_SECONDS, revision)
    else:
        assert isinstance(taken, Run) if expected == "started" else taken is None
    assert (await history(kv)).get(RECORD) == {"started": "host me", "skipped": "host me skipped"}.get(expected)
    assert ("is skipped" in caplog.text) is (expected == "skipped")


@pytest.mark.parametrize("action", ["takes the request", "starts another run"])
async def test_request_is_not_started_if_another_process_acts_before_the_claim(kv, connect, take, action):
    other = await connect()

    class Overtaken(Worker):
        async def claim(self, begin):
            await (other.delete(REQUESTS + TIME) if action == "takes the request" else other.put(claim(0), "other"))
            return await begin

    await kv.put(REQUESTS + TIME, "")
    assert await take(Overtaken("skip")) is None
    assert await history(kv) == ({} if action == "takes the request" else {RECORD: "host me skipped"})


async def test_request_waits_for_a_slot_without_delaying_the_scheduled_times(kv, take):
    await kv.put(REQUESTS + TIME, "")
    assert await take(RecordingWorker("skip", has_slot=False)) == Idle(0)
    assert await history(kv) == {}
    assert isinstance(await take(RecordingWorker("skip", has_slot=False, gets_slot=True)), Run)


async def test_manual_runs_keep_the_history_bounded(kv, take):
    for offset in range(-HISTORY - 2, 0):
        await kv.put(record(offset), "host other ended 1.0")
    await kv.put(REQUESTS + TIME, "")
    await take()
    assert list(await history(kv)) == [*map(record, range(-HISTORY, 0)), RECORD]


async def test_requests_are_read_again_only_after_a_new_one(kv, connect, manual, take, monkeypatch):
    requests = Requests(kv, monkeypatch)
    for _ in range(2):
        assert await take() is None
    assert requests.sent == ["Range"]
    await (await connect()).put(REQUESTS + TIME, "")
    await asyncio.wait_for(manual.wait(), SECONDS_MAX)
    assert isinstance(await take(), Run)


@pytest.mark.parametrize(
    ("error", "backoffs"),
    [(CompactedError(7), 0), (StopAsyncIteration(), 0), (UnavailableError(Code.UNAVAILABLE, "no connection"), 1)],
)
async def test_failed_watch_is_replaced_after_another_read(kv, manual, take, monkeypatch, error, backoffs):
    async def fail(*_):
        raise error

    await take()
    requests = Requests(kv, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(Watcher, "next", fail)
        await asyncio.wait_for(manual.wait(), SECONDS_MAX)
    assert len(requests.backoffs) == backoffs
    assert manual._events is None
    await kv.put(REQUESTS + TIME, "")
    assert isinstance(await take(), Run)


async def test_worker_whose_role_may_not_read_the_requests_asks_only_once(kv, manual, take, monkeypatch):
    requests = Requests(kv, monkeypatch)
    requests.fail("Range", ClientError(Code.INTERNAL, "another error"))
    with pytest.raises(ClientError, match="another error"):
        await take()
    requests.fail("Range", ClientError(Code.PERMISSION_DENIED, "permission denied"))
    for _ in range(2):
        assert await take() is None
        manual.close()
    assert requests.sent == ["Range", "Range"]


async def test_caller_returns_when_a_worker_has_started_its_run(kv, take, manual):
    await take()
    caller = asyncio.create_task(request_run(kv, "report", SECONDS_MAX, patience=0))
    await asyncio.wait_for(manual.wait(), SECONDS_MAX)
    run = await take()
    assert await caller == (run.time, False)


@pytest.mark.parametrize(("patience", "is_busy"), [(0, False), (0, True), (100, False)])
async def test_request_that_no_worker_takes_is_withdrawn(kv, patience, is_busy):
    if is_busy:
        await kv.put(claim(-1), "another process")
    _, is_waiting = await request_run(kv, "report", 0.05, patience)
    assert not is_waiting
    assert not await kv.range(REQUESTS, prefix=True)


@pytest.mark.parametrize("starts", ["before the request", "during the wait"])
async def test_request_stays_while_it_may_wait_for_an_earlier_run(kv, monkeypatch, starts):
    async def start_run(*_, **__):
        await kv.put(claim(-1), "another process")

    monkeypatch.setattr(
        "recipes.jobs.cron.manual_runs.wait_for_rewrite", start_run if starts == "during the wait" else None
    )
    if starts == "before the request":
        await start_run()
    time, is_waiting = await request_run(kv, "report", 1, patience=100)
    request = await kv.get(REQUESTS + time)
    assert is_waiting
    ttl = await kv.lease_ttl(request.lease_id)
    await kv.revoke_lease(request.lease_id)
    assert 100 - SECONDS_MAX < ttl <= 100 + SPARE_SECONDS
