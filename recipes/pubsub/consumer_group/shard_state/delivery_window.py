"""How far a shard's owner may deliver ahead of its committed record. No I/O.

The rule: a larger window applies only after it is committed, since the next owner takes its suspects from the record.
"""

from __future__ import annotations

from recipes.pubsub.consumer_group.offsets import LEFT_MAX

AHEAD_MIN = 16
AHEAD_MAX = 512
"""Messages delivered ahead of the committed record. The window grows for fast handlers, so that they do not wait for
commits, and shrinks for slow ones, because after a crash all these messages are suspects. It has room for at least
one batch.
"""

SERIES_PER_WINDOW = 4
"""A series takes this fraction of the window, so only a quick handler gets long ones."""


class DeliveryWindow:
    """The window of a member whose batches have up to ``batch`` messages.

    Attributes:
        admitted: How many messages have left the read buffer. The caller counts them.
        size: The committed size.
        size_min: The size for a slow handler.
    """

    def __init__(self, batch: int) -> None:
        self.admitted = 0
        self.size_min = max(AHEAD_MIN, min(batch, LEFT_MAX))
        self.size = self.size_min
        self._admitted_stored = 0
        self._written = (0, self.size)

    @property
    def room(self) -> int:
        """How many more messages may be admitted before the next commit."""
        return self.size - (self.admitted - self._admitted_stored)

    @property
    def is_half_used(self) -> bool:
        """Whether a commit should begin now, so that the handler need not wait for it."""
        return self.admitted - self._admitted_stored >= self.size // 2

    @property
    def suits_series(self) -> bool:
        """Whether the window has room, and has grown because the handler is fast."""
        return self.size > self.size_min and self.room > 0

    @property
    def series_size(self) -> int:
        """How many messages the next series may admit."""
        return min(self.size // SERIES_PER_WINDOW, self.room)

    def next_size(self) -> int:
        """Return the size to commit."""
        size = self.size
        if self.is_half_used:
            size = min(2 * size, max(AHEAD_MAX, 2 * self.size_min))
        elif self.admitted - self._admitted_stored < size // 8:
            size = max(size // 2, self.size_min)
        self._written = (self.admitted, size)
        return size

    def stored(self) -> None:
        """Record that the last result of :meth:`next_size` was committed."""
        self._admitted_stored, self.size = self._written
