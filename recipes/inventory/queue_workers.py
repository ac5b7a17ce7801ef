"""Finds the queues that have ready items but no worker, in the store or in a catalog.

A consumer shows by its claims or by its entry in the wait list. Two kinds of busy workers have neither: a service whose
slots are all taken by other handlers, which shows by its worker record, and a consumer that is between two items, which
shows by its previous or its next claim.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from recipes.client.client import Client
from recipes.inventory.access import if_permitted
from recipes.inventory.catalog import Catalog, Resource
from recipes.inventory.key_classifier import RecipeKind
from recipes.inventory.workers import WorkerInfo, list_workers, workers_in
from recipes.jobs.queue.keys import CLAIMS, HOOK_QUEUE, queue_base
from recipes.jobs.queue.status import QueueCounts
from recipes.pubsub.keys import TopicKeys

NEXT_CLAIM_SECONDS = 0.5
"""How long a listing waits for the next claim before it reports that a queue has no worker."""

BETWEEN_ITEMS_SECONDS = 5.0
"""How long after its last key a catalog counts a consumer as gone."""


async def read_without_worker(client: Client, queues: Mapping[str, QueueCounts]) -> set[str]:
    """Return the queues among these that have ready items and no worker."""
    unattended = {
        name for name, counts in queues.items() if counts.queued and not (counts.running or counts.idle_consumers)
    }
    if not unattended:
        return set()
    names = list(unattended - _queues_of(await if_permitted(list_workers(client), [])))
    claimed = await asyncio.gather(*(_is_being_claimed(client, name) for name in names))
    return {name for name, is_claimed in zip(names, claimed, strict=True) if not is_claimed}


def without_worker(catalog: Catalog, now: float) -> set[Resource]:
    """Return the queues that have ready items and no worker, except the inboxes of a pool's workers."""
    unattended = [queue for queue in catalog.all(RecipeKind.QUEUE) if _is_unattended(queue, now)]
    served = {name: _queues_of(workers_in(catalog, name)) for name in {queue.namespace for queue in unattended}}
    return {queue for queue in unattended if queue.name not in served[queue.namespace]}


def _is_unattended(queue: Resource, now: float) -> bool:
    has_consumer = queue.parts["claims"] or queue.parts["waiting"]  # these keys are more recent than the counts
    had_consumer = now - queue.consumer_seen_at < BETWEEN_ITEMS_SECONDS
    return queue.backlog.items.queued > 0 and not (has_consumer or had_consumer or queue.is_inbox)


def _queues_of(workers: Iterable[WorkerInfo]) -> set[str]:
    """Return the queues of the tasks and dead-letter hooks of those workers that are not draining."""
    # A fleet shares a few lists of handlers, and hashing one is slow.
    lists = {id(worker.handlers): worker.handlers for worker in workers if worker.state == "running"}
    queues = set()
    for handlers in lists.values():
        for handler in handlers:
            if handler.kind == "task":
                queues |= {handler.name, HOOK_QUEUE + handler.name}
            elif handler.group is not None:
                queues.add(HOOK_QUEUE + TopicKeys(handler.name).partitioner(handler.group))
    return queues


async def _is_being_claimed(client: Client, queue: str) -> bool:
    claims = queue_base(queue) + CLAIMS
    found = await client.range(claims, prefix=True, count_only=True)
    if found.count:
        return True
    try:
        async with (
            asyncio.timeout(NEXT_CLAIM_SECONDS),
            client.watch(claims, prefix=True, start_revision=found.revision + 1) as events,
        ):
            await anext(events)
    except TimeoutError:
        return False
    return True
