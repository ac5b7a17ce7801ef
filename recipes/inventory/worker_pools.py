"""Pools of workers, and how far their jobs are."""

from __future__ import annotations

from dataclasses import dataclass

from recipes.client.client import Client
from recipes.inventory.queues import pool_names
from recipes.jobs.queue.queue import QueueStats
from recipes.jobs.work.keys import results_prefix
from recipes.jobs.work.work import Progress, Work


@dataclass(frozen=True, slots=True)
class Pool:
    """A pool of workers.

    Attributes:
        name: Its name.
        workers: The workers that are there, by name, each with what it says about itself.
        jobs: The jobs under way.
        queue: How many jobs wait or were given up.
        results: How many results there are.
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
    """Return one pool."""
    work = Work(client, name)
    async with work.view() as view:
        workers, jobs = view.workers, view.jobs
    stats = await work.queue.stats()
    results = await client.range(results_prefix(name), prefix=True, count_only=True)
    return Pool(name, workers, tuple(jobs), stats, results.count)
