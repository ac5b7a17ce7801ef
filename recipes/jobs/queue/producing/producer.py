"""Enqueues items exactly once, despite lost responses and delayed requests.

An item's key is only short-lived proof of the put: a consumer may finish the item within milliseconds. Therefore:

- every attempt is conditional on the queue's *fence* key being unchanged since an earlier revision;
- after a lost response the producer writes the fence, which voids that attempt if it is still in flight. Other
  producers whose attempts are voided too simply retry;
- the store's history then shows whether the item ever existed (:func:`key_existed`). The producer retries only if it
  did not.

The first attempt of a put without an id, a delay or a size limit is sent by
:mod:`recipes.jobs.queue.producing.group_commit`, and its position may be from before the call. So every later attempt
takes a new position. This includes a retry that the caller makes with the id of an ``OutcomeUnknownError``. Such a
retry writes an attempt record, so that a further retry can find the item.

In a blocking program, ``run`` may start on the calling thread (:mod:`recipes._runtime.event_loops.loop_bypass`). After
any failed request, it continues on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from recipes._core.handoff import Handoff, compose_handoff, reserve_revision
from recipes._core.metadata import encode_metadata
from recipes._runtime.denied_requests import IfPermitted
from recipes._runtime.enum_names import plain_text
from recipes._runtime.event_loops.loop_bypass import to_loop
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.idempotent_writes import commit_once, seconds_until
from recipes.client.internals import outage_note
from recipes.client.lease_clock import now
from recipes.client.session import Session
from recipes.client.txn import Compare, CreateRevision, Delete, Get, ModRevision, Operation, Put, Txn
from recipes.client.types import KeyValue
from recipes.errors import ClientError, CompactedError, DeadlineExceededError, OutcomeUnknownError
from recipes.jobs.queue.dead_ids import free_ids
from recipes.jobs.queue.keys import DEAD, RECEIPTS
from recipes.jobs.queue.legacy_record import is_copy, legacy_key
from recipes.jobs.queue.producing.capacity import Capacity, Usage
from recipes.jobs.queue.producing.group_commit import GroupCommit, PendingPut
from recipes.jobs.queue.search import Search
from recipes.jobs.queue.status import find_job
from recipes.jobs.queue.store import Origin, QueueStore, Tries

logger = get_logger(__name__)

DUE_TICK_SECONDS = 0.001 + 2 * time.get_clock_info("monotonic").resolution
"""After this long the due time, in milliseconds, has certainly advanced, also with the coarse clock of Windows."""

SENTINEL_TTL = 10
"""TTL of the sentinel key in seconds, in case this process dies during the check."""


class Enqueue:
    """One call of ``put`` or ``prepare_put``.

    Args:
        store: The queue.
        capacity: The queue's size limit, if any.
        id: The caller's id for the items, or the generated id of an earlier call that is being retried.
        headers: The headers of each item.
        timeout: Deadline in seconds, or None for the client's timeout.
    """

    def __init__(
        self,
        store: QueueStore,
        capacity: Capacity | None,
        id: str | None,
        headers: Mapping[str, str] | None,
        timeout: float | None,
    ) -> None:
        self._store = store
        self._client = store.client
        self._capacity = capacity
        self._id = id
        self._earlier = None if id is None else Origin.of(id)
        self._first = self._earlier
        self._is_named = id is not None and self._earlier is None
        self._metadata = encode_metadata(headers, in_id=not self._is_named)
        self._caller_timeout = timeout
        self._seconds = self._client._core.config.timeout_seconds if timeout is None else timeout
        self._deadline = now() + self._seconds
        # This is the id of the item, or the common id of a batch. `_compose` sets it.
        self._name = ""
        self._ids: list[str] = []
        self._puts: list[Operation] = []
        self._legacy_key: str | None = None
        # These operations delete the renamed dead letters that have the same id and payload as the new items.
        self._superseded: Sequence[Operation] = ()
        # This is a store revision from before the current attempt.
        self._since = 0
        # The markers are keys that prove that the put was applied: the key that the current attempt creates, and the
        # key that an earlier call would have created.
        self._markers: list[str] = []
        # The traces are the markers, plus the keys that still prove that the put was applied after the item has moved
        # or finished.
        self._traces: list[str] = []

    @property
    def _timeout(self) -> float:
        return seconds_until(self._deadline)

    async def admit(self, values: Sequence[bytes], size: int, *, waits: bool = True) -> None:
        """Raise ``QueueFullError`` if the store has no room for these items, unless they are duplicates."""

        async def is_duplicate() -> bool:
            if self._id is None or self._earlier is not None:
                return self._earlier is not None
            self._compose(Origin(0, 0), values)
            others = (self._store.base + RECEIPTS + self._name, *map(self._store.tries_key, self._ids[1:]))
            return await self._find_trace(*others) is not None

        self._seconds = await self._store.limit.admit(
            len(values), size, self._caller_timeout, is_duplicate, waits=waits
        )
        self._deadline = now() + self._seconds

    async def run(self, values: Sequence[bytes], priority: int, delay: float, group: GroupCommit) -> list[str]:
        """Put the items unless they were put before; return their ids."""
        store = self._store
        failed = None
        usage = None
        size = sum(map(len, values)) + len(values) * len(self._metadata)
        if not store.limit.admits(len(values), size):
            gauge = store.limit.gauge
            is_first = not gauge.credit
            await self.admit(values, size)
            # For a client's first put, `admit` has just asked the server how much space the store has. Reuse the
            # revision of that response, to save a separate read.
            if is_first:
                group.remember(gauge.space.revision)
        if self._earlier is not None or delay:
            await to_loop()
        if self._earlier is not None:
            self._compose(self._earlier, values)
            if await self._earlier_call_succeeded(self._earlier.revision):
                return self._ids
        elif not (self._is_named or delay or self._capacity):
            put = PendingPut(priority, lambda revision: self._compose(Origin(priority, revision), values))
            outcome = await group.commit(put, len(values), size, self._seconds)
            if outcome is True:
                return self._ids
            failed = outcome or None
        while True:
            if failed is None:
                revision, usage = await self._read()
                self._compose(await self._origin(priority, revision, delay), values)
            # To detect a duplicate batch, look for all its items, because the first item may have finished already. Use
            # a separate read for that, because a condition for each item would exceed the txn's limit on operations.
            is_batch = self._is_named and len(values) > 1
            if is_batch and await self._find_trace(*map(store.tries_key, self._ids[1:])):
                if await self._may_try_again(values):
                    continue
                return self._ids
            if self._legacy_key is not None:
                self._traces += await self._legacy_traces(self._legacy_key)
            when = [ModRevision(store.fence_key) < self._since + 1]
            if self._id is not None:
                when += [CreateRevision(key) == 0 for key in self._traces]
            then = [*self._puts, *self._superseded]
            full = None
            if self._capacity is not None and usage is not None:
                if admission := self._capacity.admission(usage, len(values)):
                    when += admission[0]
                    then = [*then, admission[1]]
                else:
                    full = self._capacity.full(usage)
            stored_at = None if full else await self._commit(when, then, failed)
            if stored_at and stored_at > self._since:
                return self._ids
            if stored_at or (self._id is not None and await self._find_trace()):
                original = await self._original(priority)
                is_unfinished = original is not None and not original.key.startswith(store.base + DEAD)
                if is_unfinished or not await self._may_try_again(values):
                    self._warn_if_id_was_reused(original, values[0])
                    return self._ids
            elif full:
                raise full
            if now() >= self._deadline:
                raise DeadlineExceededError(f"queue {store.name!r}: the put timed out; nothing was stored")
            failed = None

    async def _commit(self, when: list[Compare], then: list[Operation], failed: ClientError | None) -> int | None:
        return await commit_once(
            self._client,
            self._markers[0],
            then,
            when=when,
            timeout=self._timeout,
            id=self._name,
            verify=partial(self._verify, self._since),
            failed=failed,
        )

    async def _may_try_again(self, values: Sequence[bytes]) -> bool:
        """After the ids were found to be taken, try to free them. Return whether the put should be retried."""
        if await self._free_ids(values):
            return True
        # Check again whether the ids are taken. A dead letter that had one of the ids may have been deleted in the
        # meantime, and reporting a duplicate would then lose the new item.
        return self._is_named and not await self._find_trace(*map(self._store.tries_key, self._ids[1:]))

    async def _free_ids(self, values: Sequence[bytes]) -> bool:
        """Rename the dead letters that have the caller's ids. Return whether those ids may be free now."""
        if not self._is_named:
            return False
        payloads = {plain_text(item_id): value for item_id, value in zip(self._ids, values, strict=True)}
        with IfPermitted() as rename:
            retried = await free_ids(self._store, payloads, self._timeout)
        if rename.denial:
            logger.error(
                "queue %r: an item was dropped, because a dead letter has its id %r, and this user may not rename "
                "that; run `kvctl role grant-service` again",
                self._store.name,
                self._name,
                extra={"queue": self._store.name},
            )
            return False
        self._superseded = retried or self._superseded
        return retried is not None

    async def compare_with_original(self, value: bytes, priority: int) -> None:
        """After a caller's txn dropped this put as a duplicate, warn if the existing item has a different payload."""
        self._compose(Origin(priority, 0), [value])
        self._warn_if_id_was_reused(await self._original(priority), value)

    async def _original(self, priority: int) -> KeyValue | None:
        """Return the existing item with this put's id, or None if finding it would need a scan of the queue."""
        search = Search(self._store, self._ids[0], timeout=self._timeout)
        try:
            return await search.begin(keys_only=False) or await search.near_record(priority)
        except ClientError as error:
            # The put does not depend on this search, so its failure is only logged.
            logger.debug("queue %r: the item with id %r could not be compared: %s", self._store.name, self._name, error)
            return None

    def _warn_if_id_was_reused(self, original: KeyValue | None, value: bytes) -> None:
        """Warn if the item that made this put a duplicate has another payload."""
        name = self._store.name
        if original is not None and original.value != value:
            logger.warning(
                "queue %r: an item was dropped, because its id %r belongs to a stored item with a different payload; "
                "give each item an id of its own, such as a UUID",
                name,
                self._name,
                extra={"queue": name},
            )

    async def prepare(self, value: bytes, priority: int, delay: float) -> Handoff:
        """Return the put as an operation. It cannot fail the caller's txn, so ``max_items`` is checked now."""
        store = self._store
        if not store.limit.admits(1, len(value)):
            await self.admit([value], len(value))
        lease_id, revision = await reserve_revision(self._client, store.base + RECEIPTS, self._timeout)
        puts = self._compose(await self._origin(priority, revision, delay), [value])
        await self._free_ids([value])
        puts = [*puts, *self._superseded]
        if self._legacy_key is not None:
            self._traces += await self._legacy_traces(self._legacy_key)
        unless = [] if self._id is None else [CreateRevision(key) for key in self._traces]
        receipt = f"{store.base}{RECEIPTS}{self._name}"
        if (capacity := self._capacity) is not None:
            usage = await capacity.read(self._timeout)
            if not capacity.admission(usage, 1) and not await self._find_trace(receipt):
                raise capacity.full(usage)
        if delay:
            # Delayed items are sorted by due time. Wait one tick, so that the next item gets a later time and the order
            # is kept.
            await asyncio.sleep(DUE_TICK_SECONDS)
        store.limit.wrote(revision)
        return compose_handoff(self._client, self._name, Put(receipt, "", lease=lease_id), puts, unless=unless)

    async def _origin(self, priority: int, revision: int, delay: float) -> Origin:
        """Return the place for an attempt. A retry keeps the priority and the due time."""
        if self._first is None:
            self._first = Origin(priority, revision, await self._store.due_ms(delay) if delay else 0)
        return replace(self._first, revision=revision)

    def _compose(self, origin: Origin, values: Sequence[bytes]) -> list[Operation]:
        """Return the writes of an attempt, and store the attempt's id and marker keys on this object. No I/O."""
        store = self._store
        name = origin.new_id() if self._id is None else self._id
        ids = [name] if len(values) == 1 else [f"{plain_text(name)}-{place:02d}" for place in range(len(values))]
        first_id = ids[0]
        if type(name) is not str:
            self._legacy_key = legacy_key(store, first_id)
            first_id = plain_text(first_id)
        folder = store.origin_key(origin, "")
        puts: list[Operation] = [Put(folder + item_id, value) for item_id, value in zip(ids, values, strict=True)]
        record_key = store.tries_key(first_id)
        if self._metadata or self._id is not None:
            # If the item has a custom id and no headers, leave its attempt record blank, so that a claim can overwrite
            # it without reading it.
            is_blank = self._is_named and not self._metadata
            record = Tries(metadata=self._metadata, place="" if is_blank else store.place_hint(folder + name)).encode()
            records: list[Operation] = [Put(store.tries_key(item_id), record) for item_id in (first_id, *ids[1:])]
            if self._legacy_key is not None:
                records.append(Delete(self._legacy_key))
            # A batch uses nested txns, because the server's limit on operations applies to each nested txn separately.
            puts = [*puts, *records] if len(ids) == 1 else [Txn(then=puts), Txn(then=records)]
        # The marker is the key that shows that the put was applied. If the caller passes the id, the marker is the
        # attempt record, because the item's key cannot be derived from the id alone.
        self._markers = [folder + ids[0] if self._id is None else record_key]
        if self._earlier is not None:
            self._markers.append(store.origin_key(self._earlier, ids[0]))
        self._traces = [*self._markers, record_key] if self._id is None else [*self._markers]
        if store.result_key is not None:
            self._traces.append(store.result_key(name))
        self._since = origin.revision
        self._name = name
        self._ids = ids
        self._puts = puts
        return puts

    async def _legacy_traces(self, key: str) -> list[str]:
        """Return the key of a job that an older release stored with this id, given the key of its legacy record."""
        record = await self._client.get(key, timeout=self._timeout)
        if record is None or is_copy(record):
            return []
        # If the job is claimed or moved after this read, it gets an ordinary attempt record. `_traces` already includes
        # that record, so the job is not missed.
        job = await find_job(self._store, self._name, timeout=self._timeout)
        return [] if job is None else [job.item.key]

    async def _read(self) -> tuple[int, Usage | None]:
        """Return the revision and, for a bounded queue, its usage."""
        if self._capacity is not None:
            usage = await self._capacity.read(self._timeout)
            return usage.revision, usage
        return (await self._client.range(self._store.base, timeout=self._timeout)).revision, None

    async def _find_trace(self, *others: str) -> int | None:
        """Return the current revision if a key shows that the items were put."""
        reads = [Get(key, count_only=True) for key in (*self._traces, *others)]
        found = await self._client.txn(then=reads, timeout=self._timeout)
        return found.revision if any(found.range(index).count for index in range(len(reads))) else None

    async def _verify(self, since: int) -> int | None:
        """Return a later revision if an attempt after ``since`` put the items. Otherwise no such attempt can succeed.

        Raises:
            CompactedError: the outcome can no longer be determined.
        """
        # If one of the keys in `_traces` exists, the put was applied, and the fence need not be written. Skip this
        # shortcut for a custom id: another producer may have written the same id while this attempt is still in flight.
        if not self._is_named and (revision := await self._find_trace()):
            return revision
        fenced = await self._client.txn(then=[Put(self._store.fence_key, "")], timeout=self._timeout)
        try:
            for key in self._markers:
                if await key_existed(self._client, key, since=since, timeout=self._timeout):
                    return fenced.revision
        except CompactedError:
            if revision := await self._find_trace():
                return revision
            raise
        return None

    async def _earlier_call_succeeded(self, since: int) -> bool:
        name = self._name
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


