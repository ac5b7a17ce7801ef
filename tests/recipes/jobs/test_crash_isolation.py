"""A crash stops no other work, and only the job that caused it is dead-lettered."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from recipes import Client, Cron, Job, Put, Queue, Topic, Work
from recipes._core.handlers.crash_isolation import Suspicion, process_isolation
from recipes.jobs.queue.cancel import cancel_job
from recipes.testing import expire_session
from tests.recipes.jobs.queue_workers import another_job, crash
from tests.recipes.leases import revoke_all
from tests.support.waiting import eventually

pytestmark = [pytest.mark.guarantee, pytest.mark.asyncio, pytest.mark.one_server_suffices]

SECONDS = 60

WORKER = """
import os, sys, threading, time
from recipes.sync import Client, Queue

first_attempts = threading.Barrier(6)

def handle(job):
    if job.tries == 1:
        first_attempts.wait()
    if job.text == "poison":
        os._exit(1)
    time.sleep(600 if job.tries == 1 else 0.05)

with Client(sys.argv[1], namespace=sys.argv[2], timeout=60) as kv:
    queues = [Queue(kv, name, max_tries=2) for name in ("mail", "print")]
    for queue in queues:
        threading.Thread(target=queue.run, args=(handle,), kwargs={"concurrency": 3, "ttl": 60}).start()
    threading.Event().wait()
