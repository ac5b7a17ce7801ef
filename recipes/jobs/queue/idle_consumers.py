"""The wait list of idle consumers, with stall detection.

Only the first consumer in the list watches the queue, which avoids a thundering herd. If its event loop is blocked, or
it was killed and its lease has not expired yet, no consumer claims the items. So the others monitor it: a first
consumer that ignores a free item is evicted, and rejoins if it recovers.

The check interval grows with the length of the list, which keeps the total check rate constant.
"""

from __future__ import annotations

import asyncio
import random

from recipes._base.lifecycle import start_detached
from recipes._base.loggers import get_logger
from recipes.client.session import Session
from recipes.client.txn import CreateRevision, Delete
from recipes.client.types import KeyValue
from recipes.errors import ClientError
from recipes.jobs.queue.keys import IDLE_CONSUMERS
from recipes.jobs.queue.scan import QueueLike
from recipes.locks.contender import Contender

logger = get_logger("recipes.queue.line")

STALL_SECONDS = 1.0
"""How long the first consumer may ignore a free item; also the shortest interval between checks."""

CHECK_SECONDS_MAX = 60.0
"""The longest interval between checks."""

EVICTED_MAX = 100
"""Maximum entries of a stalled consumer that one txn evicts."""


class IdleConsumers:
    """One consumer's handle on the wait list. Several of its tasks may wait concurrently."""

    def __init__(self, queue: QueueLike, owner: str) -> None:
        self._store = queue._store
        self._scanner = queue._scanner
        self._client = queue._store.client
        self._name = queue._store.base + IDLE_CONSUMERS.removesuffix("/")
        self._owner = owner
        self._checking = asyncio.Lock()  # one task checks on behalf of the whole consumer

    def place(self, session: Session) -> Contender:
        """Return a new entry that has not joined the list yet."""
        return Contender(self._client, self._name, session, self._owner)

    async def wait_until_first(self, place: Contender, session: Session) -> None:
        """Join the list and wait to reach its head."""
        if await place.enter():
            return
        checks = start_detached(self._check_first(session.lease_id), name="recipes-line-check")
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
                except ClientError as error:  # the wait itself raises permanent errors
                    logger.info(
                        "queue %r: the first idle consumer could not be checked: %s",
                        self._store.name,
                        error,
                        extra={"queue": self._store.name},
                    )

    async def _evict_if_stalled(self, first: KeyValue) -> bool:
        if not (await self._scanner.scan()).free:
            return False
        await asyncio.sleep(STALL_SECONDS)
        line = await self._client.range(f"{self._name}/", prefix=True, sort_by="create", limit=EVICTED_MAX)
        places = [Delete(place.raw_key) for place in line if place.lease_id == first.lease_id]
        if not await self._client.txn(when=[CreateRevision(first.raw_key) == first.create_revision], then=places):
            return False
        logger.warning(
            "queue %r: idle consumer %r is unresponsive and was evicted from the wait list",
            self._store.name,
            first.value.decode(errors="replace"),
            extra={"queue": self._store.name},
        )
        return True
