"""The messages that a shard has read ahead. No I/O.

The rule: messages leave in order and in whole revisions, and reading pauses at a limit in bytes.
"""

from __future__ import annotations

from collections import deque

from recipes.pubsub.subscriber import Message

MESSAGE_BYTES = 300
"""The memory of a prefetched message besides its value and headers."""


class ReadBuffer:
    """A queue of messages.

    Attributes:
        bytes_max: The size at which it is full.
        position: The revision up to which the shard has read.
        messages: The messages, oldest first. Callers only read it.
        is_full: True from reaching ``bytes_max`` until the buffer is half empty.
    """

    def __init__(self, bytes_max: int, position: int) -> None:
        self.bytes_max = bytes_max
        self.position = position
        self.messages: deque[Message] = deque()
        self.is_full = False
        self._bytes = 0

    def add(self, messages: list[Message], position: int) -> None:
        """Add the messages of the next revisions. There are no others up to the revision ``position``."""
        self.messages += messages
        self._bytes += _memory_of(messages)
        self.is_full = self._bytes >= self.bytes_max
        self.position = position

    def take(self, wanted: int) -> list[Message]:
        """Remove and return ``wanted`` messages, plus any further ones with the same offset as the last."""
        read = self.messages
        messages = [read.popleft() for _ in range(min(wanted, len(read)))]
        while messages and read and read[0].offset == messages[-1].offset:
            messages.append(read.popleft())
        self._bytes -= _memory_of(messages)
        if self._bytes <= self.bytes_max // 2:
            self.is_full = False
        return messages


def _memory_of(messages: list[Message]) -> int:
    return sum([MESSAGE_BYTES + len(message.value) + len(message._metadata) for message in messages])