async def key_existed(client: Client, key: str, *, since: int, timeout: float) -> bool:
    """Return whether a key existed at any time after revision ``since``.

    A write with an unknown outcome may have been applied, and its key may already have been consumed and deleted. A
    watch from an earlier revision replays that write as an event. Only a later event proves that there is no such
    event, so a sentinel key is written just after the key in question. The sentinel is leased, so it is always cleaned
    up.

    Args:
        client: The client.
        key: The key.
        since: A revision from before the key was first written.
        timeout: Deadline in seconds.

    Raises:
        CompactedError: the history after ``since`` was compacted.
        DeadlineExceededError: the check timed out.
        ClientError: a request was rejected or the cluster is unreachable.
    """
    try:
        async with asyncio.timeout(timeout):
            if await client.get(key, timeout=timeout) is not None:
                return True
            async with Session(client, ttl=SENTINEL_TTL) as session:
                last = (await client.put(f"{key}/", "", lease=session, timeout=timeout)).revision
                async with client.watch(key, range_end=f"{key}0", start_revision=since + 1, deletes=False) as events:
                    async for event in events:
                        if event.key == key or event.revision >= last:
                            return event.key == key
                raise AssertionError("a watch ends with an error or when it is closed")
    except TimeoutError as error:
        raise DeadlineExceededError(
            f"timed out after {timeout:g} s checking whether {key!r} existed{outage_note(client)}"
        ) from error
