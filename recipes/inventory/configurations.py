"""Finds the configurations in a store.

A configuration can have any key, so it is recognized by its auxiliary keys, such as its history or schema
(:mod:`recipes.config`). The search is breadth-first and time-limited.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass

from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.client.lease_clock import now
from recipes.config.keys import HISTORY, REFUSED, SCHEMA, STAGED
from recipes.discovery.keys import SERVICES
from recipes.inventory.tree import read_level
from recipes.jobs.cron.keys import RUNS
from recipes.jobs.once.keys import ONCE
from recipes.jobs.queue.keys import QUEUES
from recipes.jobs.work.keys import POOLS
from recipes.primitives.keys import GROUPS, PARTITIONS, RATE_LIMITS
from recipes.pubsub.keys import TOPICS

SEARCH_SECONDS = 0.15
"""The time limit of the search."""

LEVELS_CONCURRENT_MAX = 16
"""Folders read concurrently, to hide network latency."""

MARKS = tuple(map(str.encode, (HISTORY, SCHEMA, STAGED, REFUSED)))

OTHERS = tuple(
    map(str.encode, (SERVICES, QUEUES, PARTITIONS, GROUPS, RATE_LIMITS[:-1], ONCE, TOPICS[:-1], RUNS[:-1], POOLS[:-1]))
)
"""The roots of other recipes, which the search skips."""


@dataclass(frozen=True, slots=True)
class Configuration:
    """The location of a configuration.

    Attributes:
        key: The configuration's key.
        is_tree: Whether it has one key per field instead of a single document.
    """

    key: str
    is_tree: bool


async def configurations(client: Client, *, counted: bool = False) -> tuple[list[Configuration], bool]:
    """Return the configurations that were found, and whether the whole store was searched.

    Args:
        client: The client.
        counted: Whether the servers count keys cheaply; see :func:`recipes.inventory.tree.read_level`.
    """
    began = now()
    found: dict[bytes, bool] = {}
    waiting = deque([(b"", b"")])
    while waiting:
        if now() - began > SEARCH_SECONDS:
            break
        some = [waiting.popleft() for _ in range(min(LEVELS_CONCURRENT_MAX, len(waiting)))]
        for level in await asyncio.gather(
            *(read_level(client, below, start=start, counted=counted) for below, start in some)
        ):
            names = {entry.name for entry in level.entries}
            for entry in level.entries:
                mark = next((mark for mark in MARKS if entry.name.endswith(mark)), None)
                if mark is not None:
                    name = entry.name.removesuffix(mark)
                    found[level.below + name] = name not in names and name + b"/" in names
                elif entry.is_folder and not (not level.below and entry.key.startswith(OTHERS)):
                    waiting.append((entry.key, b""))
            if level.more:
                waiting.append((level.below, level.more))
    return [Configuration(to_text(key), is_tree) for key, is_tree in sorted(found.items())], not waiting
