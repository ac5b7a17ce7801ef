"""A job that stays claimed until its retry is delayed in every report."""

import pytest

from recipes import Client, Queue
from recipes.ctl.inventory.backlogs.backlog import queue_backlog
from recipes.ctl.inventory.backlogs.queues import claims
from recipes.jobs.queue.keys import PARKED
from recipes.jobs.queue.listing import read_page
from recipes.jobs.queue.status import TaskStats, read_stats, read_status
from recipes.jobs.queue.store import QueueStore

pytestmark = pytest.mark.asyncio


async def listed(store: QueueStore, state: str) -> list[str]:
    ids, cursor = [], ""
    while True:
        jobs, cursor = await read_page(store, state=state, after=cursor, limit=1)
        ids += [job.status.id for job in jobs]
        if not cursor:
            return sorted(ids)


@pytest.mark.parametrize("workers", [0, 3])
async def test_parked_jobs_are_counted_and_listed_as_delayed(kv: Client, workers: int) -> None:
    queue, store = Queue(kv, "mail"), QueueStore(kv, "mail")
    parked = [await queue.put("parked") for _ in range(3)]
    running = [await queue.put("running") for _ in range(workers)]
    queued = await queue.put("queued")
    later = await queue.put("later", delay=3600)
    for job_id in parked + running:
        await kv.put(store.claim_key(job_id), PARKED if job_id in parked else "host-7 1f2e")

    assert (await read_status(store, parked[0])).state == "delayed"
    assert await read_stats(store) == TaskStats(queued=1, delayed=4, running=workers, dead=0)
    assert await listed(store, "delayed") == sorted([*parked, later])
    assert await listed(store, "running") == sorted(running)
    assert await listed(store, "") == sorted([*parked, *running, queued, later])
    assert [claim.item for claim in await claims(kv, "mail")] == running
    (oldest,) = (await read_page(store, state="queued", limit=10)).jobs
    assert (await queue_backlog(kv, "mail")).oldest_ready == oldest.stored.item.create_revision


async def test_older_parked_jobs_do_not_hide_the_running_ones(kv: Client, monkeypatch) -> None:
    monkeypatch.setattr("recipes.ctl.inventory.backlogs.queues.CLAIMS_MAX", 2)
    store = QueueStore(kv, "mail")
    for job_id in "abcdefghi":
        await kv.put(store.claim_key(job_id), PARKED)
    for job_id in "xyz":
        await kv.put(store.claim_key(job_id), "host-7 1f2e")
    assert [claim.item for claim in await claims(kv, "mail")] == ["x", "y"]
