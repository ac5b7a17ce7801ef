"""The limits of one batch, in messages and in bytes. No I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from itertools import accumulate, islice

from recipes.pubsub.subscriber import Message

BATCH_BYTES_MAX = 8 * 1024 * 1024
"""Payload bytes at which a batch takes no further message."""

PROBE_SIZE = 2
"""The size of a test batch: the smallest batch that can fail without counting an attempt for its messages."""


class BatchRoom:
    """The room that is left in a batch, while a member collects it from its shards.

    Attributes:
        capacity: The size that the member asked for.
        size: The number of messages that the batch may have, given those that it has.
        count: The number that it has.
    """

    __slots__ = ("_bytes", "capacity", "count", "size")

    def __init__(self, size: int) -> None:
        self.capacity = size
        self.size = size
        self.count = 0
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether no further message fits."""
        return self.count >= self.size

    def add(self, message: Message, size_max: int) -> bool:
        """Count a message that may be in a batch of up to ``size_max``. Return False if it does not fit."""
        if self.count >= self.size or self.count >= size_max:
            return False
        self.count += 1
        self._bytes += len(message.value)
        if self._bytes >= BATCH_BYTES_MAX:
            self.size = self.count
        elif size_max < self.size:
            self.size = size_max
        return True

    def take_from(self, queue: deque[Message]) -> list[Message]:
        """Remove and count as many of a queue's first messages as fit, if none of them limits the size."""
        sizes = [len(message.value) for message in islice(queue, self.size - self.count)]
        totals = list(accumulate(sizes, initial=self._bytes))
        count = min(len(sizes), bisect_left(totals, BATCH_BYTES_MAX))
        self.count += count
        self._bytes = totals[count]
        if self._bytes >= BATCH_BYTES_MAX:
            self.size = self.count
        return [queue.popleft() for _ in range(count)]
