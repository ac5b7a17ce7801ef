from __future__ import annotations

import asyncio
import json
from collections.abc import Coroutine
from datetime import timedelta
from typing import Any

import pytest

from recipes import AcquireTimeoutError, Client, JobFailedError, NoResultError, SessionLostError, Work, WorkJob
from recipes._core import wait_until
from recipes.testing import expire_session
from tests.recipes.cancellation import Moment, at_every_await
from tests.recipes.conftest import Connect
from tests.recipes.leases import revoke_unannounced

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 30


async def test_work_pool_worker_reports_progress_and_a_result(kv: Client, connect: Connect) -> None:
    work = Work(await connect(), "thumbnails")
    async with work.view() as view, Work(kv, "thumbnails").worker("ada", data="4 cores") as jobs:
        job_id = await work.submit("cat.png")
        async for job in jobs:
            async with job:
                assert (job.id, job.text) == (job_id, "cat.png")
                await view.wait_for(lambda view: len(view.jobs) == 1, timeout=SECONDS)
                await job.report(0.5, "resizing")
                await view.wait_for(lambda view: view.jobs[0].note == "resizing", timeout=SECONDS)
                (progress,) = view.jobs
                assert (progress.job, progress.worker, progress.done) == (job_id, "ada", 0.5)
                assert progress.fencing_token == job.fencing_token
                assert view.workers == {"ada": "4 cores"}
                with pytest.raises(TimeoutError, match="is not done after"):
                    await work.result(job_id, timeout=0.05)
                with pytest.raises(ValueError, match="done=2"):
                    await job.report(2)
                job.set_result("cat-small.png")
            break
        assert await work.result(job_id, timeout=SECONDS) == b"cat-small.png"
        await view.wait_for(lambda view: not view.jobs, timeout=SECONDS)
    await work.forget(job_id)
    assert len(await kv.range("", prefix=True)) == 0


async def test_job_addressed_to_one_pool_worker_reaches_no_other_until_it_is_reassigned(
    kv: Client, connect: Connect
) -> None:
    work = Work(kv, "thumbnails")
    async with work.worker("ada") as ada, Work(await connect(), "thumbnails").worker("bob") as bob:
        waiting = [asyncio.ensure_future(worker.next()) for worker in (ada, bob)]
        job_id = await work.submit("for bob", worker="bob")
        job = await asyncio.wait_for(waiting[1], SECONDS)
        assert job.id == job_id
        assert not waiting[0].done()
        await job.ack()
        late = await work.submit("for cy", worker="cy")
        assert await work.reassign("cy") == 1
        job = await asyncio.wait_for(waiting[0], SECONDS)
        assert (job.id, job.text) == (late, "for cy")
        await job.ack()
        assert await work.result(late, timeout=SECONDS) == b""


async def test_job_of_a_dead_worker_is_redelivered(kv: Client, connect: Connect) -> None:
    work = Work(kv, "thumbnails")
    job_id = await work.submit("cat.png")
    async with work.worker("ada") as ada, Work(await connect(), "thumbnails").worker("bob") as bob:
        late = await ada.next(timeout=SECONDS)
        late.set_result("stale")
        await expire_session(late.session)
        job = await bob.next(timeout=SECONDS)
        assert (job.id, job.tries) == (job_id, 2)
        for attempt in (late.report(0.9), late.ack()):
            with pytest.raises(SessionLostError):
                await attempt
        async with job:
            job.set_result("fresh")
        assert await work.result(job_id, timeout=SECONDS) == b"fresh"


@pytest.mark.parametrize("moment", ["early", "late"])
async def test_cancelled_pool_worker_next_leaves_no_claim(kv: Client, moment: Moment) -> None:
    work = Work(kv, "thumbnails", max_tries=1)
    async with work.worker("ada", ttl=60) as ada:

        def make() -> Coroutine[Any, Any, WorkJob]:
            return ada.next()

        async def check(number: int, outcome: str) -> None:
            assert len(await kv.range("work/thumbnails/progress/", prefix=True)) == 0, f"await {number}: {outcome}"
            stats = await work.queue.stats()
            assert (stats.claimed, stats.dead, stats.waiting) == (0, 0, 0), f"await {number}: {outcome}"
            if not stats.ready:
                await work.submit("x")

        async def ack(job: WorkJob) -> None:
            await job.ack()

        await work.submit("x")
        assert await at_every_await(make, check, moment=moment, unless_done=ack) >= 3


async def test_idle_pool_worker_next_times_out_and_ends_on_close(kv: Client) -> None:
    async with Work(kv, "thumbnails").worker("ada") as ada:
        with pytest.raises(AcquireTimeoutError, match=r"worker 'ada' had no job available in 0.1 s"):
            await ada.next(timeout=0.1)
        waiting = asyncio.ensure_future(ada.next())
        await asyncio.sleep(0)
        await ada.close()
        with pytest.raises(StopAsyncIteration):
            await asyncio.wait_for(waiting, SECONDS)
    assert len(await kv.range("", prefix=True)) == 0
    with pytest.raises(ValueError, match="must not contain @"):
        Work(kv, "a@b")


