"""The line of idle consumers, and what keeps it moving.

Only the first consumer in line watches the queue, so that an item wakes one consumer instead of all. If that one's
event loop is blocked, or it was killed and its lease has not expired yet, nobody takes the items. So the others check
on it: a first consumer that does not react to a free item is removed from the line, and joins again if it recovers.

The interval of the checks grows with the length of the line, which keeps their total rate constant.
"""

from __future__ import annotations

import asyncio
import logging
import random

from recipes.client.session import Session
from recipes.client.txn import CreateRevision, Delete
from recipes.client.types import KeyValue
from recipes.errors import ClientError
from recipes.jobs.queue.keys import IDLE_CONSUMERS
from recipes.jobs.queue.scan import QueueLike
from recipes.locks.contender import Contender

logger = logging.getLogger("recipes.queue.line")

STALL_SECONDS = 1.0
"""How long the first consumer may ignore a free item; also the shortest interval between checks."""

CHECK_SECONDS_MAX = 60.0
"""The longest interval between checks."""

EVICTED_MAX = 100
"""Places of a stalled consumer that one txn removes."""


class Line:
    """The line as one consumer uses it; several of its tasks may wait in it."""

    def __init__(self, queue: QueueLike, owner: str) -> None:
        self._store = queue._store
        self._head = queue._head
        self._client = queue._store.client
        self._name = queue._store.base + IDLE_CONSUMERS.removesuffix("/")
        self._owner = owner
        self._checking = asyncio.Lock()  # one task checks for all of this consumer

    def place(self, session: Session) -> Contender:
        """Return a place that has not joined the line yet."""
        return Contender(self._client, self._name, session, self._owner)

    async def wait_until_first(self, place: Contender, session: Session) -> None:
        """Join the line, and wait for the turn."""
        if await place.enter():
            return
        checks = asyncio.create_task(self._check_first(session.lease_id), name="recipes-line-check")
        try:
            await place.wait_until_first()
        finally:
            checks.cancel()

    async def _check_first(self, own_lease: int) -> None:
        async with self._checking:
            interval, previous = STALL_SECONDS, 0
            while True:
                await asyncio.sleep(interval * random.uniform(1, 1.5))
                try:
                    line = await self._client.range(f"{self._name}/", prefix=True, sort_by="create", limit=1)
                    interval = min(STALL_SECONDS * max(1, line.count / 2), CHECK_SECONDS_MAX)
                    if (first := line.first) is None or first.lease_id == own_lease:
                        continue
                    if first.create_revision == previous and await self._evict_if_stalled(first):
                        interval = STALL_SECONDS  # the next one may be stalled too
                    previous = first.create_revision
                except ClientError as error:  # the wait itself raises the errors that are permanent
                    logger.info("queue %r: the first idle consumer could not be checked: %s", self._store.name, error)

    async def _evict_if_stalled(self, first: KeyValue) -> bool:
        if not (await self._head.look()).free:
            return False
        await asyncio.sleep(STALL_SECONDS)
        line = await self._client.range(f"{self._name}/", prefix=True, sort_by="create", limit=EVICTED_MAX)
        places = [Delete(place.raw_key) for place in line if place.lease_id == first.lease_id]
        if not await self._client.txn(when=[CreateRevision(first.raw_key) == first.create_revision], then=places):
            return False
        logger.warning(
            "queue %r: idle consumer %r does not respond, and loses its place in line",
            self._store.name,
            first.value.decode(errors="replace"),
        )
        return True
