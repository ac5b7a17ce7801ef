"""``work``: lists worker pools and the progress of their jobs."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.ctl.admin.deletion import run_delete
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import Record, is_table_on_terminal, one_name, show
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.backlogs.queues import inboxes
from recipes.ctl.inventory.backlogs.worker_pools import pools, read_pool
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.jobs.queue.status import read_counts
from recipes.jobs.queue.store import QueueStore
from recipes.jobs.work.work import Work


def run(invocation: Invocation) -> None:
    """Print all pools, or one pool's workers and their jobs."""
    name = one_name(invocation, "name")
    if name is None and is_table_on_terminal(invocation):
        columns = ("name", "workers", "running", "queued", "delayed", "dead", "results")
        show(invocation, listed(invocation, RecipeKind.POOL, _pools_by_state), columns)
    elif name is None:
        counts = ("workers", "under_way", "ready", "delayed", "dead", "results")
        show(invocation, listed(invocation, RecipeKind.POOL, _pools), ("pool", *counts))
    else:
        records = listed(invocation, RecipeKind.POOL, lambda client: _workers(client, name), name)
        inbox = ["inbox"] if any(record["inbox"] for record in records) else []
        show(invocation, records, ("worker", "job", "done", "note", "about", *inbox))


def delete(invocation: Invocation) -> None:
    """Delete a pool."""
    run_delete(invocation, "pool", lambda client, name, force: Work(client, name).delete(force=force))


async def _pools(client: Client) -> list[Record]:
    return [
        {
            "pool": pool.name,
            "workers": len(pool.workers),
            "under_way": len(pool.jobs),
            "ready": pool.queue.ready,
            "delayed": pool.queue.delayed,
            "dead": pool.queue.dead,
            "results": pool.results,
        }
        for pool in await pools(client)
    ]


async def _pools_by_state(client: Client) -> list[Record]:
    """Return the pools with each job counted once, unlike :func:`_pools`, whose overlapping counts scripts use."""
    records = await _pools(client)
    for record in records:
        counts = await read_counts(QueueStore(client, str(record["pool"])))
        record.update(name=record["pool"], running=record["under_way"], queued=counts.queued, delayed=counts.delayed)
    return records


async def _workers(client: Client, name: str) -> list[Record]:
    pool = await read_pool(client, name)
    workers, jobs = pool.workers, pool.jobs
    records: list[Record] = [
        {
            "worker": progress.worker,
            "job": progress.job,
            "done": f"{progress.done:.0%}",
            "note": progress.note,
            "about": workers.get(progress.worker),
        }
        for progress in jobs
    ]
    busy = {progress.worker for progress in jobs}
    held = {
        worker: counts.unclaimed + counts.running + counts.dead
        for worker, counts in (await inboxes(client, name)).items()
    }
    records += [
        {"worker": worker, "job": None, "done": None, "note": None, "about": workers.get(worker)}
        for worker in {*workers, *held} - busy
    ]
    for record in records:
        record["inbox"] = held.get(str(record["worker"]), 0)
    return sorted(records, key=lambda record: (str(record["worker"]), str(record["job"])))
