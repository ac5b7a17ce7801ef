"""``options(debounce=)``."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from recipes import Queue, QueueFullError, TaskStats
from recipes.jobs.queue import debounce
from recipes.jobs.queue.debounce import take_turn
from tests.recipes.unreliable import lose_response
from tests.support.interceptor import Requests
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


async def waiting(kv) -> list[int]:
    items = [*await kv.range("queues/index/ready/", prefix=True), *await kv.range("queues/index/delayed/", prefix=True)]
    return sorted(item.json()["version"] for item in items)


async def test_debounced_call_takes_the_latest_arguments_and_is_never_postponed(kv, task):
    first = await task.options(debounce="a/7", delay=3600).enqueue(1)
    due_at = (await task.status(first)).due_at
    assert await task.options(debounce="a/7", delay=7200).enqueue(2) == first
    await task.options(debounce="a", delay=3600).enqueue(10)
    assert await waiting(kv) == [2, 10]
    assert (await task.status(first)).due_at == due_at

    assert await task.options(debounce="a/7", headers={"by": "ada"}).enqueue(3) == first
    async with Queue(kv, "index").consumer() as jobs:
        job = await jobs.claim()
        assert (job.id, job.json(), job.headers) == (first, {"version": 3}, {"by": "ada"})


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"priority": 1}),
        ({"priority": 1, "delay": 3600}, {}),
        ({"delay": 0.001}, {}),
        ({"delay": 0.001, "priority": 200}, {"delay": 3600, "priority": 1}),
    ],
    ids=["more urgent", "earlier but less urgent", "already due", "later but more urgent"],
)
async def test_repeating_a_debounced_enqueue_can_move_its_job_earlier_but_never_later(kv, task, first, second):
    if first.get("delay") != 0.001:
        await task.enqueue(0)
    job_id = await task.options(debounce="7", **first).enqueue(1)

    async def is_due() -> bool:
        return (await task.status(job_id)).state == "queued"

    if first.get("delay") == 0.001:
        await eventually(is_due)
        await task.enqueue(0)
    await task.options(debounce="7", **second).enqueue(2)
    async with Queue(kv, "index").consumer() as jobs:
        assert (await jobs.claim()).json() == {"version": 2}


@pytest.mark.parametrize(
    ("second", "priority", "delay"),
    [({"delay": 7200, "priority": 1}, 1, 3600), ({"delay": 1800, "priority": 200}, 100, 1800)],
    ids=["later but more urgent", "earlier but less urgent"],
)
async def test_waiting_debounced_job_gets_the_earlier_time_and_the_higher_priority(kv, task, second, priority, delay):
    job_id = await task.options(debounce="7", delay=3600).enqueue(1)
    await task.options(debounce="7", **second).enqueue(2)
    store = Queue(kv, "index")._store
    job = await debounce.find_job(store, job_id)
    assert job.to_item().priority == priority
    assert job.due_ms == pytest.approx(await store.due_ms(delay), abs=300_000)


async def test_concurrent_debounced_calls_share_one_job(task):
    debounced = task.options(debounce="7", delay=3600)
    ids = await asyncio.gather(*map(debounced.enqueue, range(20)))
    assert len(set(ids)) == 1
    assert await task.stats() == TaskStats(0, 1, 0, 0)


async def test_debounced_calls_during_a_run_cause_one_more_run_and_leave_no_keys(kv, svc):
    runs = []

    @svc.task(name="index", prefetch=0)
    async def index(version: int):
        if version == 1:
            for later in (2, 3, 4):
                await index.options(debounce="7").enqueue(later)
        runs.append(version)

    async with svc:
        await index.options(debounce="7").enqueue(1)
        await eventually(lambda: len(runs) == 2)
    assert runs == [1, 4]
    assert not await kv.range("queues/index/", prefix=True)


async def test_debounced_job_waits_for_its_running_predecessor_and_replaces_its_retry(kv, task):
    queue, debounced = Queue(kv, "index"), task.options(debounce="7")
    async with queue.consumer() as jobs:
        await debounced.enqueue(1)
        older = await jobs.claim()
        newer_id = await debounced.enqueue(2)
        newer = await jobs.claim()
        # The older job may run although a newer one exists. Otherwise a steady stream of jobs would starve them all.
        assert await take_turn(queue._store, older)
        assert not await take_turn(queue._store, newer)
        assert (await task.status(newer_id)).attempt == 0

        await older.nack(delay=3600)
        assert await debounced.enqueue(3) == newer_id
        assert await take_turn(queue._store, await jobs.claim())
        assert await waiting(kv) == [3]


async def test_failed_debounced_job_is_not_retried_when_a_newer_one_has_been_enqueued(svc):
    runs = []

    @svc.task(retry_delay=0, prefetch=0)
    async def index(version: int):
        runs.append(version)
        if version == 1:
            await index.options(debounce="7").enqueue(2)
            raise OSError("the index is locked")

    async with svc:
        await index.options(debounce="7").enqueue(1)
        await eventually(lambda: len(runs) == 2)
    assert runs == [1, 2]


async def test_debounced_enqueue_replaces_a_job_awaiting_retry_but_not_a_dead_lettered_one(kv, task):
    queue, debounced = Queue(kv, "index"), task.options(debounce="7")
    first = await debounced.enqueue(1)
    async with queue.consumer() as jobs:
        await (await jobs.claim()).nack("failed", delay=3600)
        assert await debounced.enqueue(2) == first
        job = await jobs.claim()
        assert (job.json(), job.tries) == ({"version": 2}, 1)
        await job.reject()

        assert await debounced.enqueue(3) != first
        assert await take_turn(queue._store, await jobs.claim())
    assert [letter.json() for letter in await queue.dead_letters()] == [{"version": 2}]


async def test_debounced_call_that_races_with_a_claim_gets_its_own_job(kv, task, monkeypatch):
    queue = Queue(kv, "index")
    first = await task.options(debounce="7").enqueue(1)
    original = debounce.find_job
    claimed = []

    async def find_job(*args):
        found = await original(*args)
        if not claimed:
            claimed.append(await jobs.claim())
        return found

    async with queue.consumer() as jobs:
        monkeypatch.setattr(debounce, "find_job", find_job)
        assert await debounce.put_debounced(queue._store, "7", b'{"version": 2}') != first
        await claimed[0].ack()
    assert await waiting(kv) == [2]


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("arrives", ["in time", "late"])
async def test_debounced_put_with_a_lost_response_neither_duplicates_nor_overwrites(
    kv, task, monkeypatch, is_first, arrives
):
    debounced = task.options(debounce="7", delay=3600)
    if not is_first:
        await debounced.enqueue(1)
    lost = lose_response(
        monkeypatch, b'"version":2', lambda deliver: deliver() if arrives == "in time" else asyncio.sleep(0)
    )
    await debounce.put_debounced(Queue(kv, "index")._store, "7", b'{"version":2}', delay=3600)
    assert await waiting(kv) == [2]
    await debounced.enqueue(3)
    await lost[0]()
    assert await waiting(kv) == [3]


async def test_lost_debounced_call_is_repeated_after_a_backoff_even_if_only_its_headers_are_new(kv, monkeypatch):
    queue = Queue(kv, "index")
    await debounce.put_debounced(queue._store, "7", b"the same", headers={"by": "ada"})
    requests = Requests(kv, monkeypatch)
    lose_response(monkeypatch, b"the same", AsyncMock())
    await debounce.put_debounced(queue._store, "7", b"the same", headers={"by": "bob"})
    assert len(requests.backoffs) == 1
    assert (await queue.pop()).headers == {"by": "bob"}


async def test_full_queue_accepts_a_debounced_enqueue_only_if_it_merges_into_an_existing_job(svc):
    index = svc.task(name="index", max_items=1)(lambda version: None)
    await index.options(debounce="7").enqueue(1)
    await index.options(debounce="7").enqueue(2)
    with pytest.raises(QueueFullError):
        await index.options(debounce="8").enqueue(1)


async def test_invalid_debounce_options_are_rejected(task):
    with pytest.raises(TypeError, match="the time to wait is delay="):
        task.options(debounce=5)
    with pytest.raises(ValueError, match="expected a key"):
        task.options(debounce="")
    with pytest.raises(ValueError, match="pass only one"):
        task.options(id="7").options(debounce="7")
    with pytest.raises(ValueError, match="cannot be part of a txn"):
        task.options(debounce="7").prepare(1)
    with pytest.raises(ValueError, match="does not apply to a schedule"):
        await task.options(debounce="7").schedule("hourly", 3600, args=(1,))
    with pytest.raises(ValueError, match="priority=1000"):
        await task.options(debounce="7", priority=1000).enqueue(1)
