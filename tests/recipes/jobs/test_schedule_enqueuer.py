"""The loops that serve stored schedules: whose turn it is, and what they do after an error."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock, Mock

import pytest

from kvserver.errors import Code
from recipes import ClientError, OutcomeUnknownError, QueueFullError
from recipes._runtime.lifecycle import Condition
from recipes.client.retry import Retry
from recipes.errors import UnavailableError
from recipes.jobs.schedules import enqueuer as enqueuer_module
from recipes.jobs.schedules import store as store_module
from recipes.jobs.schedules.enqueuer import CLOCK_CHECK_INTERVAL, TURN_SECONDS, Enqueuer
from recipes.jobs.schedules.record import Definition, ScheduleRecord
from recipes.jobs.schedules.scheduler import Scheduler
from recipes.jobs.schedules.store import ScheduleStore
from tests.recipes.jobs.cron_machines import Clock
from tests.recipes.service.overdue_schedules import LEAP_DAY, LONG_AGO, queued, store_overdue
from tests.recipes.unreliable import lose_response
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

OUTAGE = UnavailableError(Code.UNAVAILABLE, "no connection")
DEFINITION = Definition(LEAP_DAY, "UTC", '{"user": 1}')


class EndOfTestError(Exception):
    """Ends a loop that would otherwise run forever."""


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = Clock()
    clock.now = LONG_AGO + timedelta(seconds=30)
    for module in (enqueuer_module, store_module):
        monkeypatch.setattr(module, "clock_of", lambda client: clock)
    return clock


@pytest.fixture
def store(kv):
    return ScheduleStore(kv, "sync")


@asynccontextmanager
async def running(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait([task])


async def take_turns(enqueuer, count):
    """Run the loop for some turns, without the waits between them."""
    enqueuer._wait_for_turn = AsyncMock(side_effect=[*[None] * count, EndOfTestError])
    with pytest.raises(EndOfTestError):
        await asyncio.wait_for(enqueuer._enqueue_when_due(), SECONDS_MAX)


@pytest.mark.parametrize(
    ("rank", "late_turns", "is_enqueued"), [(0, 0, True), (1, 0.5, False), (1, 1, True), (2, 1.5, False), (2, 2, True)]
)
async def test_backup_enqueues_only_after_the_turns_of_the_others_and_then_reports_them_once(
    kv, store, clock, rank, late_turns, is_enqueued
):
    await store_overdue(kv, 1)
    clock.now = LONG_AGO + timedelta(seconds=late_turns * TURN_SECONDS)
    stepped_in = AsyncMock()
    await take_turns(Enqueuer(store, lambda: rank, stepped_in), 2)
    assert await queued(kv) == ([1] if is_enqueued else [])
    assert stepped_in.await_count == (is_enqueued and rank > 0)


@pytest.mark.parametrize(("rank", "expected"), [(0, [1, 2, 3]), (1, [1, 2])])
async def test_backup_that_loses_a_race_leaves_the_rest_to_the_first_process_for_a_turn(
    kv, store, clock, monkeypatch, rank, expected
):
    monkeypatch.setattr(enqueuer_module, "BATCH_SCHEDULES", 2)
    await store_overdue(kv, 1, 2, 3)
    stepped_in = AsyncMock()
    enqueuer, first = Enqueuer(store, lambda: rank, stepped_in), Enqueuer(store, lambda: 0, AsyncMock())
    commit = enqueuer._commit

    async def commit_too_late(steps):
        enqueuer._commit = commit
        await first._commit(steps[:1])
        await commit(steps)

    enqueuer._commit = commit_too_late
    await take_turns(enqueuer, 1)
    assert await queued(kv) == expected
    assert (enqueuer._earliest, stepped_in.await_count) == (clock.estimate(), 0)
    await take_turns(enqueuer, 1)
    assert (await queued(kv), stepped_in.await_count) == ([1, 2, 3], rank)


async def test_pages_of_foreign_and_broken_index_keys_are_passed(kv, store, monkeypatch, caplog):
    monkeypatch.setattr(enqueuer_module, "BATCH_SCHEDULES", 1)
    await kv.put(store.due_prefix + "0 written by another program", "")
    await store_overdue(kv, 1, zone="Mars/Olympus")
    await store_overdue(kv, 2)
    await take_turns(Enqueuer(store, lambda: 0, AsyncMock()), 2)
    assert await queued(kv) == [2]
    assert caplog.text.count("'user-1' of task 'sync' is ignored") == 1


def assert_grown_and_reset(backoffs):
    first = backoffs[0]
    assert backoffs == [first, first + 1, first]


@pytest.mark.parametrize("error", [OUTAGE, ClientError(Code.INVALID_ARGUMENT, "rejected"), QueueFullError("full")])
async def test_failed_turn_is_repeated_with_a_backoff_that_a_success_resets(kv, store, monkeypatch, error):
    requests = Requests(kv, monkeypatch)
    enqueuer = Enqueuer(store, lambda: 0, AsyncMock())
    enqueuer._enqueue_due = AsyncMock(side_effect=[error, error, None, error])
    await take_turns(enqueuer, 4)
    assert_grown_and_reset(requests.backoffs)
    assert enqueuer._earliest == 0


async def test_failed_clock_check_is_repeated_with_a_backoff_that_a_success_resets(kv, store, monkeypatch):
    requests = Requests(kv, monkeypatch)
    store.rewind = AsyncMock(side_effect=[OUTAGE, OUTAGE, [], OUTAGE, []])
    enqueuer = Enqueuer(store, lambda: 0, AsyncMock())
    async with running(enqueuer._rewind_when_needed()) as loop:
        for calls in (3, 5):
            enqueuer._should_rewind.set()
            await eventually(lambda calls=calls: store.rewind.await_count >= calls)
            assert store.rewind.await_count == calls
        assert not loop.done()
    assert_grown_and_reset(requests.backoffs)


async def test_interrupted_clock_check_stays_due(store):
    store.rewind = AsyncMock(side_effect=asyncio.Event().wait)
    enqueuer = Enqueuer(store, lambda: 0, AsyncMock())
    enqueuer._should_rewind.set()
    async with running(enqueuer._rewind_when_needed()):
        await eventually(lambda: store.rewind.await_count)
    assert enqueuer._should_rewind.is_set()


async def test_records_are_checked_at_the_start_hourly_and_when_a_trusted_clock_is_set_back(store, clock):
    enqueuer, second = Enqueuer(store, lambda: 0, AsyncMock()), timedelta(seconds=1)
    steps = [
        (second, False, False),
        (second, True, True),
        (CLOCK_CHECK_INTERVAL - second, True, False),
        (second, True, True),
        (-second, True, False),
        (-CLOCK_CHECK_INTERVAL, True, True),
    ]
    for step, clock.is_synchronized, is_checked in steps:
        clock.now += step
        enqueuer._should_rewind.clear()
        await enqueuer._now()
        assert enqueuer._should_rewind.is_set() is is_checked


async def test_clock_check_passes_records_that_it_cannot_evaluate(kv, store):
    records = {
        "a": ScheduleRecord(
            Definition("0 3 * * *", "UTC", "{}"), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
        ).encode(),
        "b": "written by another program",
        "c": ScheduleRecord(DEFINITION, LONG_AGO.replace(year=2040)).encode(),
    }
    for name, value in records.items():
        await kv.put(store.record_key(name), value)
    assert await store.rewind() == ["c"]


async def test_process_that_may_not_join_the_list_serves_the_schedules_anyway(kv, store):
    await store_overdue(kv, 1)
    denied = Mock(stay_listed=AsyncMock(), is_listed=False, rank=0, updated=Condition())
    async with running(Scheduler([store], denied).run()):
        await eventually(lambda: queued(kv))


async def test_process_that_may_neither_join_nor_read_gives_up(kv, store, monkeypatch):
    Requests(kv, monkeypatch).fail("Range", ClientError(Code.PERMISSION_DENIED, "permission denied"))
    denied = Mock(stay_listed=AsyncMock(), is_listed=False, rank=0, updated=Condition())
    async with running(Scheduler([store], denied).run()) as scheduler:
        await eventually(scheduler.done)
        assert scheduler.result() is None


@pytest.mark.parametrize("remaining", [0, 0.5])
async def test_write_with_a_lost_response_is_repeated_until_the_deadline(store, monkeypatch, remaining):
    monkeypatch.setattr(Retry, "remaining", remaining)
    lose_response(monkeypatch, b"last_job", AsyncMock())
    if remaining:
        assert (await store.put("user-1", DEFINITION)).name == "user-1"
    else:
        with pytest.raises(OutcomeUnknownError, match="safe to repeat"):
            await store.put("user-1", DEFINITION)
    assert len(await store.all()) == bool(remaining)
