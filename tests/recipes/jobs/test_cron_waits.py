"""A cron worker never spins after an error, and never sleeps much longer than it has to."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from unittest.mock import AsyncMock, Mock

import pytest

from kvserver.errors import Code
from recipes import Cron
from recipes._core.handlers.host import Host
from recipes._core.leases.session_source import SharedSession
from recipes.errors import CompactedError, UnavailableError
from recipes.jobs.cron import cron as cron_module
from recipes.jobs.cron.changes import wait_for_change
from recipes.jobs.cron.cron import SPREAD_SECONDS
from recipes.jobs.cron.worker_list import WorkerList
from recipes.jobs.cron.workers import Worker
from tests.recipes.jobs.cron_machines import clock
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX, eventually

__all__ = ["clock"]

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

OUTAGE = UnavailableError(Code.UNAVAILABLE, "no connection")


@pytest.mark.parametrize(
    ("last", "expected"),
    [("matters", ["reset"]), (CompactedError(7), []), (StopAsyncIteration(), []), (OUTAGE, ["backoff"])],
)
async def test_wait_for_a_change_backs_off_only_after_an_error_and_closes_its_watch(last, expected):
    events, retry = Mock(next=AsyncMock(side_effect=["does not matter", last])), Mock(backoff=AsyncMock())
    await wait_for_change(events, retry, lambda event: event == "matters")
    assert [name for name, *_ in retry.method_calls] == expected
    assert (events.next.await_count, events.close.call_count) == (2, 1)


async def test_backoff_of_a_worker_grows_with_its_failures_until_a_success(kv, clock, monkeypatch):
    cron = Cron(kv, "report", "0 3 * * *")
    outcomes = [OUTAGE, OUTAGE, OUTAGE, None, OUTAGE]

    async def next_run(*_):
        if not outcomes:
            cron.close()
        elif error := outcomes.pop(0):
            raise error

    requests = Requests(kv, monkeypatch)
    monkeypatch.setattr(cron, "_next", next_run)
    await cron._claim_runs(Mock(wait_for_rank=AsyncMock()))
    first = requests.backoffs[0]
    assert requests.backoffs == [first, first + 1, first + 2, first]


@pytest.mark.parametrize(("seconds", "expected"), [(0, []), (10, [10]), (70, [60, 10])])
@pytest.mark.parametrize("jitter", [0, 1])
async def test_worker_sleeps_until_its_time_and_at_most_the_spread_longer(
    kv, clock, monkeypatch, seconds, expected, jitter
):
    cron, slept = Cron(kv, "report", "0 3 * * *"), []

    async def sleep(duration):
        slept.append(duration)
        clock.now += timedelta(seconds=duration)

    monkeypatch.setattr(cron_module, "SLEEP_SECONDS_MAX", 60)
    monkeypatch.setattr(cron_module, "random", Mock(random=lambda: jitter))
    monkeypatch.setattr(cron_module, "asyncio", Mock(sleep=sleep))
    await cron._sleep(Worker(None), clock.now, clock.estimate() + seconds)
    assert slept == pytest.approx([*expected[:-1], *(last + jitter * SPREAD_SECONDS for last in expected[-1:])])


async def test_worker_that_has_left_its_list_no_longer_counts_as_listed(kv):
    session = SharedSession(kv, 600)
    await kv.put("workers/0", "the first worker")
    entry = WorkerList(kv, "workers/", 600, Host(session), what="job")
    listed = asyncio.create_task(entry.stay_listed())
    await eventually(lambda: entry.is_listed)
    assert entry.rank == 1
    listed.cancel()
    await asyncio.wait([listed], timeout=SECONDS_MAX)
    await session.close()
    assert (entry.is_listed, entry.rank) == (False, 0)