async def test_work_submit_deduplicates_by_id_until_the_result_is_forgotten(kv: Client) -> None:
    work = Work(kv, "thumbnails")
    assert await work.submit("cat.png", id="cat") == "cat"
    assert await work.submit("cat.png", id="cat") == "cat"
    async with work.worker() as jobs:
        async with await jobs.next(timeout=SECONDS) as job:
            assert job.id == "cat"
            job.set_result("cat-small.png")
        await work.submit("cat.png", id="cat")
        assert (await work.queue.stats()).ready == 0
        assert await work.result("cat", timeout=SECONDS) == b"cat-small.png"
        await work.forget("cat")
        await work.submit("cat.png", id="cat")
        assert (await jobs.next(timeout=SECONDS)).id == "cat"


async def waiting_for_result(kv: Client, job_id: str) -> asyncio.Task[bytes]:
    """Return a task that has begun to watch for a result, with a client that does nothing else."""
    task = asyncio.create_task(Work(kv, "thumbnails").result(job_id, timeout=SECONDS))
    while not (kv._core.watches._subscriptions or task.done()):
        await kv.get("anything")
    return task


@pytest.fixture
def only_watches_wake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_until, "POLL_SECONDS", 3600)


@pytest.mark.usefixtures("only_watches_wake")
@pytest.mark.parametrize("worker", [None, "ada"])
@pytest.mark.parametrize("name", [None, "cat"])
class TestWhoWaitsForAResult:
    async def test_work_result_raises_the_last_error_of_a_failed_job(
        self, kv: Client, connect: Connect, worker: str | None, name: str | None
    ) -> None:
        work = Work(kv, "thumbnails", max_tries=2)
        job_id = await work.submit("cat.png", worker=worker, id=name)
        early = await waiting_for_result(await connect(), job_id)
        async with work.worker("ada") as ada:
            await (await ada.next(timeout=SECONDS)).nack("busy", delay=0.01)
            await (await ada.next(timeout=SECONDS)).nack("no such picture")
        for waiting in (early, work.result(job_id, timeout=SECONDS)):
            with pytest.raises(JobFailedError, match="attempt 2 failed: no such picture") as caught:
                await waiting
            assert (caught.value.error, caught.value.tries) == ("no such picture", 2)

    async def test_work_result_raises_no_result_error_for_a_cancelled_job(
        self, kv: Client, connect: Connect, worker: str | None, name: str | None
    ) -> None:
        work = Work(kv, "thumbnails")
        job_id = await work.submit("cat.png", worker=worker, id=name)
        waiting = await waiting_for_result(await connect(), job_id)
        assert await work.cancel(job_id)
        assert not await work.cancel(job_id)
        with pytest.raises(NoResultError, match="cancelled"):
            await waiting
        assert not await kv.range("", prefix=True)

    async def test_work_result_arrives_for_a_requeued_or_reassigned_job(
        self, kv: Client, connect: Connect, worker: str | None, name: str | None
    ) -> None:
        work = Work(kv, "thumbnails", max_tries=1)
        job_id = await work.submit("cat.png", worker=worker, id=name)
        async with work.worker("bob") as bob:
            if worker is None:
                await (await bob.next(timeout=SECONDS)).nack()
                assert await work.queue.retry() == 1
            waiting = await waiting_for_result(await connect(), job_id)
            await work.reassign("ada")
            async with await bob.next(timeout=SECONDS) as job:
                job.set_result({"width": 7})
        assert json.loads(await waiting) == {"width": 7}


async def test_expired_work_result_raises_no_result_error(kv: Client) -> None:
    work = Work(kv, "thumbnails", keep=timedelta(hours=1))
    running = asyncio.create_task(work.run(lambda job: job.set_result("small")))
    # Run twice, so that the second result has to replace the revoked lease of the first.
    for _ in range(2):
        job_id = await work.submit("cat.png")
        assert await work.result(job_id, timeout=SECONDS) == b"small"
        await revoke_unannounced(kv, (await kv.range(f"work.results/thumbnails/{job_id}"))[0].lease_id)
        with pytest.raises(NoResultError, match="the result expired"):
            await work.result(job_id, timeout=SECONDS)
    work.stop()
    await running


async def test_work_result_can_be_awaited_before_submit(kv: Client, connect: Connect) -> None:
    waiting = await waiting_for_result(await connect(), "cat")
    work = Work(kv, "thumbnails")
    await work.submit("cat.png", id="cat")
    async with work.worker() as jobs, await jobs.next(timeout=SECONDS) as job:
        job.set_result("small")
    assert await waiting == b"small"


async def test_pool_worker_takes_jobs_addressed_to_it_before_jobs_from_the_shared_queue(kv: Client) -> None:
    work = Work(kv, "thumbnails")
    ids = [await work.submit(text) for text in "abc"]
    seen = []

    async def handle(job: WorkJob) -> None:
        seen.append(job.text)
        if job.text.islower():
            await work.submit(job.text.upper(), worker="ada")

    running = asyncio.create_task(work.run(handle, name="ada"))
    await work.result(ids[-1], timeout=SECONDS)
    work.stop()
    await running
    assert seen[:5] == list("aAbBc")
