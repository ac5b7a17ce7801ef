"""``retry_on``."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Job, Queue, Service
from tests.support.waiting import eventually


@pytest.mark.asyncio
async def test_retry_on_retries_only_the_listed_exception_types(kv, svc, caplog):
    errors = {
        "listed": ConnectionError("refused"),
        "other": KeyError("sku"),
        "group": ExceptionGroup("both", [ConnectionError(), ConnectionResetError()]),
        "mixed group": ExceptionGroup("both", [ConnectionError(), KeyError()]),
        "exit": SystemExit(1),
    }
    letters = []

    @svc.task(retry_on=(ConnectionError,), max_tries=3, retry_delay=0, on_dead_letter=lambda item: letters.append(item))
    async def charge(case: str):
        raise errors[case]

    async with svc:
        ids = {case: await charge.enqueue(case) for case in errors}
        await eventually(lambda: len(letters) == len(errors))

    attempts = {letter.json()["case"]: letter.tries for letter in letters}
    assert attempts == {"listed": 3, "other": 1, "group": 3, "mixed group": 1, "exit": 1}
    status = await charge.status(ids["other"])
    assert status.error == "KeyError: 'sku'"
    assert status.traceback.splitlines()[1].endswith("in charge")
    assert "KeyError: 'sku'" in caplog.text


@pytest.mark.asyncio
@pytest.mark.parametrize(("retry_on", "attempts"), [(KeyError, 1), (TimeoutError, 2)])
async def test_retry_on_treats_a_handler_timeout_as_timeout_error(kv, svc, retry_on, attempts):
    @svc.task(retry_on=retry_on, max_tries=2, retry_delay=0, timeout=0.05)
    async def hang():
        await asyncio.Event().wait()

    queue = Queue(kv, hang.name)
    async with svc:
        await hang.enqueue()
        await eventually(queue.dead_letters)
    assert [letter.tries for letter in await queue.dead_letters()] == [attempts]


@pytest.mark.asyncio
async def test_job_of_a_dead_worker_is_redelivered_despite_empty_retry_on(kv, svc):
    attempts = []

    @svc.task(retry_on=())
    async def charge(job: Job):
        attempts.append(job.tries)

    await charge.enqueue()
    async with Queue(kv, charge.name).consumer() as jobs:
        await jobs.claim()
    async with svc:
        await eventually(lambda: attempts)
    assert attempts == [2]


@pytest.mark.parametrize("retry_on", [OSError(), "OSError", (OSError, KeyboardInterrupt)])
def test_retry_on_rejects_anything_but_exception_classes(retry_on):
    with pytest.raises(TypeError, match="expected subclasses of Exception"):
        Service("shop").task(name="charge", retry_on=retry_on)(lambda: None)
