"""Collects the observations from which :mod:`recipes.ctl.inventory.backlogs.queue_state` decides the states of queues.

The observations come from the store or from a catalog. No key shows that a consumer is between two jobs, or that a job
has succeeded; only watch events do. A catalog has already seen those events. When reading from the store, this module
watches briefly for them, but only for a queue that would otherwise be reported as a problem.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Sequence

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.ctl.inventory.backlogs.backlog import queue_backlog, written_by
from recipes.ctl.inventory.backlogs.queue_state import Observation, QueueState, queue_states
from recipes.ctl.inventory.backlogs.queues import has_succeeded, is_being_claimed
from recipes.ctl.inventory.catalog import Catalog, Resource
from recipes.ctl.inventory.reading.batching import BatchingClient, read_together
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.roster import Roster
from recipes.ctl.inventory.workers import read_roster, roster_in

BETWEEN_ITEMS_SECONDS = 5.0
"""A catalog counts a consumer as gone this long after the consumer's last key has disappeared."""


async def read_states(client: Client, names: Sequence[str]) -> dict[str, QueueState]:
    """Return the states of these queues, except those of which the user may read only a part."""
    found = await read_together(client, names, lambda view, name: if_permitted(queue_backlog(view, name), None))
    backlogs = {name: backlog for name, backlog in zip(names, found, strict=True) if backlog is not None}
    written = await written_by(client, sorted({one for backlog in backlogs.values() for one in backlog.revisions}))
    for backlog in backlogs.values():
        backlog.written = written
    has_queued = any(backlog.items.queued for backlog in backlogs.values())
    roster = await if_permitted(read_roster(client), Roster()) if has_queued else Roster()
    now = time.time()
    states = queue_states({name: Observation(backlog, now) for name, backlog in backlogs.items()}, roster)
    batching = BatchingClient(client)

    async def observe(name: str) -> Observation:
        state = states[name]
        has_consumer = state.no_worker is not None and await is_being_claimed(batching, name)
        has_recovered = state.is_failing and await has_succeeded(client, name, state.retries.since)
        return Observation(backlogs[name], now, has_consumer, has_recovered)

    return queue_states(dict(zip(states, await asyncio.gather(*map(observe, states)), strict=True)), roster)


def states_in(catalog: Catalog, now: float) -> dict[Resource, QueueState]:
    """Return the states of all queues, without a request."""
    namespaces: defaultdict[str, list[Resource]] = defaultdict(list)
    for queue in catalog.all(RecipeKind.QUEUE):
        namespaces[queue.namespace].append(queue)
    states: dict[Resource, QueueState] = {}
    for namespace, queues in namespaces.items():
        observed = {queue.name: _observation(queue, now) for queue in queues}
        found = queue_states(observed, roster_in(catalog, namespace))
        states |= {queue: found[queue.name] for queue in queues}
    return states


def _observation(queue: Resource, now: float) -> Observation:
    # Look at the consumers' keys in the catalog, which are more up to date than the backlog's counts.
    has_keys = bool(queue.parts["claims"] or queue.parts["waiting"])
    had_consumer = now - queue.consumer_seen_at < BETWEEN_ITEMS_SECONDS
    return Observation(
        queue.backlog,
        # If the backlog is stale, measure waiting times up to the moment at which the backlog was read. The oldest job
        # may have started since then.
        at=queue.backlog.read_at if queue.is_stale else now,
        # A worker's inbox always counts as having a consumer, because its jobs are meant to wait for that one worker.
        has_consumer=has_keys or had_consumer or queue.is_inbox,
        has_recovered=queue.succeeded_revision > queue.backlog.retries.since,
    )
