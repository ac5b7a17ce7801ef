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
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial

from kvserver.proto import kv_pb2
from recipes._runtime.lifecycle import start_detached
from recipes._runtime.loggers import get_logger
from recipes.client.key_ranges import to_bytes
from recipes.client.session import Attempts, Session
from recipes.client.transport.watch import Subscription, WatchSink, WatchSpec
from recipes.client.txn import CreateRevision, Delete
from recipes.errors import ClientError, CompactedError, DeadlineExceededError, SessionLostError
from recipes.jobs.queue.keys import CLAIMS, DELAYED, IDLE_CONSUMERS, PAUSED, READY, segment_end
from recipes.jobs.queue.scan import QueueLike, QueueScan
from recipes.jobs.queue.store import QueueStore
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

RESCAN_SECONDS_MAX = 60.0
"""Maximum interval between scans while a delayed item is pending, because the clock may be adjusted."""

IDLE_RESCAN_SECONDS = 600.0
"""The interval otherwise. Old releases of etcd can omit a deletion from a watch that starts at a compaction."""

_READY, _DELAYED, _CLAIMS = (segment[:-1].encode() for segment in (READY, DELAYED, CLAIMS))


class Place(Contender):
    """An entry in the wait list."""

    def __init__(self, name: str, session: Session, owner: str) -> None:
        self.rule = Standby(queue_prefix(name), FRONT)
        super().__init__(session.client, name, session, owner, self.rule)

    def _follow(self, revision: int, *, is_waiting: bool = False) -> None:
        """Do not watch this entry. Its deletion matters only once its predecessor has left, and is detected then."""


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


class QueueWatcher(WatchSink):
    """Watches a queue for new items, released claims and the end of a pause.

    Events arrive in whole revisions. That distinguishes an acknowledgement, which deletes a claim together with its
    item, from a release, which deletes only the claim.
    """

    def __init__(self, store: QueueStore) -> None:
        self._client = store.client
        self._base = store.client.namespace + to_bytes(store.base)
        self._subscription: Subscription | None = None
        # This event is set when an item may have become free.
        self._changed = asyncio.Event()
        self._error: ClientError | None = None
        self._is_paused = False

    async def until_free(self, read: Callable[[], Awaitable[QueueScan]], session: Session, pause: float) -> QueueScan:
        """Return a scan with a free item. After a change, wait ``pause`` seconds for another consumer to claim it."""
        session.lost.add_callback(self._changed.set)
        try:
            while True:
                session.check()
                self._changed.clear()
                # Clear `_is_paused` before the scan, because `on_events` ignores new items while the flag is set. If
                # the queue was resumed, an item that arrives just after the scan would otherwise be missed.
                self._is_paused = False
                scan = await read()
                self._is_paused = scan.is_paused
                if scan.free:
                    return scan
                self.follow(scan.revision + 1)
                seconds = IDLE_RESCAN_SECONDS
                if scan.due_seconds is not None:
                    seconds = min(RESCAN_SECONDS_MAX, scan.due_seconds + 0.001)
                # A timeout is normal here: a delayed item is due, or it is time for the periodic scan.
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await self._changed.wait()
                if pause:
                    await asyncio.sleep(pause)
                if self._error is not None:
                    raise self._error
        finally:
            session.lost.remove_callback(self._changed.set)
            if self._subscription is not None:
                self._subscription.close()

    def follow(self, revision: int) -> None:
        """Start watching at ``revision``, unless the watch is already running."""
        if self._subscription is None or self._subscription.closed:
            spec = WatchSpec(self._base + CLAIMS.encode(), self._base + segment_end(READY).encode(), progress=True)
            self._subscription = self._client._core.watches.add(spec, self, start_revision=revision)

    def on_resumed(self) -> None:
        # Scan again, because a resumed watch may omit deletions that were compacted in the meantime (etcd #18089).
        self._changed.set()

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        unclaimed: set[bytes] = set()
        deleted: set[bytes] = set()
        for event in events:
            kind, _, rest = event.kv.key[len(self._base) :].partition(b"/")
            if kind == PAUSED.encode() and event.type == kv_pb2.Event.DELETE:
                self._changed.set()
            elif self._is_paused:
                continue
            elif event.type == kv_pb2.Event.DELETE:
                (unclaimed if kind == _CLAIMS else deleted).add(rest.rpartition(b"/")[2])
            elif kind in (_READY, _DELAYED):
                self._changed.set()
        if unclaimed - deleted:
            self._changed.set()

    def on_failed(self, error: ClientError) -> None:
        if not isinstance(error, CompactedError):
            self._error = error
        self._changed.set()
