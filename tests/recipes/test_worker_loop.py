"""``Queue.run`` and ``Work.run``: loops that go on, whatever happens to one item or to the servers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from recipes import AcquireTimeoutError, Client, Job, Queue, Work, WorkJob
from recipes.testing import FaultProxy
from tests.recipes.conftest import Connect
from tests.recipes.leases import revoke_unannounced
from tests.recipes.timeouts import short_timeout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 30

Handler = Callable[[Job], Awaitable[None]]


class Fleet:
    """A queue or a pool of workers, with the same name, put and run."""

    def __init__(self, kv: Client, kind: str, **options: Any) -> None:
        self.work = Work(kv, "mail", **options)
        self._kind = kind

    @property
    def queue(self) -> Queue:
        return self.work.queue

    @property
    def _runner(self) -> Queue | Work:
        return self.work if self._kind == "work" else self.work.queue

    def run(self, handler: Handler, **options: Any) -> asyncio.Task[None]:
        return asyncio.ensure_future(self._runner.run(handler, **options))

    def stop(self) -> None:
        self._runner.stop()


both = pytest.mark.parametrize("kind", ["queue", "work"])


async def empty(queue: Queue) -> None:
    """Wait until nothing is left in a queue, dead letters apart."""
    async with asyncio.timeout(SECONDS), queue._client.watch("queues/mail/", prefix=True) as events:
        while (stats := await queue.stats()).ready + stats.delayed:
            await events.next()


@both
async def test_worker_loop_logs_a_failed_item_and_continues_with_the_others(
    kv: Client, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    fleet = Fleet(kv, kind, max_tries=2)
    await fleet.queue.put_many(["good", "bad", "better"])
    handled: list[tuple[str, int]] = []

    async def handler(job: Job) -> None:
        handled.append((job.text, job.tries))
        if job.text == "bad":
            raise ConnectionError("the mail server is away")

    running = fleet.run(handler, retry_delay=0)
    await empty(fleet.queue)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert sorted(handled) == [("bad", 1), ("bad", 2), ("better", 1), ("good", 1)]
    (dead,) = await fleet.queue.dead_letters()
    assert (dead.text, dead.error) == ("bad", "ConnectionError: the mail server is away")
    failures = [record for record in caplog.records if record.exc_info]
    assert len(failures) == 2
    assert all(dead.id in record.getMessage() for record in failures)


@both
@pytest.mark.parametrize("how", ["stop", "cancel"])
async def test_worker_loop_stop_waits_for_running_handlers(kv: Client, kind: str, how: str) -> None:
    fleet = Fleet(kv, kind)
    await fleet.queue.put_many(["a", "b", "c"])
    under_way = asyncio.Semaphore(0)
    finish = asyncio.Event()
    most = 0

    async def handler(job: Job) -> None:
        nonlocal most
        most = max(most, (await fleet.queue.stats()).claimed)
        under_way.release()
        await finish.wait()

    running = fleet.run(handler, concurrency=2)
    async with asyncio.timeout(SECONDS):
        await under_way.acquire()
        await under_way.acquire()
    if how == "stop":
        fleet.stop()
    else:
        running.cancel()
    done, _ = await asyncio.wait({running}, timeout=0.2)
    assert not done
    finish.set()
    await asyncio.wait({running}, timeout=SECONDS)
    assert running.cancelled() == (how == "cancel")
    assert running.done()
    assert most == 2
    stats = await fleet.queue.stats()
    assert (stats.ready, stats.claimed) == (1, 0)


@pytest.mark.parametrize("how", ["drain", "twice"])
async def test_hung_handlers_are_cancelled_and_their_items_retried_without_backoff(
    kv: Client, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "recipes")
    queue = Queue(kv, "mail")
    await queue.put("x")
    under_way = asyncio.Event()

    async def handler(job: Job) -> None:
        under_way.set()
        await asyncio.Event().wait()

    running = asyncio.ensure_future(queue.run(handler, drain=0.05 if how == "drain" else SECONDS))
    await asyncio.wait_for(under_way.wait(), SECONDS)
    running.cancel()
    if how == "twice":
        # Only a cancellation that arrives during the drain period ends that period.
        await eventually(lambda: f"waiting up to {SECONDS} s" in caplog.text)
        running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.wait_for(running, SECONDS)
    async with queue.consumer() as jobs:
        job = await jobs.claim(timeout=SECONDS)
        assert (job.tries, job.item.error) == (2, "the attempt was stopped: the drain period ended")
        await job.ack()


@both
async def test_worker_loop_survives_an_outage_longer_than_the_session_ttl(
    endpoint: str, namespace: str, connect: Connect, kind: str
) -> None:
    outside = Fleet(await connect(), kind)
    handled: asyncio.Queue[str] = asyncio.Queue()

    async def handler(job: Job) -> None:
        await handled.put(job.text)

    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=0.5) as kv:
        # The worker starts while the cluster is unreachable.
        proxy.cut()
        running = Fleet(kv, kind).run(handler, ttl=2)
        await asyncio.sleep(1)
        proxy.restore()
        await outside.queue.put("first")
        assert await asyncio.wait_for(handled.get(), SECONDS) == "first"
        await empty(outside.queue)
        proxy.cut()
        await asyncio.sleep(3)
        assert not running.done()
        proxy.restore()
        await outside.queue.put("second")
        assert await asyncio.wait_for(handled.get(), SECONDS) == "second"
        await empty(outside.queue)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running


@both
async def test_queue_consumer_iteration_resumes_after_an_outage(
    endpoint: str, namespace: str, connect: Connect, kind: str
) -> None:
    outside = Fleet(await connect(), kind)
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=SECONDS) as kv:
        fleet = Fleet(kv, kind)
        jobs: Any = fleet.queue.consumer(ttl=2) if kind == "queue" else fleet.work.worker(ttl=2)
        async with jobs:
            with short_timeout(kv, 0.5):
                waiting = asyncio.ensure_future(anext(jobs))
                await asyncio.sleep(0.2)
                proxy.cut()
                await asyncio.sleep(3)
                assert not waiting.done()
            proxy.restore()
            await outside.queue.put("x")
            job = await asyncio.wait_for(waiting, SECONDS)
            assert job.text == "x"
            await job.ack()


async def gone(kv: Client, prefix: str) -> None:
    """Wait until no key with this prefix is left."""
    async with asyncio.timeout(SECONDS), kv.watch(prefix, prefix=True, puts=False) as events:
        while await kv.range(prefix, prefix=True, count_only=True):
            await events.next()


async def test_worker_pool_results_and_dead_letters_expire_after_their_retention_period(kv: Client) -> None:
    work = Work(kv, "mail", max_tries=1, keep=1)
    job_id, _ = await work.queue.put_many(["good", "bad"])

    async def handler(job: WorkJob) -> None:
        if job.text == "bad":
            raise ConnectionError
        job.set_result("sent")

    running = asyncio.ensure_future(work.run(handler))
    await empty(work.queue)
    (dead,) = await work.queue.dead_letters()
    assert dead.text == "bad"
    assert await work.result(job_id, timeout=SECONDS) == b"sent"
    await gone(kv, "queues/mail/")
    await gone(kv, "work.results/")
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


async def revoke_keeping(kv: Client) -> None:
    """End the leases of what is kept for long."""
    for lease in await kv.leases():
        if await kv.lease_ttl(lease) > 60:
            await revoke_unannounced(kv, lease)


async def test_worker_pool_still_stores_results_and_dead_letters_after_its_retention_lease_is_revoked(
    kv: Client,
) -> None:
    work = Work(kv, "mail", max_tries=1, keep=600)

    async def handler(job: WorkJob) -> None:
        if job.text == "bad":
            raise ConnectionError
        job.set_result("sent")

    running = asyncio.ensure_future(work.run(handler))
    for _ in range(2):
        job_id, _ = await work.queue.put_many(["good", "bad"])
        await empty(work.queue)
        assert await work.result(job_id, timeout=SECONDS) == b"sent"
        assert [letter.text for letter in await work.queue.dead_letters()] == ["bad"]
        await revoke_keeping(kv)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_queue_retry_requeues_dead_letters(kv: Client) -> None:
    queue = Queue(kv, "mail", max_tries=1, keep=600)
    names = await queue.put_many(["a", "b", "c"])
    async with queue.consumer() as jobs:
        for _ in names:
            await (await jobs.claim(timeout=SECONDS)).nack("no")
        assert await queue.retry(names[1], "no such") == 1
        job = await jobs.claim(timeout=SECONDS)
        assert (job.id, job.tries) == (names[1], 1)
        await job.ack()
        assert await queue.retry() == 2
        assert await queue.retry() == 0
        found = await kv.range("queues/mail/ready/", prefix=True)
        # Requeued items have no lease, so they do not expire as dead letters do.
        assert [item.lease_id for item in found] == [0, 0]
        await revoke_keeping(kv)


@both
async def test_job_claim_and_release_honour_timeouts_during_an_outage(
    endpoint: str, namespace: str, connect: Connect, kind: str
) -> None:
    outside = Fleet(await connect(), kind)
    await outside.queue.put_many(["a", "b"])
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=SECONDS) as kv:
        fleet = Fleet(kv, kind)
        jobs: Any = fleet.queue.consumer(ttl=600) if kind == "queue" else fleet.work.worker(ttl=600)
        await jobs.open()
        first, second = await anext(jobs), await anext(jobs)
        proxy.cut()
        with short_timeout(kv, 1):
            # This limit is far below the TTL, so the test fails if any call waits for the session to expire.
            async with asyncio.timeout(SECONDS):
                with pytest.raises(AcquireTimeoutError):
                    await (jobs.claim(timeout=0.2) if kind == "queue" else jobs.next(timeout=0.2))
                with pytest.raises(ConnectionError):
                    async with first:
                        raise ConnectionError
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.2), second:
                        await asyncio.Event().wait()
                await jobs.close()
        proxy.restore()
        async with asyncio.timeout(SECONDS), outside.queue._client.watch("queues/mail/", prefix=True) as events:
            while (await outside.queue.stats()).claimed:
                await events.next()
