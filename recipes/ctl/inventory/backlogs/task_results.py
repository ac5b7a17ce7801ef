"""How much of the store the results of Django tasks take. They outlive their jobs, so no job count shows them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.ctl.inventory.reading.batching import read_together
from recipes.jobs.queue.keys import task_results_prefix

SAMPLE_KEYS = 32
"""Job ids are random, so the first keys are a uniform sample."""


class TaskResults(NamedTuple):
    """The number of a queue's results, and an estimate of their size."""

    number: int = 0
    size_bytes: int = 0


async def read_task_results(client: Client, queues: Sequence[str]) -> dict[str, TaskResults]:
    """Return the results of each queue, as far as the user may read them."""

    async def read(client: Client, queue: str) -> TaskResults:
        sample = await if_permitted(client.range(task_results_prefix(queue), prefix=True, limit=SAMPLE_KEYS), None)
        if not sample:
            return TaskResults()
        sample_bytes = sum(len(item.raw_key) + len(item.value) for item in sample)
        return TaskResults(sample.count, sample_bytes * sample.count // len(sample))

    return dict(zip(queues, await read_together(client, queues, read), strict=True))
