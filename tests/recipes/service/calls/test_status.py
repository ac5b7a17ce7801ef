"""``task.status``, ``task.stats`` and ``options(at=)``."""

from __future__ import annotations

import asyncio
from datetime import UTC, date, datetime, timedelta, timezone

import pytest

from recipes import Queue, TaskStats, sync
from recipes.client.transport.channel import Channel
from recipes.jobs.queue import listing
from recipes.jobs.queue.store import Tries

pytestmark = pytest.mark.asyncio

HOUR = timedelta(hours=1)


async def fail(job, message="the index is locked"):
    with pytest.raises(OSError, match=message):
        async with job:
            raise OSError(message)


@pytest.mark.parametrize("options", [{}, {"id": "order-7"}, {"debounce": "7"}], ids=["generated", "custom", "debounce"])
async def test_task_status_reports_every_job_state_without_scanning_the_queue(kv, task, options, monkeypatch):
    monkeypatch.delattr("recipes.jobs.queue.search.find_key")
    job_id = await task.options(priority=7, **options).enqueue(1)
    status = await task.status(job_id)
    assert (status.id, status.state, status.attempt, status.error, status.worker) == (job_id, "queued", 0, "", "")
    assert abs(datetime.now(UTC) - status.enqueued_at) < HOUR

    queue = Queue(kv, "index", max_tries=2, retry_delay=0)
    async with queue.consumer(owner="web 1") as jobs:
        job = await jobs.claim()
        status = await task.status(job_id)
        assert (status.state, status.attempt, status.worker) == ("running", 1, "web 1")
        await fail(job)
        assert (await task.status(job_id)).state == "queued"
        job = await jobs.claim()
        status = await task.status(job_id)
        assert (status.attempt, status.error, status.traceback) == (2, "OSError: the index is locked", "")
        await fail(job, "the disk is full")
        status = await task.status(job_id)
        assert (status.state, status.attempt, status.error) == ("dead", 2, "OSError: the disk is full")
        assert "in fail\n    raise OSError(message)" in status.traceback

        await queue.retry(job_id)
        status = await task.status(job_id)
        assert (status.state, status.attempt, status.traceback) == ("queued", 0, "")
        await (await jobs.claim()).nack("later", delay=2 * HOUR)
        status = await task.status(job_id)
        assert (status.state, status.attempt, status.worker) == ("delayed", 1, "")
        assert status.due_at > datetime.now(UTC) + HOUR

        finished = await task.enqueue(2)
        await (await jobs.claim()).ack()
    assert [await task.status(unknown) for unknown in (finished, "never-enqueued")] == [None, None]


async def test_task_status_finds_a_job_whose_stored_queue_position_is_missing_or_stale(kv, task):
    queue = Queue(kv, "index")
    ids = [await queue.put("{}"), await queue.put("{}", id="dead"), await queue.put("{}", id="waiting")]
    async with queue.consumer() as jobs:
        await (await jobs.claim()).nack(delay=HOUR)
        await (await jobs.claim()).reject()
    await kv.put(f"queues/index/tries/{ids[0]}", Tries(1, "as 0.4.0 writes it").encode())
    await kv.put("queues/index/tries/dead", Tries(1, place="ready/100/0000000000000001/").encode())

    assert [(await task.status(job_id)).state for job_id in ids] == ["delayed", "dead", "queued"]


async def test_task_stats_count_each_job_in_exactly_one_state(kv, task):
    for version in range(5):
        await task.enqueue(version)
    for version in range(4):
        await task.options(delay=HOUR).enqueue(version)
    await kv.put("queues/index/delayed/00000000000001/200/overdue", "{}")
    async with Queue(kv, "index").consumer() as jobs:
        await (await jobs.claim()).reject()
        await jobs.claim()
        await jobs.claim()
        assert await task.stats() == TaskStats(queued=3, delayed=4, running=2, dead=1)


