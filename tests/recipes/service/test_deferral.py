"""Calls that only another release of the application can parse."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Client, Job, Queue, Service
from recipes.jobs.queue.due_time import DEFERRAL_SECONDS_MIN, deferral_seconds
from recipes.service.tasks.deferral import DEFERRAL_SECONDS
from tests.support.waiting import eventually


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return lambda: Service("shop", endpoints=endpoint, namespace=namespace)


@pytest.mark.parametrize("skew", [0, 600, 86_400, -600])
def test_job_whose_arguments_mismatch_its_handler_is_postponed_a_bounded_number_of_times(skew):
    age = -skew
    delays = []
    while (delay := deferral_seconds(age, DEFERRAL_SECONDS)) is not None:
        delays.append(delay)
        age += delay
    assert all(delay >= DEFERRAL_SECONDS_MIN for delay in delays)
    assert sum(delays) <= 2 * DEFERRAL_SECONDS
    assert len(delays) < 60


@pytest.mark.asyncio
async def test_job_with_an_unknown_argument_waits_for_a_newer_worker_without_using_an_attempt(make, kv: Client, caplog):
    old, new, ran = make(), make(), asyncio.Queue()

    @old.task(name="receipts", max_tries=1)
    async def old_receipt(order: int):
        ran.put_nowait("old")

    @new.task(name="receipts", max_tries=1)
    async def new_receipt(job: Job, order: int, language: str = "en"):
        ran.put_nowait((job.tries, job.headers, order, language))

    queue = Queue(kv, "receipts")
    await queue.put({"order": 7, "language": "de"}, id="7", headers={"tenant": "acme"})
    async with old:
        await eventually(lambda: "deferring job 7" in caplog.text)
    assert "language: no such parameter" in caplog.text
    async with new:
        assert await ran.get() == (1, {"tenant": "acme"}, 7, "de")


@pytest.mark.asyncio
async def test_job_with_mismatched_arguments_is_dead_lettered_once_its_postponement_limit_passes(
    make, kv: Client, caplog
):
    svc, letters = make(), asyncio.Queue()
    svc.task(name="receipts", keep=None, on_dead_letter=letters.put)(lambda order: None)
    await Queue(kv, "receipts").put({"order": 7, "language": "de"})
    async with svc:
        await eventually(lambda: "deferring job" in caplog.text)
        svc._runtime.deferral.limit_seconds = 0
        letter = await letters.get()
    assert (letter.tries, letter.error) == (1, "invalid arguments: language: no such parameter")


@pytest.mark.asyncio
async def test_job_with_mismatched_arguments_and_no_enqueue_time_is_dead_lettered_not_postponed(make, kv: Client):
    svc, queue = make(), Queue(kv, "receipts")
    svc.task(name="receipts", keep=None)(lambda order: None)
    await queue.put({}, id="without-a-time")
    async with svc:
        await eventually(queue.dead_letters)
