"""What a queue's worker keeps between its rounds: candidates, refused jobs and acknowledgements."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import AsyncMock, Mock

import pytest
import pytest_asyncio

from kvserver.errors import Code
from recipes import Job, Queue
from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.crash_isolation import Suspicion
from recipes._core.handlers.dispatcher import Dispatcher
from recipes.errors import SessionLostError, UnavailableError
from recipes.jobs.queue.consuming import ack_batcher
from recipes.jobs.queue.consuming.ack_batcher import ACK_WAIT_SECONDS, AckBatcher
from recipes.jobs.queue.consuming.job_attempt import JobAttempt
from recipes.jobs.queue.consuming.source import _Refusal
from recipes.jobs.queue.consuming.worker_loop import WorkerLoop
from tests.support.interceptor import Requests
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def handle(job): ...


@pytest_asyncio.fixture
async def worker_for(kv, monkeypatch):
    monkeypatch.setattr("recipes.jobs.queue.consuming.claims.now", lambda: 1.0)
    async with AsyncExitStack() as stack:

        async def worker_for(*queues, **options):
            consumers = [await stack.enter_async_context(queue.consumer(ttl=600)) for queue in queues]
            return WorkerLoop(consumers, Handler(handle), Dispatcher(), 1, **options)

        yield worker_for


async def test_worker_shares_its_acknowledgements(kv, worker_for, monkeypatch):
    queue = Queue(kv, "mail")
    await queue.put_many(["x"] * 3)
    monkeypatch.setattr(ack_batcher, "ACK_WAIT_SECONDS", 3600)
    monkeypatch.setattr(JobAttempt, "_settle", settle_alone := AsyncMock())
    monkeypatch.setattr(Job, "_ack_alone", settle_alone)
    worker = await worker_for(queue)
    running = asyncio.create_task(worker.run(drain=0))

    async def is_empty():
        return not await kv.range("queues/mail/ready/", prefix=True)

    await eventually(is_empty)
    separate = settle_alone.await_count
    running.cancel()
    await asyncio.wait([running])
    assert separate == 0


async def test_new_item_in_a_preferred_queue_stops_a_claim_and_causes_a_scan_there(kv, worker_for):
    urgent, normal = Queue(kv, "urgent"), Queue(kv, "normal")
    for queue in (urgent, normal):
        await queue.put("old")
    worker = await worker_for(urgent, normal)
    first, second = worker._sources
    for source in worker._sources:
        await source.find()
    first.is_awake = False
    newest = await urgent.put("new", priority=0)
    await worker._claim(second, await second.consumer._live_session(), 1)
    assert (await normal.stats()).claimed == 0
    assert first.is_awake
    await first.find()
    assert first.claimer.candidates.free[0].id == newest


async def test_worker_forgets_a_refused_job_that_another_one_has_taken(kv, worker_for):
    queue = Queue(kv, "mail")
    waiting = await queue.put("x")
    [source] = (await worker_for(queue))._sources
    source._refused = dict.fromkeys([waiting, "finished elsewhere"], _Refusal(Suspicion.SUSPECT, revision=1))
    assert await source.find() == 1
    assert list(source._refused) == [waiting]


async def test_acknowledgement_waits_a_limited_time_for_a_request_to_share(kv, monkeypatch):
    clock = [100.0]
    monkeypatch.setattr(ack_batcher, "now", lambda: clock[0])
    acks = AckBatcher(kv, Mock(), Mock())
    jobs = [Mock(_ack_alone=AsyncMock()) for _ in range(2)]
    for job in jobs:
        acks.add(job)
        assert not acks.alone
        clock[0] += ACK_WAIT_SECONDS / 2
    await eventually(lambda: all(job._ack_alone.await_count == 1 for job in jobs))
    assert acks.finished == []


async def test_loop_over_a_consumer_ends_only_if_the_consumer_was_closed(connect):
    client = await connect()
    jobs, closed = Queue(client, "mail").consumer(), Queue(client, "mail").consumer()
    await closed.close()
    assert [job async for job in closed] == []
    await client.close()
    with pytest.raises(RuntimeError, match="closed"):
        await anext(jobs)


@pytest.mark.parametrize(
    "error", [SessionLostError("the lease expired"), UnavailableError(Code.UNAVAILABLE, "no connection")]
)
async def test_consumer_backs_off_after_each_failed_claim(kv, monkeypatch, error):
    requests = Requests(kv, monkeypatch)
    async with Queue(kv, "mail").consumer() as jobs:
        monkeypatch.setattr(jobs, "_take", AsyncMock(side_effect=[error, error, "the job"]))
        assert await jobs.claim() == "the job"
    assert len(requests.backoffs) == 2


async def test_claim_with_fallbacks_marks_every_prefetched_item_in_one_request(kv, worker_for, monkeypatch):
    queue = Queue(kv, "mail")
    for _ in range(3):
        await queue.put("x", headers={"by": "ada"})
    [source] = (await worker_for(queue))._sources
    await source.find()
    session = await source.consumer._live_session()
    source.claimer._needs_chains = True
    requests, claims = Requests(kv, monkeypatch), []
    jobs = await source.claimer.claim(session, 3, slots=1, on_prefetch=claims.append)
    assert ([job._claimed.to_count for job in jobs], requests.sent) == (["after start"] * 3, ["Txn"])
    await kv.txn(claims[0].undoing().when, claims[0].undoing().then)
    async with queue.consumer() as others:
        released = [await others.try_claim() for _ in jobs]
        assert [(job.id, job.tries) for job in released] == [(job.id, 1) for job in jobs]
