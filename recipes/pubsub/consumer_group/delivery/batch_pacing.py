"""When a member starts its next batch, and how large that may be. No I/O.

Splitting finds one bad message in a few calls. If more batches than that fail in a row, there are either many bad
messages, or the handler's database is down. Only a success can tell which. So before the member backs off, it calls the
handler with *probes*: pairs of the newest messages, or of random ones. Any success ends the backoff. A failed probe
uses no attempt and splits nothing, and there are fewer probes than failed batches. In an outage they therefore at most
double the calls, and bring no message closer to the dead letters.

The backoff is at most four seconds, and a ``retry_delay`` below one second shortens it in proportion. An exception that
``retry_on`` does not list causes none. After a timeout, batches are half as large, and grow again as calls succeed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from heapq import nlargest
from random import Random
from typing import NamedTuple

from recipes.pubsub.consumer_group.shard_state.batch_room import PROBE_SIZE

SPARE_FAILURES = 4
"""How many batches may fail in a row without a backoff, in addition to the splits needed to find one bad message."""

BACKOFF_SECONDS_MIN = 0.125
BACKOFF_SECONDS_MAX = 4.0
"""The range of the backoff. A ``retry_delay`` below one second shortens it in proportion."""

QUICK_SHARE = 0.4
"""The batch size may double if a full batch uses less than this fraction of the timeout, not counting fixed costs."""

SLOW_BATCHES_MAX = 30
"""After this many slower batches, the size grows by a quarter, to measure the fixed cost again."""


class _Sample(NamedTuple):
    """The fraction of the timeout that batches of one size take."""

    size: int
    share: float


class BatchPacing:
    """The pace of a member whose batches have up to ``size_max`` messages.

    Attributes:
        size: The size of the next batch.
        resume_at: When the next batch may start, unless it is a probe.
    """

    def __init__(self, size_max: int) -> None:
        self.size = size_max
        self.resume_at = -math.inf
        self._size_max = size_max
        self._failures = 0
        self._backoff = BACKOFF_SECONDS_MIN
        self._probes = 0
        self._probed_through = 0
        self._random = Random()
        # For each full batch of the current size, this has the fraction of the timeout that its call took.
        self._shares: list[float] = []
        # This is the measurement for the previous, smaller batch size. A timeout of a batch resets it to None.
        self._smaller: _Sample | None = None

    # The methods below record the outcomes of calls.

    def succeeded(self, count: int, timeout_share: float) -> None:
        """Record that a call with ``count`` messages has succeeded, and the fraction of the timeout that it took."""
        self.resume_at = -math.inf
        self._failures = 0
        self._backoff = BACKOFF_SECONDS_MIN
        self._probes = 0
        self._probed_through = 0
        if count >= self.size and self.size < self._size_max:
            self._grow(timeout_share)

    def failed(self, now: float, retry_delay: float) -> None:
        """Record that a batch is split after a failure. A single message has its own backoff."""
        self._failures += 1
        if self._failures > self._size_max.bit_length() + SPARE_FAILURES:
            self.resume_at = now + self._backoff * min(retry_delay, 1)
            self._backoff = min(2 * self._backoff, BACKOFF_SECONDS_MAX)

    def timed_out(self, count: int) -> None:
        """Record that a call with several messages has exceeded its timeout."""
        self.size = min(self.size, (count + 1) // 2)
        self._shares.clear()
        self._smaller = None

    @property
    def is_stalled(self) -> bool:
        """Whether so many calls have failed in a row that the backoff is at its maximum."""
        return self._backoff == BACKOFF_SECONDS_MAX

    # The methods below control probes, which are small batches that test whether any call can succeed.

    @property
    def may_probe(self) -> bool:
        """Whether a probe may start during the backoff."""
        return self.size >= PROBE_SIZE and self._probes < self._failures - SPARE_FAILURES

    def choose_probe(self, offsets: Sequence[int]) -> list[int]:
        """Return the places of a probe's messages, given the offsets of the candidates.

        The newest get past a run of bad messages, and random ones find the good messages that are spread among them.
        """
        places = range(len(offsets))
        if max(offsets, default=0) > self._probed_through:
            return nlargest(PROBE_SIZE, places, key=offsets.__getitem__)
        return self._random.sample(places, min(PROBE_SIZE, len(places)))

    def probed(self, offset: int) -> None:
        """Record that a probe has started, given the offset of its newest message."""
        self._probes += 1
        self._probed_through = max(self._probed_through, offset)

    # The methods below adjust the batch size.

    def _grow(self, timeout_share: float) -> None:
        self._shares.append(timeout_share)
        current = _Sample(self.size, sum(self._shares) / len(self._shares))
        fixed = self._fixed_share(current)
        if timeout_share < QUICK_SHARE or current.share - fixed < QUICK_SHARE * (1 - fixed):
            added = self.size
        elif self._smaller is None or len(self._shares) >= SLOW_BATCHES_MAX:
            added = math.ceil(self.size / 4)
        else:
            return
        self.size = min(self.size + added, self._size_max)
        self._shares.clear()
        self._smaller = current

    def _fixed_share(self, current: _Sample) -> float:
        """Return the share of the timeout that an empty batch would take, judging by the last two sizes."""
        if self._smaller is None:
            return 0
        per_message = max(0, current.share - self._smaller.share) / (current.size - self._smaller.size)
        return max(0, current.share - per_message * current.size)