async def test_task_status_and_stats_responses_stay_small_with_a_large_backlog(kv, task, monkeypatch):
    queue = Queue(kv, "index")
    retried = await task.enqueue(1)
    finished = await task.enqueue(2)
    async with queue.consumer() as jobs:
        await (await jobs.claim()).nack(delay=2 * HOUR)
        await (await jobs.claim()).ack()
    await queue.put_many(["{}"] * 100)
    await queue.put_many(["{}"] * 100, delay=HOUR)
    sizes = []
    original = Channel.unary

    async def unary(*args, **options):
        response = await original(*args, **options)
        sizes.append(len(response))
        return response

    monkeypatch.setattr(Channel, "unary", unary)
    await task.status(retried)
    await task.status(finished)
    await task.stats()

    assert len(sizes) == 4
    assert max(sizes) < 1000


async def test_task_enqueued_for_a_datetime_is_delayed_until_then_or_ready_at_once_if_past(kv, task):
    at = datetime.now(timezone(timedelta(hours=9))) + 24 * HOUR
    prepared = await task.options(delay=5).options(at=at).prepare(1)
    await kv.txn(then=[prepared])
    for job_id in (await task.options(at=at).enqueue(1), prepared.id):
        assert abs((await task.status(job_id)).due_at - at) < HOUR / 10

    past = await task.options(at=datetime(1999, 1, 1, tzinfo=UTC)).enqueue(1)
    overridden = await task.options(at=at).options(delay=0).enqueue(1)
    assert [(await task.status(job_id)).state for job_id in (past, overridden)] == ["queued", "queued"]


async def test_enqueuing_a_task_for_an_invalid_datetime_raises_an_error_that_names_the_fix(task):
    with pytest.raises(ValueError, match=r"no time zone: use datetime.now\(UTC\)"):
        task.options(at=datetime(2030, 1, 1))
    for value in (1900000000, date(2030, 1, 1)):
        with pytest.raises(TypeError, match="use delay="):
            task.options(at=value)
    with pytest.raises(ValueError, match="pass only one"):
        task.options(at=datetime.now(UTC), delay=5)
    with pytest.raises(ValueError, match="at most ten years"):
        await task.options(at=datetime(9000, 1, 1, tzinfo=UTC)).enqueue(1)


async def test_task_jobs_yields_each_job_once_across_pages(kv, task, monkeypatch):
    monkeypatch.setattr("recipes.service.tasks.task.BATCH_JOBS", 3)
    queue = Queue(kv, "index")
    dead, running, *queued = await queue.put_many(["{}"] * 7)
    delayed = await queue.put("{}", delay=HOUR)
    async with queue.consumer() as jobs:
        await (await jobs.claim()).reject("no")
        await jobs.claim()
        assert [job.id async for job in task.jobs()] == [running, *queued, delayed, dead]
        assert [job async for job in task.jobs(state="dead")] == [await task.status(dead)]
    with pytest.raises(ValueError, match="unknown state 'failed'"):
        task.jobs(state="failed")


async def test_blocking_task_jobs_is_an_iterator(endpoint, namespace, monkeypatch):
    monkeypatch.setattr("recipes.service.tasks.task.BATCH_JOBS", 3)
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")

    def run() -> None:
        with sync.Service("shop", endpoints=endpoint, namespace=namespace, workers=False) as svc:
            task = svc.task(lambda: None, name="index")
            ids = [task.enqueue() for _ in range(5)]
            assert [job.id for job in task.jobs(state="queued")] == ids

    await asyncio.to_thread(run)


async def test_task_jobs_survives_a_compaction_between_two_reads_of_a_page(task, monkeypatch):
    ids = await task.enqueue_many([(1,), (2,)])
    read_records = listing._records

    async def compact_first(store, job_ids, revision):
        job_ids = list(job_ids)
        if job_ids:
            monkeypatch.setattr(listing, "_records", read_records)
            await store.client.compact((await store.client.put("other", "")).revision)
        return await read_records(store, job_ids, revision)

    monkeypatch.setattr(listing, "_records", compact_first)
    assert [job.id async for job in task.jobs()] == ids
    assert listing._records is read_records
