"""Enforcing a topic's retention: trimming by count and size, and expiry by time.

Every deletion raises the topic's *floor* in the same txn, which is how subscribers notice a gap. Conditioning on the
floor also serializes concurrent trims.

Keys are not in offset order, so finding the oldest messages makes the server scan the whole topic. A publisher checks
the count often, which is cheap, and scans only when a tenth of the limit can be deleted.

Messages that expire are attached to a :mod:`~recipes.client.shared_lease`, their *bucket*. A bucket has two
keys below ``topics.buckets/<topic>/``:

- ``<lease hex>`` is written with each message, so its mod revision is the offset of the bucket's last message. The key
  outlives the lease, and tells subscribers which messages they missed;
- ``<lease hex>/live`` expires with the messages.

A publish that a full store rejects also triggers a check, so limits apply even if nothing is ever published again.

A publisher that starts using a bucket folds the expired ones into the floor.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import groupby

from kvserver.errors import Code
from recipes._base.lifecycle import start_detached
from recipes._base.loggers import get_logger
from recipes._core.redelivery import fits
from recipes.client.client import Client
from recipes.client.event_loops.loop_bypass import to_loop
from recipes.client.event_loops.loop_shutdown import start_later
from recipes.client.internals import is_client_closed
from recipes.client.lease_clock import now
from recipes.client.shared_lease import SharedLease
from recipes.client.txn import Delete, Get, ModRevision, Put, Version
from recipes.client.types import KeyValue
from recipes.errors import (
    NO_SPACE_TEXT,
    ClientError,
    CompactedError,
    OutcomeUnknownError,
    UnavailableError,
    is_transient,
)
from recipes.pubsub.consumer_group.lost_messages import (
    count_lost,
    count_trimmed,
    fold_expired,
    group_progress,
    unhandled_among,
)
from recipes.pubsub.handled_messages import HandledLimit, only_handled, unrestricted_floor
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_policy import SEGMENTS, RetentionPolicy
from recipes.pubsub.subscriber import Subscriber

logger = get_logger("recipes.topic.retention")

TRIM_KEYS = 100
"""Maximum messages deleted per txn, within the limit of 128 operations."""

SCAN_KEYS = 20_000
"""Messages that one scan lists for trimming."""

TRIM_EVERY_MAX = 1000
"""Maximum messages that a publisher sends between two retention checks."""

RECORD_SECONDS = 60.0
"""Minimum time between two checks that the recorded policy is this publisher's."""

RELIEF_SECONDS = 1.0
"""Minimum time between two checks that rejected publishes trigger, while the checks find nothing to delete."""

PREPARED_SECONDS = 10.0
"""Maximum time between two checks of a publisher that prepares messages, and so never learns of a rejection."""

RECHECK_SECONDS_MIN = 1.0
RECHECK_SECONDS_MAX = 30.0
"""The backoff between background checks of a backlog that will exceed the limit for handled messages."""


