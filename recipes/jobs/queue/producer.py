"""Enqueues items exactly once, despite lost responses and delayed requests.

An item's key is only short-lived proof of the put: a consumer may finish the item within milliseconds. Therefore:

- every attempt is conditional on the queue's *fence* key being unchanged since a revision read beforehand;
- after a lost response the producer writes the fence, which voids that attempt if it is still in flight. Other
  producers whose attempts are voided too simply retry;
- the store's history then shows whether the item ever existed (:mod:`recipes.jobs.queue.key_history`). The producer
  retries only if it did not.

Concurrent puts share their first attempt (:mod:`recipes.jobs.queue.group_commit`), except large ones and
those with an id, a delay or a size limit.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from functools import partial

from recipes._base.loggers import get_logger
from recipes._core.handoff import Handoff, compose_handoff, reserve_revision
from recipes._core.metadata import encode_metadata
from recipes.client.idempotent_writes import commit_once, seconds_until
from recipes.client.lease_clock import now
from recipes.client.txn import CreateRevision, Get, ModRevision, Operation, Put, Txn
from recipes.errors import ClientError, CompactedError, DeadlineExceededError, OutcomeUnknownError
from recipes.jobs.queue.capacity import Capacity, Usage
from recipes.jobs.queue.group_commit import commit_in_group
from recipes.jobs.queue.key_history import key_existed
from recipes.jobs.queue.keys import RECEIPTS
from recipes.jobs.queue.store import Origin, QueueStore, Tries

logger = get_logger("recipes.queue.producer")

SHARED_BYTES_MAX = 8 * 1024
"""The largest put that joins a group. A full group of them stays far below the default request limit."""

DUE_TICK_SECONDS = 0.001 + 2 * time.get_clock_info("monotonic").resolution
"""After this long the due time, in milliseconds, has certainly advanced, also with the coarse clock of Windows."""


class Enqueue:
    """One call of ``put`` or ``prepare_put``.

    Args:
        store: The queue.
        capacity: The queue's size limit, if any.
        id: The caller's id for the items, or the generated id of an earlier call that is being retried.
        headers: The headers of each item.
        timeout: Deadline in seconds.
    """

    def __init__(
        self,
        store: QueueStore,
        capacity: Capacity | None,
        id: str | None,
        headers: Mapping[str, str] | None,
        timeout: float,
    ) -> None:
        self._store = store
        self._client = store.client
        self._capacity = capacity
        self._id = id
        self._earlier = None if id is None else Origin.of(id)
        self._is_named = id is not None and self._earlier is None
        self._metadata = encode_metadata(headers, in_id=not self._is_named)
        self._seconds = timeout
        self._deadline = now() + timeout
        self._name = ""  # the id of the call
        self._ids: list[str] = []
        self._puts: list[Operation] = []
        self._marker = ""  # the key that the put creates
        self._traces: list[str] = []  # other keys that prove the put, after the item has moved or finished

    @property
    def _timeout(self) -> float:
        return seconds_until(self._deadline)

    async def run(self, values: Sequence[bytes], priority: int, delay: float) -> list[str]:
        """Put the items unless they were put before; return their ids."""
        store, since, usage, failed = self._store, 0, None, None
        size = sum(map(len, values)) + len(values) * len(self._metadata)

        def compose(revision: int) -> list[Operation]:
            nonlocal since
            since = revision
            return self._compose(Origin(priority, revision), values)

        if self._earlier is not None:
            self._compose(self._earlier, values)
            if await self._earlier_call_succeeded(self._name, self._earlier.revision):
                return self._ids
            since, usage = await self._read()
        elif self._is_named or delay or self._capacity is not None or size > SHARED_BYTES_MAX:
            since, usage = await self._read()
            self._compose(Origin(priority, since, await store.due_ms(delay) if delay else 0), values)
        else:
            outcome = await commit_in_group(store, compose, len(values), self._seconds)
            if outcome is True:
                return self._ids
            failed = outcome or None
        name, ids, puts = self._name, self._ids, self._puts
        untraced = [] if self._id is None else [CreateRevision(key) == 0 for key in self._traces]
        while True:
            when, then, full = [ModRevision(store.fence_key) < since + 1, *untraced], puts, None
            if self._capacity is not None and usage is not None:
                if admission := self._capacity.admission(usage, len(values)):
                    when, then = when + admission[0], [*puts, admission[1]]
                else:
                    full = self._capacity.full(usage)
            verify = partial(self._verify, since)
            if not full and await commit_once(
                self._client,
                self._marker,
                then,
                when=when,
                timeout=self._timeout,
                id=name,
                verify=verify,
                failed=failed,
            ):
                return ids
            if self._id is not None and await self._find_trace():
                return ids
            if full:
                raise full
            if now() >= self._deadline:
                raise DeadlineExceededError(f"queue {store.name!r}: the put timed out; nothing was stored")
            since, usage = await self._read()
            failed = None

    async def prepare(self, value: bytes, priority: int, delay: float) -> Handoff:
        """Return the put as an operation. It cannot fail the caller's txn, so ``max_items`` is checked now."""
        store = self._store
        lease_id, since = await reserve_revision(self._client, store.base + RECEIPTS, self._timeout)
        origin = self._earlier or Origin(priority, since, await store.due_ms(delay) if delay else 0)
        puts, name = self._compose(origin, [value]), self._name
        unless = [] if self._id is None else [CreateRevision(key) for key in (self._marker, *self._traces)]
        receipt = f"{store.base}{RECEIPTS}{name}"
        if (capacity := self._capacity) is not None:
            usage = await capacity.read(self._timeout)
            if not capacity.admission(usage, 1) and not await self._find_trace(receipt):
                raise capacity.full(usage)
        if delay:
            await asyncio.sleep(DUE_TICK_SECONDS)  # delayed items sort by due time, so the next one needs a later one
        return compose_handoff(self._client, name, Put(receipt, "", lease=lease_id), puts, unless=unless)

    def _compose(self, origin: Origin, values: Sequence[bytes]) -> list[Operation]:
        """Return the writes. Set the id of the call, the ids of its items, and the keys that prove the put."""
        store = self._store
        name = origin.new_id() if self._id is None else self._id
        ids = [name] if len(values) == 1 else [f"{name}-{place:02d}" for place in range(len(values))]
        puts: list[Operation] = [
            Put(store.origin_key(origin, item_id), value) for item_id, value in zip(ids, values, strict=True)
        ]
        self._traces = [] if store.result_key is None else [store.result_key(name)]
        if self._is_named:  # a custom id determines the key of the attempt record, but not of the item
            self._marker = store.tries_key(ids[0])
        else:
            self._marker = store.origin_key(origin, ids[0])
            self._traces.append(store.tries_key(ids[0]))
        if self._metadata:
            record = Tries(metadata=self._metadata, place=store.place_hint(store.origin_key(origin, name))).encode()
            records = [Put(store.tries_key(item_id), record) for item_id in ids]
            # The limit on operations applies to each nested txn separately.
            puts = [*puts, *records] if len(ids) == 1 else [Txn(then=puts), Txn(then=records)]
        elif self._is_named:
            puts.append(Put(self._marker, Tries().encode()))
        self._name, self._ids, self._puts = name, ids, puts
        return puts

    async def _read(self) -> tuple[int, Usage | None]:
        """Return the revision and, for a bounded queue, its usage."""
        if self._capacity is not None:
            usage = await self._capacity.read(self._timeout)
            return usage.revision, usage
        return (await self._client.range(self._store.base, timeout=self._timeout)).revision, None

    async def _find_trace(self, *others: str) -> int | None:
        """Return the current revision if a key shows that the items were put."""
        reads = [Get(key, count_only=True) for key in (self._marker, *self._traces, *others)]
        found = await self._client.txn(then=reads, timeout=self._timeout)
        return found.revision if any(found.range(index).count for index in range(len(reads))) else None

    async def _verify(self, since: int) -> int | None:
        """Return a later revision if an attempt after ``since`` put the items. Otherwise no such attempt can succeed.

        Raises:
            CompactedError: the outcome can no longer be determined.
        """
        # With a custom id, the trace may be another producer's, and this attempt may still be in flight.
        if not self._is_named and (revision := await self._find_trace()):
            return revision
        fenced = await self._client.txn(then=[Put(self._store.fence_key, "")], timeout=self._timeout)
        try:
            found = await key_existed(self._client, self._marker, since=since, timeout=self._timeout)
        except CompactedError:
            if revision := await self._find_trace():
                return revision
            raise
        return fenced.revision if found else None

    async def _earlier_call_succeeded(self, name: str, since: int) -> bool:
        try:
            return await self._verify(since) is not None
        except CompactedError:
            logger.warning(
                "queue %r: the history of item %s was compacted; it may be delivered again even if it "
                "was already processed",
                self._store.name,
                name,
                extra={"queue": self._store.name},
            )
            return False
        except ClientError as error:
            message = f"{error.message}; whether item {name} was put is still unknown"
            raise OutcomeUnknownError(error.code, message, id=name) from error
