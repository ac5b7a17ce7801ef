"""Whatever fails while a job is settled is an ordinary failed attempt, and no item stops a worker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from kvserver.errors import Code, RequestTooLargeError
from recipes import Client, ClientError, Delete, Job, JobFailedError, Put, Queue, Work, WorkJob, sync
from recipes.client.transport.channel import Channel
from recipes.client.txn import Operation
from tests.recipes.leases import revoke_unannounced
from tests.support.waiting import until

SECONDS = 60
REQUEST_BYTES_MAX = 1536 * 1024


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("then", "cause"),
    [
        (lambda: [Delete("both", prefix=True, from_key=True)], "ValueError"),
        (lambda: ["no operation"], "TypeError"),
        (lambda: [Put("twice", ""), Put("twice", "")], "duplicate key"),
        (lambda: [Put("leased", "", lease=77)], "lease not found"),
        (lambda: [Put("large", b"x" * 1_800_000)], "18000"),
        (lambda: [Put("huge", b"x" * 5_000_000)], "50000"),
    ],
)
async def test_job_ack_with_invalid_operations_counts_as_a_failed_attempt(
    kv: Client, then: Callable[[], Sequence[Operation]], cause: str
) -> None:
    for queue in (Queue(kv, "retried", retry_delay=3600), Queue(kv, "dead", max_tries=1)):
        await queue.put("x")
        async with queue.consumer() as jobs:
            with pytest.raises((ValueError, TypeError, ClientError)):
                await (await jobs.claim(timeout=SECONDS)).ack(then=then())
            stats = await queue.stats()
            assert (stats.ready, stats.claimed, stats.delayed) == (0, 0, queue.max_tries > 1)
    (letter,) = await queue.dead_letters()
    assert cause in letter.error


@pytest.mark.asyncio
@pytest.mark.parametrize("failure", ["result", "exception"])
async def test_work_result_names_an_unprintable_error_or_oversized_result_as_cause(kv: Client, failure: str) -> None:
    work, tries = Work(kv, "exports", max_tries=2, retry_delay=0.01), []

    async def export(job: WorkJob) -> None:
        tries.append(job.tries)
        if failure == "exception":
            raise UnprintableError
        job.set_result(b"x" * 2_000_000)

    worker = asyncio.create_task(work.run(export))
    with pytest.raises(JobFailedError, match="UnprintableError" if failure == "exception" else r"large.*20\d{5} bytes"):
        await work.result(await work.submit("march"), timeout=SECONDS)
    work.stop()
    await worker
    assert tries == [1, 2]


async def put_largest(queue: Queue, name: str | None) -> int:
    """Put the largest item that the server accepts; return its size."""
    fits, too_large = REQUEST_BYTES_MAX - 1024, REQUEST_BYTES_MAX
    while too_large - fits > 16:
        size = (fits + too_large) // 2
        try:
            await queue.cancel(await queue.put(b"x" * size, id=name))
            fits = size
        except ClientError:
            too_large = size
    # Leave a margin, because revisions and ids may have grown by a digit.
    await queue.put(b"x" * (fits - 8), id=name)
    return fits - 8


@pytest.mark.asyncio
@pytest.mark.parametrize("name", [None, "named"])
async def test_maximum_size_queue_item_can_be_retried_dead_lettered_and_revived(kv: Client, name: str | None) -> None:
    queue = Queue(kv, "chunks", max_tries=2)
    size = await put_largest(queue, name)
    async with queue.consumer() as jobs:
        await (await jobs.claim(timeout=SECONDS)).nack("no" * 500, delay=0.01)
        assert (await queue.stats()).delayed == 1
        await (await jobs.claim(timeout=SECONDS)).nack("no" * 500)
        (letter,) = await queue.dead_letters()
        assert (len(letter.value), letter.tries, letter.error) == (size, 2, "no" * 500)
        assert await queue.retry() == 1
        job = await jobs.claim(timeout=SECONDS)
        assert (len(job.value), job.tries) == (size, 1)
        await job.ack()
    assert not await kv.range("", prefix=True)


@pytest.mark.asyncio
async def test_item_too_large_to_dead_letter_does_not_block_later_queue_items(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(kv, "chunks", max_tries=1)
    stuck, _ = await queue.put_many(["from before the limit was lowered", "small"])
    async with queue.consumer() as jobs:
        # This job is claimed and never settled.
        await jobs.claim(timeout=SECONDS)
    original = Channel.unary

    async def limited(self: Channel, path: bytes, message: bytes, *args: Any, **options: Any) -> bytes:
        if b"limit was lowered" in message:
            raise ClientError(Code.INVALID_ARGUMENT, RequestTooLargeError.message)
        return await original(self, path, message, *args, **options)

    async def handle(job: Job) -> None:
        assert job.text == "small"
        queue.stop()

    with monkeypatch.context() as patch:
        patch.setattr(Channel, "unary", limited)
        await asyncio.wait_for(queue.run(handle), SECONDS)
    claim = await kv.get(f"queues/chunks/claims/{stuck}")
    assert claim is not None
    await revoke_unannounced(kv, claim.lease_id)
    async with queue.consumer() as jobs:
        assert await jobs.try_claim() is None
    assert [letter.id for letter in await queue.dead_letters()] == [stuck]
    assert (await queue.stats()).ready == 0


@pytest.mark.asyncio
async def test_queue_put_rejects_an_oversized_id(kv: Client) -> None:
    with pytest.raises(ValueError, match="at most 4096 bytes"):
        await Queue(kv, "mail").put("x", id="x" * 300_000)


@pytest.mark.asyncio
@pytest.mark.parametrize("how", ["retry", "reassign"])
async def test_job_id_still_deduplicates_after_reassign_or_dead_letter_retry(kv: Client, how: str) -> None:
    work = Work(kv, "orders")
    await work.submit("x", id="order-7", worker="ada" if how == "reassign" else None)
    if how == "reassign":
        await work.reassign("ada")
    else:
        async with work.queue.consumer() as jobs:
            await (await jobs.claim(timeout=SECONDS)).reject("no")
        await work.queue.retry()
    await work.submit("x", id="order-7")
    assert (await work.queue.stats()).ready == 1
    async with work.queue.consumer() as jobs:
        assert (await jobs.claim(timeout=SECONDS)).tries == 1


@pytest.mark.parametrize("kind", [sync.Queue, sync.Work])
@pytest.mark.parametrize("succeeds", [True, False])
def test_blocking_queue_handler_settles_its_job_after_the_drain_timeout(
    endpoint: str, namespace: str, caplog: pytest.LogCaptureFixture, kind: type[sync.Queue | sync.Work], succeeds: bool
) -> None:
    with sync.Client(endpoint, namespace=namespace, timeout=SECONDS) as kv:
        queue, recipe = sync.Queue(kv, "invoices"), kind(kv, "invoices", max_tries=1)
        queue.put("charge ada")

        def charge(job: sync.Job) -> None:
            recipe.stop()
            until(lambda: "the drain timeout expired" in caplog.text)
            if not succeeds:
                raise ValueError("declined")

        recipe.run(charge, drain=0)
        assert queue.stats().ready == 0
        assert [letter.error for letter in queue.dead_letters()] == ([] if succeeds else ["ValueError: declined"])
