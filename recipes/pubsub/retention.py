"""Enforcing a topic's retention: trimming by count and size, and expiry by time.

Every deletion raises the topic's *floor* in the same txn, which is how subscribers notice a gap. Conditioning on the
floor also serializes concurrent trims.

Keys are not in offset order, so finding the oldest messages makes the server scan the whole topic. A publisher checks
the count often, which is cheap, and scans only when a tenth of the limit can be deleted.

Messages that expire are attached to a shared lease (:mod:`recipes._core.expiry`), their *bucket*. A bucket has two
keys below ``topics.buckets/<topic>/``:

- ``<lease hex>`` is written with each message, so its mod revision is the offset of the bucket's last message. The key
  outlives the lease, and tells subscribers which messages they missed;
- ``<lease hex>/live`` expires with the messages.

A publisher that starts using a bucket folds the expired ones into the floor.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import groupby

from kvserver.errors import Code
from recipes._base.loggers import get_logger
from recipes._core.expiry import SharedLease
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.client.txn import Delete, Get, ModRevision, Put, Version
from recipes.client.types import KeyValue
from recipes.errors import NO_SPACE_TEXT, ClientError, OutcomeUnknownError, UnavailableError
from recipes.pubsub.consumer_group.lost_messages import count_trimmed, fold_expired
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


class Retention:
    """Enforces a topic's retention for one publisher."""

    def __init__(self, client: Client, keys: TopicKeys, policy: RetentionPolicy) -> None:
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
        if self._messages < self._check_messages and self._bytes < self._check_bytes and not self._pending_floor:
            return
        self._messages = self._bytes = 0
        try:
            await self._enforce()
        except ClientError as error:  # the message is published; the next check trims
            logger.warning("could not trim topic %s: %s", self._keys.name, error, extra={"topic": self._keys.name})

    async def _enforce(self) -> None:
        policy, deleted = self._policy, 0
        await self._settle_floor()
        if policy.keep_messages is not None:
            slack = max(0, policy.keep_messages // 10 - self._check_messages)
            deleted += await self.trim(keep=policy.keep_messages, slack=slack)
        if policy.keep_bytes is not None:
            deleted += await self._trim_bytes(policy.keep_bytes)
        elif now() >= self._record_at:
            self._record_at = now() + RECORD_SECONDS
            await self._record()
        if deleted:
            logger.info("topic %s: trimmed %d messages", self._keys.name, deleted, extra={"topic": self._keys.name})

    async def _read_policy(self, timeout: float | timedelta | None = None) -> tuple[RetentionPolicy, int]:
        item = await self._client.get(self._keys.policy, timeout=timeout)
        return (RetentionPolicy(), 0) if item is None else (RetentionPolicy.decode(item.value), item.mod_revision)

    async def _write_policy(
        self, segments: Sequence[tuple[int, int]], seen: int, timeout: float | timedelta | None = None
    ) -> None:
        """Store this publisher's limits, unless another publisher wrote the record after revision ``seen``."""
        key, record = self._keys.policy, replace(self._policy, segments=tuple(segments)).encode()
        await self._client.txn(when=[ModRevision(key) == seen], then=[Put(key, record)], timeout=timeout)

    async def _record(self, *, timeout: float | timedelta | None = None) -> None:
        """Record the limits for monitoring."""
        try:
            stored, seen = await self._read_policy(timeout)
            if replace(stored, segments=()) != self._policy:
                await self._write_policy(stored.segments, seen, timeout)
        except ClientError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
            logger.debug("topic %s: its limits are not recorded: %s", self._keys.name, error)

    async def _trim_bytes(self, keep: int) -> int:
        """Add the new messages to the size index, and trim the segments that are not needed to hold ``keep`` bytes."""
        stored, seen = await self._read_policy()
        segments = [segment for segment in stored.segments if segment[0] < seen]  # the rest predate a store reset
        async for message in Subscriber(self._client, self._keys, after=segments[-1][0] if segments else 0)._stored():
            size = len(message.value) + len(message._metadata)
            if segments and (segments[-1][1] < self._check_bytes or segments[-1][0] == message.offset):
                size += segments.pop()[1]
            segments.append((message.offset, size))
        total, through = sum(size for _, size in segments), 0
        while segments and total - segments[0][1] >= keep:
            through, size = segments.pop(0)
            total -= size
        deleted = await self.trim(through=through)
        await self._write_policy(segments, seen)
        return deleted

    # trimming

    async def trim(self, *, keep: int = 0, through: int | None = None, slack: int = 0) -> int:
        """Delete the oldest messages and return how many were deleted.

        Args:
            keep: Keep this many of the newest messages, rounded up to whole batches.
            through: Keep the messages after this offset.
            slack: Do nothing unless more than this many can be deleted.
        """
        await self._settle_floor()
        messages, deleted = self._keys.messages, 0
        while through != 0:  # which would mean "no bound" to the server
            found = await self._client.txn(then=[Get(self._keys.floor), Get(messages, prefix=True, count_only=True)])
            if found.range(1).count - keep <= slack:
                break
            surplus = min(found.range(1).count - keep, SCAN_KEYS)
            page = await self._client.range(
                messages, prefix=True, max_mod_revision=through or 0, sort_by="mod", limit=surplus + 1, keys_only=True
            )
            oldest, surplus = list(page), max(0, min(surplus, page.count - keep))
            if len(oldest) > surplus:
                oldest = [item for item in oldest if item.mod_revision < page[surplus].mod_revision]
            count = await self._delete(oldest, found.range(0).first)
            deleted += count
            if count == len(oldest) and not (page.more and surplus == SCAN_KEYS):
                break
        return deleted

    async def _delete(self, oldest: Sequence[KeyValue], floor: KeyValue | None) -> int:
        """Delete messages and raise the floor, until another process moves it; return how many were deleted."""
        key, deleted = self._keys.floor, 0
        highest, seen = (0, 0) if floor is None else (int(floor.value), floor.mod_revision)
        for chunk in _chunks(oldest):
            highest = max(highest, chunk[-1].mod_revision)
            deletes = [Delete(item.raw_key) for item in chunk]
            try:
                result = await self._client.txn(
                    when=[ModRevision(key) == seen], then=[Put(key, str(highest)), *deletes]
                )
            except ClientError as error:
                if error.message != NO_SPACE_TEXT:
                    raise
                await self._delete_without_floor(oldest[deleted:])
                return len(oldest)
            if not result:
                break
            seen = result.revision
            deleted += len(chunk)
            await count_trimmed(self._client, self._keys, chunk, result.revision)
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
