"""The wait list of idle consumers, with stall detection.

Only the first consumer in the list claims the next item, which avoids a thundering herd. If its event loop is blocked,
or it was killed and its lease has not expired yet, no consumer would. So the next few watch the queue too: a first
consumer that ignores a free item is evicted, and rejoins if it recovers. Nothing is sent while the queue is empty,
except for a rare check by the consumers further back, in case all of the first few are stalled.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from functools import partial

from recipes._runtime.lifecycle import start_detached
from recipes._runtime.loggers import get_logger
from recipes.client.session import Attempts, Session
from recipes.client.txn import CreateRevision, Delete
from recipes.errors import ClientError, DeadlineExceededError, SessionLostError
from recipes.jobs.queue.consuming.watcher import QueueWatcher
from recipes.jobs.queue.keys import IDLE_CONSUMERS
from recipes.jobs.queue.scan import QueueLike, QueueScan
from recipes.locks.contender import Contender
from recipes.locks.keys import queue_prefix
from recipes.locks.wait_rules import Standby

logger = get_logger(__name__)

STALL_SECONDS = 1.0
"""How long the first consumer may ignore a free item."""

FRONT = 4
"""How many consumers watch the queue, including the first."""

CHECK_SECONDS = 120.0
"""The shortest interval between checks by a consumer further back. A long list makes one check per second in total."""

EVICTED_MAX = 100
"""Maximum entries of a stalled consumer that one txn evicts."""


class Place(Contender):
    """An entry in the wait list."""

    def __init__(self, name: str, session: Session, owner: str) -> None:
        self.rule = Standby(queue_prefix(name), FRONT)
        super().__init__(session.client, name, session, owner, self.rule)

    def _follow(self, revision: int, *, is_waiting: bool = False) -> None:
        """Save the watch of this entry: its deletion matters only once its predecessor has left, and is read then."""


class IdleConsumers:
    """One consumer's handle on the wait list. Several of its tasks may wait concurrently."""

    def __init__(self, queue: QueueLike, owner: str) -> None:
        self._store = queue._store
        self._scanner = queue._scanner
        self._client = queue._store.client
        self._name = queue._store.base + IDLE_CONSUMERS.removesuffix("/")
        self._owner = owner
        # The lock ensures that only one of the consumer's tasks checks for stalled consumers at a time.
        self._checking = asyncio.Lock()

    @asynccontextmanager
    async def turn(self, session: Session) -> AsyncIterator[None]:
        """Join the list and wait to reach its head. Leave it at the end of the block."""
        place = Place(self._name, session, self._owner)

        async def start_checks() -> None:
            checks = start_detached(self._check_first(place.rule, session), name="recipes-line-check")
            while_waiting.callback(checks.cancel)

        try:
            with ExitStack() as while_waiting:
                await place.acquire(before_waiting=start_checks)
            yield
        finally:
            await place.abandon(end_session=False)

    async def until_free(
        self, session: Session, to_read: int, pause: float = 0, hidden: Mapping[str, int] | None = None
    ) -> QueueScan:
        """Watch the queue until an item is free whose id is not ``hidden``."""
        scan = partial(self._scanner.scan, to_read, hidden=hidden)
        # Retry a scan that times out, so that the consumer keeps its place in the wait list. Leaving and joining again
        # would wake the consumers behind it.
        name = self._store.name
        attempts = Attempts(session, f"queue {name!r}", level=logging.WARNING, on=_is_timeout, extra={"queue": name})
        return await QueueWatcher(self._store).until_free(partial(attempts.call, scan), session, pause)

    async def _check_first(self, rule: Standby, session: Session) -> None:
        async with self._checking:
            while True:
                try:
                    if await self._suspects_stall(rule, session):
                        # Repeat the check after each eviction, because the next consumer in the list may be stalled
                        # too.
                        while await self._evict_if_stalled(session):
                            pass
                except (ClientError, SessionLostError) as error:
                    # Only log the error. If it is permanent, the consumer's own wait for its turn raises it.
                    name = self._store.name
                    logger.info("queue %r: the wait list was not checked: %s", name, error, extra={"queue": name})

    async def _suspects_stall(self, rule: Standby, session: Session) -> bool:
        """Wait for a reason to check the first consumer, and return whether an item is free."""
        try:
            async with asyncio.timeout(max(CHECK_SECONDS, rule.length * STALL_SECONDS) * random.uniform(1, 1.5)):
                await rule.near_front.wait()
        except TimeoutError:
            return bool((await self._scanner.scan(1)).free)
        # Sleep first. In a busy queue, this consumer gets its turn during the sleep, so the check sends no request.
        await asyncio.sleep(STALL_SECONDS)
        await self.until_free(session, 1, STALL_SECONDS / 2)
        return True

    async def _evict_if_stalled(self, session: Session) -> bool:
        first = (await self._client.range(f"{self._name}/", prefix=True, sort_by="create", limit=1)).first
        if first is None or first.lease_id == session.lease_id:
            return False
        await asyncio.sleep(STALL_SECONDS)
        if not (await self._scanner.scan(1)).free:
            return False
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


def _is_timeout(error: BaseException) -> bool:
    return isinstance(error, DeadlineExceededError)