"""


@pytest.mark.processes
async def test_only_the_queue_item_that_kills_its_process_is_dead_lettered(
    kv: Client, endpoint: str, namespace: str
) -> None:
    mail, printing = Queue(kv, "mail"), Queue(kv, "print")
    await mail.put_many(["before", "poison", "after"])
    await printing.put_many(["a", "b", "c"])

    async def is_drained() -> bool:
        return not (await mail.stats()).ready + (await printing.stats()).ready

    async def has_ended() -> bool:
        return worker.returncode is not None or await is_drained()

    async with asyncio.timeout(3 * SECONDS):
        while not await is_drained():
            worker = await asyncio.create_subprocess_exec(sys.executable, "-c", WORKER, endpoint, namespace)
            try:
                await eventually(has_ended)
            finally:
                if worker.returncode is None:
                    worker.kill()
                await worker.wait()
            for lease in await kv.leases():
                await kv.revoke_lease(lease)
    assert [(letter.text, letter.tries) for letter in await mail.dead_letters()] == [("poison", 2)]
    assert await printing.dead_letters() == []


class Handlers:
    """Handlers that run until the test lets them return."""

    def __init__(self) -> None:
        self.running: dict[str, asyncio.Event] = {}

    async def __call__(self, item: Job) -> None:
        self.running[item.text] = asyncio.Event()
        try:
            await self.running[item.text].wait()
        finally:
            del self.running[item.text]

    async def are(self, *names: str) -> None:
        await eventually(lambda: self.running.keys() == set(names))


@asynccontextmanager
async def running(recipe, handler, **options):
    worker = asyncio.create_task(recipe.run(handler, drain=0, **options))
    try:
        yield
    finally:
        recipe.stop()
        await worker


async def holds_claims(queue: Queue, count: int) -> None:
    async def is_reached() -> bool:
        return (await queue.stats()).claimed == count

    await eventually(is_reached)


@pytest.mark.parametrize("kind", [Queue, Work])
async def test_first_crash_is_an_ordinary_redelivery(kv: Client, kind: type[Queue | Work]) -> None:
    queue, handlers = Queue(kv, "mail"), Handlers()
    await queue.put_many(["a", "b", "c", "new"])
    await crash(queue, 3)
    async with running(kind(kv, "mail"), handlers, concurrency=8):
        await handlers.are("a", "b", "c", "new")


@pytest.mark.parametrize("headers", [None, {"tenant": "acme"}], ids=["plain", "with headers"])
async def test_item_that_a_dead_worker_had_prefetched_waits_for_a_suspect(kv: Client, headers: dict | None) -> None:
    queue, handlers = Queue(kv, "mail"), Handlers()
    await queue.put("running")
    await queue.put("prefetched", headers=headers)
    async with queue.consumer() as jobs:
        claimer, session = jobs._new_claimer(), await jobs._live_session()
        claimed = []
        # The first txn may claim nothing, and only discover that an item has an additional record.
        while not claimed:
            await claimer.scan(2)
            claimed = await claimer.claim(session, 2, slots=1)
        assert len(claimed) == 2
        await expire_session(session)
    await queue.put("new", headers=headers)
    async with running(queue, handlers, concurrency=8):
        with another_job(Suspicion.SUSPECT):
            await handlers.are("new")
            await holds_claims(queue, 1)
        await handlers.are("running", "prefetched", "new")


@pytest.mark.parametrize(("crashes", "max_tries"), [(2, 5), (1, 2)], ids=["second crash", "last attempt"])
async def test_suspects_run_one_at_a_time_unclaimed_and_beside_other_jobs(
    kv: Client, crashes: int, max_tries: int
) -> None:
    queue, handlers = Queue(kv, "mail", max_tries=max_tries), Handlers()
    await queue.put_many(["a", "b", "c"])
    for _ in range(crashes):
        await crash(queue, 3)
    async with running(queue, handlers, concurrency=8):
        await handlers.are("a")
        await queue.put("new")
        await handlers.are("a", "new")
        await holds_claims(queue, 2)
        for ending, following in ("ab", "bc"):
            handlers.running[ending].set()
            await handlers.are(following, "new")


async def test_waiting_suspect_can_be_paused_and_cancelled_and_keeps_its_attempt(kv: Client, endpoint: str) -> None:
    queue, handlers = Queue(kv, "mail", max_tries=2), Handlers()
    _, cancelled, _ = await queue.put_many(["a", "cancelled", "paused"])
    await crash(queue, 3)
    async with running(queue, handlers, concurrency=8):
        await handlers.are("a")
        await holds_claims(queue, 1)
        assert await cancel_job(queue._store, cancelled)
        await queue.pause()
        handlers.running["a"].set()
        await holds_claims(queue, 0)
        assert not handlers.running
        await queue.resume()
        await handlers.are("paused")
    revoke_all(endpoint)


async def test_worker_that_cannot_start_a_suspect_leaves_it_to_other_workers(kv: Client) -> None:
    queue, handlers = Queue(kv, "mail", max_tries=2), Handlers()
    await queue.put_many(["suspect", "new"])
    await crash(queue, 1)
    with another_job(Suspicion.REDELIVERED):
        async with running(queue, handlers, concurrency=2), queue.consumer() as other:
            await handlers.are("new")
            job = await other.claim(timeout=SECONDS)
            assert (job.text, job.tries) == ("suspect", 2)


async def test_redelivered_job_waits_for_a_running_suspect(kv: Client) -> None:
    queue, handlers = Queue(kv, "mail"), Handlers()
    await queue.put_many(["redelivered", "new"])
    await crash(queue, 1)
    async with running(queue, handlers, concurrency=2):
        with another_job(Suspicion.SUSPECT):
            await handlers.are("new")
        await handlers.are("new", "redelivered")


async def test_retried_dead_letter_of_a_subscription_is_no_suspect(kv: Client) -> None:
    topic, handlers = Topic(kv, "orders"), Handlers()
    await topic.publish("a")
    await topic.publish("b")
    async with topic.consume("shop", max_tries=1, replay=True) as member:
        for _ in range(2):
            await (await member.next(timeout=SECONDS)).nack()
    member = topic.consume("shop", max_tries=1)
    assert await member.retry() == 2
    with another_job(Suspicion.SUSPECT):
        async with running(member, handlers, concurrency=2):
            await handlers.are("a", "b")


@pytest.mark.parametrize("retry", [True, False], ids=["retry of a crashed run", "run after two crashes"])
async def test_cron_run_after_crashes_waits_for_redelivered_jobs(kv: Client, retry: bool) -> None:
    times = [f"{datetime.now(UTC) - timedelta(days=days):%Y-%m-%d}T00:00:00Z" for days in (2, 3)]
    if retry:
        await kv.put(f"fires.open/report/{times[0]}", {"owner": "host:1 x", "tries": 1})
    else:
        await kv.txn(then=[Put(f"fires/report/{time}", "host:1 x") for time in times])
    cron = Cron(kv, "report", "0 0 29 2 *" if retry else "0 0 * * *", late=86_399, retry=retry)
    runs = []
    with another_job(Suspicion.REDELIVERED):
        worker = asyncio.create_task(cron.run(runs.append))
        await eventually(lambda: process_isolation()._refused)
        assert not runs
    await eventually(lambda: runs)
    cron.stop()
    await worker


@pytest.mark.processes
@pytest.mark.skipif(sys.platform == "win32", reason="needs a POSIX shell")
async def test_cli_queue_worker_runs_suspects_one_at_a_time(
    kv: Client, endpoint: str, namespace: str, tmp_path: Path
) -> None:
    queue = Queue(kv, "mail")
    await queue.put_many(["x"] * 3)
    await crash(queue, 3)
    log = tmp_path / "log"
    program = ("sh", "-c", 'echo start >> "$0"; sleep 0.1; echo end >> "$0"', str(log))
    command = (sys.executable, "-m", "recipes.ctl", "--endpoints", endpoint, "queue", "work", "mail")
    options = ("--namespace", namespace, "--command-timeout=60s", "--ttl=60", "--jobs=3", "--max-tries=2", "--count=3")
    worker = await asyncio.create_subprocess_exec(*command, *options, "--", *program)
    assert await worker.wait() == 0
    assert log.read_text().split() == ["start", "end"] * 3
