"""Finds the messages that are older than ``keep_seconds``, and that no lease will delete.

A publisher that declares the limit attaches its messages to leases (:mod:`recipes.pubsub.time_buckets`). Other
publishers do not, so a service that declares the limit trims their messages.
"""

from __future__ import annotations

import math

from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.client.server_clock import servers_now
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.subscriber import to_message
from recipes.pubsub.trimmer import SCAN_KEYS

GROWTH = 32
"""Each read is this many times longer than the last. The first has one key, since usually nothing is overdue."""


class OverdueMessages:
    """Follows the age of one topic's oldest messages."""

    def __init__(self, client: Client, keys: TopicKeys, seconds: float) -> None:
        self._client = client
        self._keys = keys
        self._seconds = seconds
        self._sighting = (0, -math.inf)
        """A revision and when it was seen, on the monotonic clock. This bounds the age of messages without a time."""
        self._old_through = 0

    async def through(self) -> int:
        """Return the offset up to which all messages are too old, if one of them has no lease. Otherwise return 0."""
        cutoff = await servers_now(self._client) - self._seconds
        through = after = 0
        limit = 1
        while True:
            page = await self._client.range(
                self._keys.messages, prefix=True, min_mod_revision=after + 1, sort_by="mod", limit=limit, keys_only=True
            )
            self._note_revision(page.revision)
            for item in page:
                published_at = to_message(self._keys, item).published_at
                if published_at is not None and published_at.timestamp() > cutoff:
                    return through
                is_dated = published_at is not None or item.mod_revision <= self._old_through
                if is_dated and not item.lease_id:
                    through = item.mod_revision
            if not page.more or (limit == SCAN_KEYS and through <= after):
                return through
            after = page[-1].mod_revision
            limit = min(GROWTH * limit, SCAN_KEYS)

    def _note_revision(self, revision: int) -> None:
        seen, seen_at = self._sighting
        if now() - seen_at >= self._seconds:
            # Use `min`, because the current revision is lower than the remembered one if the store has been reset.
            self._old_through = min(seen, revision)
            self._sighting = (revision, now())
