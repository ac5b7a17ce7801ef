"""Estimates how many messages fit into a topic's share of the store.

The store does not report the size of a range, so the mean size of a message comes from a sample.
"""

from __future__ import annotations

import asyncio
import random
from weakref import WeakKeyDictionary

from recipes._core.store_quota import store_quota
from recipes.client.client import Client
from recipes.client.core import Core
from recipes.pubsub.backlog_record import BACKLOG_MAX
from recipes.pubsub.handled_messages import MESSAGE_OVERHEAD_BYTES
from recipes.pubsub.keys import Span, TopicKeys

QUOTA_SHARE = 0.4
"""The share of the server's quota that one topic may take, which is called its *room*."""

ASSUMED_ROOM_BYTES = 1024 * 1024
"""The room by which checks are scheduled before the quota is known: that of a very small store."""

CHECKS_PER_ROOM = 20
"""How often a publisher checks the topic while it fills the whole room."""

SAMPLE_SPANS = 8
"""Each of this many key ranges is sampled separately, because a message's size may depend on its ordering key."""

SPAN_MESSAGES = 100
SPAN_BYTES = 256 * 1024
"""The sample of one key range ends at either of these."""

_rooms: WeakKeyDictionary[Core, int] = WeakKeyDictionary()


class TopicCapacity:
    """One publisher's estimate. It takes no sample while the topic would be small even if all messages were large.

    Attributes:
        room_bytes: The topic's room.
        check_bytes: How many bytes a publisher sends between two checks.
        unchecked_bytes: The bytes that it has sent since the last one. The publisher adds to it.
        largest_bytes: The size of its largest message. The publisher raises it.
    """

    def __init__(self, client: Client, keys: TopicKeys) -> None:
        self._client = client
        self._keys = keys
        self._knows_room = client._core in _rooms
        self._use_room(_rooms.get(client._core, ASSUMED_ROOM_BYTES))
        self._mean_bytes = 0
        self.largest_bytes = 0
        # The count starts at a random value, so that short-lived publishers sometimes check the topic's size too.
        self.unchecked_bytes = random.randrange(self.check_bytes)

    def _use_room(self, room_bytes: int) -> None:
        self.room_bytes = room_bytes
        self.check_bytes = max(1, room_bytes // CHECKS_PER_ROOM)

    def begin_check(self) -> None:
        """Restart the count of bytes if a check is due, so that concurrent publishes skip theirs."""
        if self.unchecked_bytes >= self.check_bytes:
            self.unchecked_bytes = 0
            self.forget_sample()

    def forget_sample(self) -> None:
        """Take a new sample next time, because many messages were added or deleted."""
        self._mean_bytes = 0

    async def estimate(self, messages: int, *, is_filling: bool) -> int:
        """Return the number of messages at which the topic is full.

        Args:
            messages: How many it has now.
            is_filling: Whether any publisher has found the topic more than half full.
        """
        most_bytes = messages * (self.largest_bytes + MESSAGE_OVERHEAD_BYTES)
        # The quota of a filling topic is read each time, because an operator may have raised it to make room.
        if is_filling or (not self._knows_room and most_bytes > self.room_bytes // 2):
            self._use_room(int(await store_quota(self._client) * QUOTA_SHARE))
            self._knows_room = True
            _rooms[self._client._core] = self.room_bytes
        if not is_filling and most_bytes <= self.room_bytes // 2:
            return BACKLOG_MAX
        mean_bytes = self._mean_bytes or await self._sample() + MESSAGE_OVERHEAD_BYTES
        self._mean_bytes = mean_bytes
        return max(1, min(BACKLOG_MAX, self.room_bytes // mean_bytes))

    async def _sample(self) -> int:
        """Return the mean size of a message's key and value."""
        spans = [self._keys.span(number, SAMPLE_SPANS) for number in range(SAMPLE_SPANS)]
        found = await asyncio.gather(*map(self._sample_span, spans))
        return sum(count * mean for count, mean in found) // max(1, sum(count for count, _ in found))

    async def _sample_span(self, span: Span) -> tuple[int, int]:
        """Return the number of messages in a key range, and the mean size of its first ones, which have any age."""
        start, end = span
        count = 0
        sizes: list[int] = []
        while len(sizes) < SPAN_MESSAGES and sum(sizes) < SPAN_BYTES:
            page = await self._client.range(start, range_end=end, limit=1 + 3 * len(sizes))
            count = count or page.count
            sizes += [len(item.raw_key) + len(item.value) for item in page]
            if not page.more:
                break
            start = page[-1].raw_key + b"\0"
        return count, sum(sizes) // max(1, len(sizes))
