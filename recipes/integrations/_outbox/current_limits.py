"""Chooses the retention limits with which the relay publishes a row's message.

A row carries the topic limits that its writer declared, because the relay may be a program that declares none.
Publishing enforces those limits and records them in the store. But if the row has waited, a later release may have
raised the limits since, and it is unknown which limits are the newest. Such a row therefore uses the most generous of
three sets of limits: its own limits, the recorded ones, and those that the relay's service declares.
"""

from __future__ import annotations

from typing import Any, TypeVar

from recipes._runtime.denied_requests import if_permitted
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_policy import RetentionPolicy, implies_default_count
from recipes.pubsub.txn_writes import TopicLimits
from recipes.service.base import BaseService
from recipes.service.internals import declared_limits

Limit = TypeVar("Limit", int, float)

FRESH_MS = 2_000
"""The age up to which the limits in a row are trusted as current.

This age is longer than the relay's longest poll interval.
"""


class CurrentLimits:
    """Chooses the topic limits for rows, during one relay's leadership."""

    def __init__(self, service: BaseService[Any]) -> None:
        self._service = service
        self._first_read_ms: int | None = None
        self._fresh_after_ms = 0
        self._recorded: dict[str, TopicLimits | None] = {}

    def note_read(self, now_ms: int) -> None:
        """Start a new batch of rows. ``now_ms`` is the time of its read, on the database's clock."""
        self._first_read_ms = self._first_read_ms or now_ms
        self._fresh_after_ms = max(self._first_read_ms, now_ms - FRESH_MS)
        self._recorded = {}

    async def of(self, topic: str, written: TopicLimits, created_ms: int) -> TopicLimits:
        """Return the limits for a row, given its writer's limits. Only an old row needs a read of the store."""
        if created_ms > self._fresh_after_ms:
            return written
        if topic not in self._recorded:
            self._recorded[topic] = await self._read(topic)
        limits = written
        for other in (self._recorded[topic], declared_limits(self._service, topic)):
            if other is not None:
                limits = _widest(limits, other)
        return limits

    async def _read(self, topic: str) -> TopicLimits | None:
        """Return the topic limits that are recorded in the store, or None if there are none or the read is denied."""
        record = await if_permitted(self._service._runtime.client.get(TopicKeys(topic).policy), None)
        policy = RetentionPolicy() if record is None else RetentionPolicy.decode(record.value)
        return TopicLimits(*policy.limits, prefix=policy.prefix) if policy.is_declared else None


def _widest(own: TopicLimits, other: TopicLimits) -> TopicLimits:
    """Return limits that keep every message that ``own`` or ``other`` would keep."""
    widest = TopicLimits(
        _higher(own.keep_messages, other.keep_messages),
        _higher(own.keep_bytes, other.keep_bytes),
        _higher(own.keep_seconds, other.keep_seconds),
        own.prefix,
    )
    # If either side uses the default message count and the result would have a declared count, remove the count limit.
    # A declared count deletes unhandled messages, which the default count never does.
    if (_has_default_count(own) or _has_default_count(other)) and not _has_default_count(widest):
        widest = widest._replace(keep_messages=None)
    return other if widest._replace(prefix=other.prefix) == other else widest


def _higher(first: Limit | None, second: Limit | None) -> Limit | None:
    return None if first is None or second is None else max(first, second)


def _has_default_count(limits: TopicLimits) -> bool:
    return implies_default_count(limits.keep_messages, limits.keep_bytes, limits.keep_seconds)
