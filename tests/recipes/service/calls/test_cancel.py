"""``task.cancel``, and its races with claims and acknowledgements."""

from __future__ import annotations

import asyncio

import pytest

from recipes import CancelResult, Job, Put, Queue, SessionLostError, TaskStats
from recipes.jobs.queue import cancel
from tests.recipes.service.calls.cancel_races import after_first_read
from tests.recipes.unreliable import lose_response
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio

EMPTY = TaskStats(0, 0, 0, 0)


async def test_task_cancel_removes_waiting_jobs_and_reports_dead_lettered_or_missing_ones(kv, task):
    dead = await task.enqueue(1)
    retried = await task.enqueue(2)
    async with Queue(kv, "index").consumer() as jobs:
        await (await jobs.claim()).reject()
        await (await jobs.claim()).nack(delay=3600)
    waiting = [retried, await task.options(id="7").enqueue(3), await task.options(delay=3600).enqueue(4)]

    results = [await task.cancel(job_id) for job_id in (*waiting, dead, retried)]

    assert results == ["removed", "removed", "removed", "dead", "not_found"]
    assert list(map(bool, results)) == [True, True, True, False, False]
    assert await task.stats() == TaskStats(0, 0, 0, dead=1)
    assert [item.key for item in await kv.range("queues/index/tries/", prefix=True)] == [f"queues/index/tries/{dead}"]


async def test_task_cancel_interrupts_only_the_async_handler_of_that_job(svc):
    started, ended, may_end = [], {}, asyncio.Event()

    @svc.task(concurrency=2, retry_delay=0)
    async def export(name: str):
        started.append(name)
        try:
            ended[name] = await may_end.wait()
        except asyncio.CancelledError:
            ended[name] = "cancelled"
            raise

    async with svc:
        job_id = await export.enqueue("a")
        await export.enqueue("b")
        await eventually(lambda: len(started) == 2)
        assert await export.cancel(job_id) is CancelResult.INTERRUPTED
        await eventually(lambda: ended)
        may_end.set()
        await eventually(lambda: len(ended) == 2)
    assert ended == {"a": "cancelled", "b": True}
    assert await export.stats() == EMPTY


@pytest.mark.usefixtures("svc")
async def test_cancelled_prefetched_job_never_starts(kv):
    queue = Queue(kv, "index")
    _, prefetched, _ = await queue.put_many(["first", "prefetched", "last"])
    started = []

    async def handler(job: Job):
        started.append(job.text)
        if job.text == "first":
            assert await cancel.cancel_job(queue._store, prefetched) is CancelResult.INTERRUPTED
            # The worker learns of this cancellation only after that of the prefetched job.
            await cancel.cancel_job(queue._store, job.id)
            await asyncio.sleep(SECONDS_MAX)

    worker = asyncio.create_task(queue.run(handler, prefetch=1))
    await eventually(lambda: started == ["first", "last"])
    queue.stop()
    await worker


async def test_task_cancel_interrupts_a_job_that_is_claimed_concurrently(kv, task, monkeypatch):
    job_id = await task.enqueue(1)
    claimed = []
    async with Queue(kv, "index").consumer() as jobs:

        async def claim():
            claimed.append(await jobs.claim())

        after_first_read(monkeypatch, claim)
        assert await cancel.cancel_job(Queue(kv, "index")._store, job_id) is CancelResult.INTERRUPTED
        with pytest.raises(SessionLostError):
            await claimed[0].ack(then=[Put("effect", "")])
    assert await kv.get("effect") is None
    assert await task.stats() == EMPTY


@pytest.mark.parametrize(
    ("settle", "result"),
    [(Job.ack, "not_found"), (Job.reject, "dead"), (lambda job: job.nack(delay=3600), "removed")],
    ids=["ack", "reject", "nack"],
)
async def test_task_cancel_reports_the_outcome_of_a_job_settled_concurrently(kv, task, monkeypatch, settle, result):
    job_id = await task.enqueue(1)
    async with Queue(kv, "index").consumer() as jobs:
        job = await jobs.claim()
        after_first_read(monkeypatch, lambda: settle(job))
        assert await cancel.cancel_job(Queue(kv, "index")._store, job_id) == result
    assert await task.stats() == TaskStats(0, 0, 0, dead=int(result == "dead"))


@pytest.mark.parametrize("arrives", [True, False])
async def test_task_cancel_returns_removed_despite_a_lost_response(task, monkeypatch, arrives):
    job_id = await task.enqueue(1)
    lost = lose_response(monkeypatch, b"receipts/cancel-", lambda deliver: deliver() if arrives else asyncio.sleep(0))
    assert await task.cancel(job_id) is CancelResult.REMOVED
    assert lost
    assert await task.stats() == EMPTY


async def test_job_cancel_reports_removed_when_its_delayed_txn_commits_after_a_claim_and_release(kv, task, monkeypatch):
    queue = Queue(kv, "index")
    job_id = await task.enqueue(1)
    original = cancel.find_job
    claimed = []

    async def find_job(*args):
        if claimed:
            await claimed.pop().release()
            await lost[0]()
        return await original(*args)

    async def claim(_):
        claimed.append(await jobs.claim())

    async with queue.consumer() as jobs:
        lost = lose_response(monkeypatch, b"receipts/cancel-", claim)
        monkeypatch.setattr(cancel, "find_job", find_job)
        assert await cancel.cancel_job(queue._store, job_id) is CancelResult.REMOVED


async def test_ack_of_a_cancelled_job_raises_even_if_its_response_is_lost(kv, task, monkeypatch):
    job_id = await task.enqueue(1)
    async with Queue(kv, "index").consumer() as jobs:
        job = await jobs.claim()
        lose_response(monkeypatch, b"effect", lambda _: task.cancel(job_id))
        with pytest.raises(SessionLostError):
            await job.ack(then=[Put("effect", "")])
    assert await kv.get("effect") is None


async def test_failure_of_a_cancelled_job_does_not_promise_a_redelivery(kv, task, caplog):
    job_id = await task.enqueue(1)
    async with Queue(kv, "index").consumer() as jobs:
        job = await jobs.claim()
        await task.cancel(job_id)
        with pytest.raises(ValueError, match="no such order"):
            async with job:
                raise ValueError("no such order")
    assert "is lost: its claim" in caplog.text
    assert "released when its consumer closes" not in caplog.text