class Retention:
    """Enforces a topic's retention for one publisher.

    Attributes:
        handled_limit: An additional limit for the messages that every consumer group has handled.
    """

    def __init__(self, client: Client, keys: TopicKeys, policy: RetentionPolicy) -> None:
        self.handled_limit: HandledLimit | None = None
        self._client = client
        self._keys = keys
        self._policy = policy
        self._lease = None if policy.keep_seconds is None else SharedLease(client, policy.keep_seconds, keys.messages)
        self._check_messages = min(TRIM_EVERY_MAX, max(1, (policy.keep_messages or 10 * TRIM_EVERY_MAX) // 10))
        self._check_bytes = max(1, (policy.keep_bytes or 0) // SEGMENTS)
        # A random start, so that a thousand processes that publish one message each check once, not never.
        self._messages = random.randrange(self._check_messages)
        self._bytes = random.randrange(self._check_bytes)
        self._record_at = 0.0
        self._relieve_at = 0.0
        self._prepared_check_at = 0.0
        self._recheck: asyncio.TimerHandle | None = None
        self._backlog_check: asyncio.Task[None] | None = None
        self._pending_floor = 0
        """A floor that could not be written because the store was full."""

    # expiry

    async def bucket(self, timeout: float | timedelta | None, *, verify: bool = False) -> int:
        """Return the lease for new messages, or 0 if they do not expire. With ``verify``, check that it exists.

        Raises:
            UnavailableError: the lease could not be granted.
        """
        if self._lease is None:
            return 0
        get = self._lease.verified if verify else self._lease.get
        try:
            return await get(prepare=partial(self._open_bucket, timeout=timeout), timeout=timeout)
        except OutcomeUnknownError as error:  # anything it left behind expires
            raise UnavailableError(f"no lease for messages of topic {self._keys.name!r}: {error}") from error

    async def _open_bucket(self, lease_id: int, timeout: float | timedelta | None) -> None:
        live = f"{self._keys.bucket(lease_id)}/live"
        if await self._client.get(live, timeout=timeout) is None:
            await fold_expired(self._client, self._keys, timeout=timeout)
            await self._record(timeout=timeout)
            await self._client.txn(when=[Version(live) == 0], then=[Put(live, "", lease=lease_id)], timeout=timeout)

    def drop_bucket(self, lease_id: int) -> None:
        """Use a new bucket for the next message: this lease is gone."""
        if self._lease is not None:
            self._lease.drop(lease_id)

    # after publishing

    async def published(self, messages: int, size: int) -> None:
        """Count published messages and periodically enforce the limits. Failures are logged."""
        self._messages += messages
        if self._policy.keep_bytes is not None:
            self._bytes += size
        if self.handled_limit is not None:
            self.handled_limit.count(messages, size)
        if self._is_check_due():
            await to_loop()
            if self._is_check_due():  # another thread may have been quicker
                await self._check(is_full=False)

    def _is_check_due(self) -> bool:
        if self._pending_floor or self._messages >= self._check_messages or self._bytes >= self._check_bytes:
            return True
        return self.handled_limit is not None and self.handled_limit.is_due

    async def prepared(self, messages: int, size: int) -> None:
        """Count messages whose commit is not observed, like :meth:`published`."""
        if now() >= self._prepared_check_at:
            self._prepared_check_at = now() + PREPARED_SECONDS
            self._messages = self._check_messages
        await self.published(messages, size)

    async def rejected(self) -> bool:
        """Enforce the limits after a full store has rejected a publish. Return whether that deleted any message."""
        if now() < self._relieve_at:
            return False
        self._relieve_at = now() + RELIEF_SECONDS
        if not await self._check(is_full=True):
            return False
        self._relieve_at = 0.0
        return True

    async def _check(self, *, is_full: bool) -> int:
        self._messages = 0
        self._bytes = 0
        try:
            return await self._enforce(is_full)
        except ClientError as error:  # the next check trims
            logger.warning("could not trim topic %s: %s", self._keys.name, error, extra={"topic": self._keys.name})
            return 0

    async def _enforce(self, is_full: bool) -> int:
        policy = self._policy
        deleted = 0
        await self._settle_floor()
        if self.handled_limit is not None:
            self._recheck_after(RECHECK_SECONDS_MIN, self.handled_limit)
            deleted += await self._trim_handled(0 if is_full else await self.handled_limit.messages_kept())
        if policy.keep_messages is not None:
            slack = 0 if is_full else max(0, policy.keep_messages // 10 - self._check_messages)
            deleted += await self.trim(keep=policy.keep_messages, slack=slack)
        if policy.keep_bytes is not None:
            deleted += await self._trim_bytes(policy.keep_bytes)
        elif now() >= self._record_at:
            self._record_at = now() + RECORD_SECONDS
            await self._record()
        if deleted:
            logger.info("topic %s: trimmed %d messages", self._keys.name, deleted, extra={"topic": self._keys.name})
        return deleted

    async def _read_policy(self, timeout: float | timedelta | None = None) -> tuple[RetentionPolicy, int]:
        item = await self._client.get(self._keys.policy, timeout=timeout)
        return (RetentionPolicy(), 0) if item is None else (RetentionPolicy.decode(item.value), item.mod_revision)

    async def _write_policy(
        self, segments: Sequence[tuple[int, int]], seen: int, timeout: float | timedelta | None = None
    ) -> None:
        """Store this publisher's limits, unless another publisher wrote the record after revision ``seen``."""
        key = self._keys.policy
        record = replace(self._policy, segments=tuple(segments)).encode()
        write = self._client.txn(when=[ModRevision(key) == seen], then=[Put(key, record)], timeout=timeout)
        if not await fits(write):  # the next check tries again
            logger.debug("topic %s: its limits are not recorded: the store is full", self._keys.name)

    def _segments(self, stored: RetentionPolicy) -> tuple[tuple[int, int], ...]:
        """Return the stored size index, unless it is for another limit: one of its segments may exceed this one."""
        return stored.segments if self._policy.keep_bytes in (None, stored.keep_bytes) else ()

    async def _record(self, *, timeout: float | timedelta | None = None) -> None:
        """Record the limits for monitoring."""
        try:
            stored, seen = await self._read_policy(timeout)
            if replace(stored, segments=()) != self._policy:
                await self._write_policy(self._segments(stored), seen, timeout)
        except ClientError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
            logger.debug("topic %s: its limits are not recorded: %s", self._keys.name, error)

    async def _trim_bytes(self, keep: int) -> int:
        """Add the new messages to the size index, and trim the segments that are not needed to hold ``keep`` bytes."""
        stored, seen = await self._read_policy()
        segments = [one for one in self._segments(stored) if one[0] < seen]  # the rest predate a store reset
        async for message in Subscriber(self._client, self._keys, after=segments[-1][0] if segments else 0)._stored():
            size = len(message.value) + len(message._metadata)
            extends_last = segments and (segments[-1][1] < self._check_bytes or segments[-1][0] == message.offset)
            if extends_last:
                size += segments.pop()[1]
            segments.append((message.offset, size))
        total = sum(size for _, size in segments)
        through = 0
        while segments and total - segments[0][1] >= keep:
            through, size = segments.pop(0)
            total -= size
        deleted = await self.trim(through=through)
        await self._write_policy(segments, seen)
        return deleted

    async def _trim_handled(self, keep: int) -> int:
        """Delete the messages that every consumer group has handled, except among the ``keep`` newest."""
        try:
            groups = (await group_progress(self._client, self._keys)).values()
        except ClientError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
            logger.debug("topic %s: its handled messages are not trimmed: %s", self._keys.name, error)
            return 0

        def handled(oldest: Sequence[KeyValue]) -> list[KeyValue]:
            unhandled = {item.mod_revision for shards in groups for item in unhandled_among(self._keys, shards, oldest)}
            # On a full store, one message may be pending because its dead letter has no room.
            return only_handled(oldest, unhandled, skips=keep == 0)

        reached = [max(max(shard.offset, shard.through) for shard in shards) for shards in groups]
        return await self.trim(keep=keep, through=min(reached, default=0), handled=handled)

    def _recheck_after(self, seconds: float, limit: HandledLimit) -> None:
        """Check again later. A backlog may be handled after the last publish, and would then keep the store full."""

        def start() -> None:
            is_running = self._backlog_check is not None and not self._backlog_check.done()
            if not is_running and not is_client_closed(self._client):
                check = self._trim_backlog(seconds, limit)
                self._backlog_check = start_detached(check, name=f"recipes-trim {self._keys.name}")

        if self._recheck is not None:
            self._recheck.cancel()
        self._recheck = start_later(seconds, start)

    async def _trim_backlog(self, waited_seconds: float, limit: HandledLimit) -> None:
        """Trim handled messages, and schedule another check while the topic has more than the limit keeps.

        A backlog that no group is handling cannot shrink, so then the next check waits for a group's progress.
        """
        deleted = 0
        try:
            keep = await limit.messages_kept()
            stored = await self._client.range(self._keys.messages, prefix=True, count_only=True)
            if stored.count <= keep:
                return
            if not (deleted := await self._trim_handled(keep)):
                await self._wait_for_progress(stored.revision)
        except (ClientError, RuntimeError) as error:  # a RuntimeError means that the client is already closed
            logger.debug("topic %s: its handled messages are not trimmed: %s", self._keys.name, error)
            if not (isinstance(error, ClientError) and is_transient(error)):
                return
        self._recheck_after(RECHECK_SECONDS_MIN if deleted else min(2 * waited_seconds, RECHECK_SECONDS_MAX), limit)

    async def _wait_for_progress(self, revision: int) -> None:
        """Wait until a consumer group has committed, joined or been deleted after a revision, or may have."""
        with suppress(CompactedError, StopAsyncIteration):
            async with self._client.watch(self._keys.groups, prefix=True, start_revision=revision + 1) as changes:
                await changes.next()

    # trimming

    async def trim(
        self,
        *,
        keep: int = 0,
        through: int | None = None,
        slack: int = 0,
        handled: Callable[[Sequence[KeyValue]], list[KeyValue]] | None = None,
    ) -> int:
        """Delete the oldest messages and return how many were deleted.

        Args:
            keep: Keep this many of the newest messages, rounded up to whole batches.
            through: Keep the messages after this offset.
            slack: Do nothing unless more than this many can be deleted.
            handled: Selects the handled messages among the oldest; only those are deleted.
        """
        await self._settle_floor()
        messages = self._keys.messages
        deleted = 0
        while through != 0:  # which would mean "no bound" to the server
            found = await self._client.txn(then=[Get(self._keys.floor), Get(messages, prefix=True, count_only=True)])
            if found.range(1).count - keep <= slack:
                break
            surplus = min(found.range(1).count - keep, SCAN_KEYS)
            page = await self._client.range(
                messages, prefix=True, max_mod_revision=through or 0, sort_by="mod", limit=surplus + 1, keys_only=True
            )
            oldest = list(page)
            surplus = max(0, min(surplus, page.count - keep))
            if len(oldest) > surplus:
                oldest = [item for item in oldest if item.mod_revision < page[surplus].mod_revision]
            chosen = oldest if handled is None else handled(oldest)
            count = await self._delete(chosen, found.range(0).first, are_handled=handled is not None)
            deleted += count
            has_next_page = count and page.more and surplus == SCAN_KEYS
            if count == len(chosen) and not has_next_page:
                break
        return deleted

    async def _delete(self, oldest: Sequence[KeyValue], floor: KeyValue | None, *, are_handled: bool) -> int:
        """Delete messages and raise the floor, until another process moves it; return how many were deleted."""
        key = self._keys.floor
        deleted = 0
        highest, seen = (0, 0) if floor is None else (int(floor.value), floor.mod_revision)
        marks = []
        if oldest and are_handled:
            before = unrestricted_floor(floor, await self._client.get(self._keys.handled))
            marks.append(Put(self._keys.handled, str(before)))
        uncounted: Counter[str] = Counter()
        for chunk in _chunks(oldest):
            highest = max(highest, chunk[-1].mod_revision)
            deletes = [Delete(item.raw_key) for item in chunk]
            try:
                result = await self._client.txn(
                    when=[ModRevision(key) == seen], then=[Put(key, str(highest)), *marks, *deletes]
                )
            except ClientError as error:
                if error.message != NO_SPACE_TEXT:
                    raise
                await self._delete_without_floor(oldest[deleted:])
                deleted = len(oldest)
                break
            if not result:
                break
            seen = result.revision
            deleted += len(chunk)
            uncounted += await count_trimmed(self._client, self._keys, chunk, seen)
        await count_lost(self._client, self._keys, uncounted, seen)  # the later chunks may have made room
        return deleted

    async def _delete_without_floor(self, oldest: Sequence[KeyValue]) -> None:
        """Make room in a store that accepts nothing but plain deletes, as etcd does under its NOSPACE alarm."""
        for chunk in _chunks(oldest):
            self._pending_floor = max(self._pending_floor, chunk[-1].mod_revision)
            await asyncio.gather(*(self._client.delete(item.raw_key) for item in chunk))
        logger.warning(
            "topic %s: trimmed through offset %d on a full store; subscribers are not notified of the gap until this "
            "Topic publishes or trims again, or %s is set to that offset",
            self._keys.name,
            self._pending_floor,
            self._keys.floor,
            extra={"topic": self._keys.name},
        )

    async def _settle_floor(self) -> None:
        """Write the floor that a full store rejected, if there is room now."""
        key = self._keys.floor
        while owed := self._pending_floor:
            floor = await self._client.get(key)
            if floor is None or int(floor.value) < owed:
                seen = 0 if floor is None else floor.mod_revision
                try:
                    await self._client.txn(when=[ModRevision(key) == seen], then=[Put(key, str(owed))])
                except ClientError as error:
                    if error.message != NO_SPACE_TEXT:
                        raise
                    return
            elif owed == self._pending_floor:
                self._pending_floor = 0


def _chunks(messages: Sequence[KeyValue]) -> Iterator[list[KeyValue]]:
    """Split messages into txns, keeping together those that share an offset."""
    chunk: list[KeyValue] = []
    for _, group in groupby(messages, key=lambda item: item.mod_revision):
        together = list(group)
        if chunk and len(chunk) + len(together) > TRIM_KEYS:
            yield chunk
            chunk = []
        chunk += together
    if chunk:
        yield chunk
