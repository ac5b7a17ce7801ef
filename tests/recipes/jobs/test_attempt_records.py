"""What a job's stored record means to the next claim and to ``status``."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from recipes import Queue
from recipes.jobs.queue.status import read_status
from recipes.jobs.queue.store import Tries
from tests.recipes.unreliable import lose_response
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio

HEADERS = "?by=ada"
PLACE = "ready/100/00000000000000000002"


async def queue_with(kv, record):
    """Return a queue with one job, whose record was written after the job."""
    queue = Queue(kv, "mail")
    await queue.put("x", id="order-7")
    await kv.put(queue._store.tries_key("order-7"), record.encode())
    return queue


@pytest.mark.parametrize(
    ("record", "tries", "crashes"),
    [
        (Tries(), 1, 0),
        (Tries(running=1), 1, 1),
        (Tries(metadata=HEADERS), 1, 1),
        (Tries(place=PLACE), 1, 1),
        (Tries(metadata=HEADERS, is_settled=True), 1, 0),
        (Tries(1, "failed", metadata=HEADERS), 2, 0),
        (Tries(1, running=1), 2, 1),
        (Tries(2, running=2), 3, 2),
    ],
)
async def test_claim_counts_an_attempt_and_notices_earlier_ones_that_were_not_settled(kv, record, tries, crashes):
    queue = await queue_with(kv, record)
    async with queue.consumer(ttl=600) as jobs:
        job = await jobs.claim()
        assert (job.tries, job._claimed.crashes) == (tries, crashes)
        assert (await read_status(queue._store, job.id)).attempt == tries


@pytest.mark.parametrize(
    ("record", "attempt"), [(Tries(), 1), (Tries(running=1), 1), (Tries(1, "failed"), 2), (Tries(2, running=1), 2)]
)
async def test_status_includes_a_running_attempt_that_its_worker_has_not_counted_yet(kv, record, attempt):
    store = (await queue_with(kv, record))._store
    assert (await read_status(store, "order-7")).attempt == record.count
    await kv.put(store.claim_key("order-7"), "host-7 1f2e")
    status = await read_status(store, "order-7")
    assert (status.state, status.attempt, status.worker) == ("running", attempt, "host-7")


@pytest.mark.parametrize("job_id", [None, "order-7"])
async def test_empty_headers_store_the_time_only_if_the_id_lacks_it(kv, job_id):
    queue = Queue(kv, "mail")
    stored_id = await queue.put("x", id=job_id, headers={})
    assert (await kv.get(queue._store.tries_key(stored_id)) is None) is (job_id is None)
    assert (await queue.pop()).enqueued_at is not None


async def test_claim_whose_request_was_lost_is_repeated_in_an_idle_store(kv, monkeypatch):
    queue = Queue(kv, "mail")
    await queue.put("x")
    async with queue.consumer(ttl=600) as jobs:
        lost = lose_response(monkeypatch, b"/voided/", AsyncMock())
        job = await asyncio.wait_for(jobs.claim(), SECONDS_MAX)
        assert (len(lost), job.tries) == (1, 1)
