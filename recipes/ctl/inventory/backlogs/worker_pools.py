"""Worker pools and the progress of their jobs."""

from __future__ import annotations

from dataclasses import dataclass

from recipes.client.client import Client
from recipes.ctl.inventory.backlogs.queues import pool_names
from recipes.jobs.queue.queue import QueueStats
from recipes.jobs.work.keys import results_prefix
from recipes.jobs.work.work import Progress, Work


@dataclass(frozen=True, slots=True)
class Pool:
    """The state of a worker pool.

    Attributes:
        name: The pool's name.
        workers: The description of each live worker, by name.
        jobs: The jobs in progress.
        queue: The statistics of the pool's queue.
        results: The number of stored results.
    """

    name: str
    workers: dict[str, str]
    jobs: tuple[Progress, ...]
    queue: QueueStats
    results: int


async def pools(client: Client) -> list[Pool]:
    """Return all pools."""
    return [await read_pool(client, name) for name in await pool_names(client)]


async def read_pool(client: Client, name: str) -> Pool:
    """Return the state of a pool."""
    work = Work(client, name)
    async with work.view() as view:
        workers, jobs = view.workers, view.jobs
    stats = await work.queue.stats()
    results = await client.range(results_prefix(name), prefix=True, count_only=True)
    return Pool(name, workers, tuple(jobs), stats, results.count)
