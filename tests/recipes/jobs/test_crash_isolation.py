"""After a worker's death each of its items runs alone, so only the item that caused it is dead-lettered."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from recipes import Client, Job, Queue, Work
from recipes._core import crash_isolation
from recipes.testing import expire_session
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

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


async def crash(queue: Queue, count: int) -> None:
    """Have a consumer die with the next items."""
    async with queue.consumer() as jobs:
        taken = [await jobs.claim(timeout=SECONDS) for _ in range(count)]
        await expire_session(taken[0].session)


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


@pytest.mark.parametrize("kind", [Queue, Work])
async def test_worker_runs_jobs_redelivered_after_a_crash_alone_but_nacked_jobs_concurrently(
    kv: Client, kind: type[Queue | Work]
) -> None:
    queue, recipe = Queue(kv, "mail"), kind(kv, "mail")
    await queue.put_many(["suspect"] * 3)
    await crash(queue, 3)
    await queue.put_many(["failed"] * 2, priority=0)
    async with queue.consumer() as jobs:
        for job in [await jobs.claim(timeout=SECONDS) for _ in range(2)]:
            await job.nack()
    together, running, company = asyncio.Barrier(2), set[str](), []

    async def handle(job: Job) -> None:
        running.add(job.id)
        await (together.wait() if job.text == "failed" else kv.get("a round trip"))
        company.append((job.text, job.tries, len(running)))
        running.remove(job.id)

    worker = asyncio.create_task(recipe.run(handle, concurrency=8))
    await eventually(lambda: len(company) == 5)
    recipe.stop()
    await worker
    assert company[2:] == [("suspect", 2, 1)] * 3


async def test_jobs_redelivered_after_a_crash_all_queue_up_at_once_for_their_turn_to_run_alone(kv: Client) -> None:
    queue, waiting = Queue(kv, "mail"), []
    await queue.put_many(["suspect"] * 3)
    await crash(queue, 3)

    async def handle(job: Job) -> None:
        waiting.append(len(crash_isolation._suspects))
        queue.stop()

    await asyncio.wait_for(queue.run(handle, concurrency=3), SECONDS)
    assert waiting[0] == 3  # otherwise each would wait for a long job in turn


async def test_queue_stop_releases_a_job_waiting_to_rerun_after_a_crash_without_using_an_attempt(kv: Client) -> None:
    queue = Queue(kv, "mail")
    ids = await queue.put_many(["a", "b"])
    await crash(queue, 2)

    async def handle(job: Job) -> None:
        queue.stop()
        await eventually(lambda: only_claimed(1))

    async def only_claimed(count: int) -> bool:
        return (await queue.stats()).claimed == count

    await asyncio.wait_for(queue.run(handle, concurrency=2), SECONDS)
    async with queue.consumer() as jobs:
        job = await jobs.claim(timeout=SECONDS)
        assert (job.id, job.tries, job._is_suspect) == (ids[1], 2, True)


async def test_job_rerun_alone_after_a_crash_can_await_a_child_job_without_deadlock(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(crash_isolation, "ISOLATION_SECONDS", 0.05)
    work = Work(kv, "mail")
    parent = await work.submit("parent")
    await crash(work.queue, 1)

    async def handle(job: Job) -> None:
        if job.text == "parent":
            await work.result(await work.submit("child"))

    worker = asyncio.create_task(work.run(handle, concurrency=2))
    assert await work.result(parent, timeout=SECONDS) == b""
    work.stop()
    await worker


@pytest.mark.processes
@pytest.mark.skipif(sys.platform == "win32", reason="needs a POSIX shell")
async def test_cli_queue_worker_runs_jobs_redelivered_after_a_crash_one_at_a_time(
    kv: Client, endpoint: str, namespace: str, tmp_path: Path
) -> None:
    queue = Queue(kv, "mail")
    await queue.put_many(["x"] * 3)
    await crash(queue, 3)
    log = tmp_path / "log"
    program = ("sh", "-c", 'echo start >> "$0"; sleep 0.1; echo end >> "$0"', str(log))
    command = (sys.executable, "-m", "recipes.ctl", "--endpoints", endpoint, "queue", "work", "mail")
    options = ("--namespace", namespace, "--command-timeout=60s", "--ttl=60", "--jobs=3", "--count=3")
    worker = await asyncio.create_subprocess_exec(*command, *options, "--", *program)
    assert await worker.wait() == 0
    assert log.read_text().split() == ["start", "end"] * 3
