"""The pages of a queue's jobs, which ``kvctl`` and the console show."""

from __future__ import annotations

import time

import pytest
import pytest_asyncio

from recipes import Queue
from recipes.jobs.queue import listing
from recipes.jobs.queue.listing import STATES, read_page

pytestmark = pytest.mark.asyncio

EACH = 3


@pytest_asyncio.fixture
async def filled(kv):
    """A queue with jobs in each state, and its running jobs."""
    queue = Queue(kv, "mail")
    async with queue.consumer(ttl=600) as consumer:
        for number in range(EACH):
            await queue.put("x", id=f"dead-{number}")
            await (await consumer.claim()).reject("no")
        running = []
        for number in range(EACH):
            await queue.put("x", id=f"running-{number}")
            running.append(await consumer.claim())
        for number in range(EACH):
            await queue.put("x", id=f"queued-{number}")
            await queue.put("x", id=f"delayed-{number}", delay=3600 + number)
        yield queue, running


async def pages(queue, limit, state=""):
    found = [await read_page(queue._store, state=state, limit=limit)]
    while found[-1].cursor:
        found.append(await read_page(queue._store, state=state, after=found[-1].cursor, limit=limit))
    return [page.jobs for page in found]


@pytest.mark.parametrize("batch", [1, 2, listing.BATCH_JOBS])
async def test_pages_of_any_size_list_each_job_once_in_the_order_of_the_states(filled, monkeypatch, batch):
    queue, _ = filled
    monkeypatch.setattr(listing, "BATCH_JOBS", batch)
    for state, limit in [*(("", limit) for limit in (1, 2, EACH, 5, 4 * EACH)), *((state, 2) for state in STATES)]:
        jobs = [(one, f"{one}-{number}") for one in STATES for number in range(EACH) if state in ("", one)]
        found = [[(job.status.state, job.status.id) for job in page] for page in await pages(queue, limit, state)]
        assert found == [jobs[start : start + limit] for start in range(0, len(jobs), limit)]


async def test_only_running_jobs_have_a_claim_and_only_dead_letters_a_time_of_death(filled):
    queue, running = filled
    [jobs] = await pages(queue, 100)
    assert [job.claimed_at for job in jobs] == [*(job.fencing_token for job in running), *[0] * 3 * EACH]
    assert [job.dead_at for job in jobs] == [*[0] * 3 * EACH, *[pytest.approx(time.time(), abs=300)] * EACH]
    assert [job.status.attempt for job in jobs] == [*[1] * EACH, *[0] * 2 * EACH, *[1] * EACH]
    assert all(job.stored.item.value == b"" for job in jobs)


@pytest.mark.parametrize(
    ("options", "words"),
    [({"state": "done"}, "unknown state"), ({"after": "done:x"}, "invalid cursor"), ({"after": "dead:"}, "cursor")],
)
async def test_invalid_state_or_cursor_is_rejected(kv, options, words):
    with pytest.raises(ValueError, match=words):
        await read_page(Queue(kv, "mail")._store, limit=1, **options)
