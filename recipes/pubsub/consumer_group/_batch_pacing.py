"""When a member starts its next batch, and how large that may be. No I/O.

Splitting finds a bad message in a few calls. If more batches than that fail in a row, the cause lies elsewhere, as in
an outage of the handler's database, and the member backs off until a call succeeds.

The backoff is at most four seconds, and a ``retry_delay`` below one second shortens it in proportion. An exception that
``retry_on`` does not list causes none. After a timeout, batches are half as large, and grow again as calls succeed.
"""

from __future__ import annotations

import math

SPARE_FAILURES = 4
"""Failed batches in a row without a backoff, besides those that it takes to find one bad message."""

BACKOFF_SECONDS_MIN = 0.125
BACKOFF_SECONDS_MAX = 4.0
"""The range of the backoff. A ``retry_delay`` below one second shortens it in proportion."""

QUICK_SHARE = 0.4
"""If a full batch takes less than this share of its timeout, one of twice the size should fit too."""

PROBE_BATCHES = 20
"""After this many slower batches, the size grows by a quarter, since their time may be a fixed cost."""


class BatchPacing:
    """The pace of a member whose batches have up to ``size_max`` messages.

    Attributes:
        size: The size of the next batch.
        resume_at: When the next batch may start.
    """

    def __init__(self, size_max: int) -> None:
        self.size = size_max
        self.resume_at = -math.inf
        self._size_max = size_max
        self._failures = 0
        self._backoff = BACKOFF_SECONDS_MIN
        self._slow_batches = 0

    def succeeded(self, count: int, timeout_share: float) -> None:
        """Record that a call with ``count`` messages has succeeded, in this share of its timeout."""
        self.resume_at = -math.inf
        self._failures = 0
        self._backoff = BACKOFF_SECONDS_MIN
        if count < self.size:
            return
        if timeout_share < QUICK_SHARE:
            self._resize(2 * self.size)
            return
        self._slow_batches += 1
        if self._slow_batches >= PROBE_BATCHES:
            self._resize(self.size + math.ceil(self.size / 4))

    def failed(self, now: float, retry_delay: float) -> None:
        """Record that a call with several messages has failed. A single message has its own backoff."""
        self._failures += 1
        if self._failures > self._size_max.bit_length() + SPARE_FAILURES:
            self.resume_at = now + self._backoff * min(retry_delay, 1)
            self._backoff = min(2 * self._backoff, BACKOFF_SECONDS_MAX)

    def timed_out(self, count: int) -> None:
        """Record that a call with several messages has exceeded its timeout."""
        self._resize(min(self.size, (count + 1) // 2))

    def _resize(self, size: int) -> None:
        self.size = min(size, self._size_max)
        self._slow_batches = 0
