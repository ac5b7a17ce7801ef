"""Merges delayed items that are due with the other items, in the order in which they became ready. No I/O.

A delayed item's key has its due time, but the key of any other has only a revision. A generated id tells when it was
enqueued, on the producer's clock. The consumer's own scans bound that time, for custom ids, retried dead letters
and clocks that are ahead: an item was ready when a scan first saw its revision.

- The order between a delayed and an undelayed job is only as accurate as the producer's clock. If the job has a custom
  id or was requeued, the order is only as accurate as the interval between the worker's scans of the queue.
- For up to 250 ms, a worker can overlook a job that another process has released or that has just become due. After a
  step of the clock, that can last for a minute.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left

from recipes.jobs.queue.search import origin_of
from recipes.jobs.queue.store import ItemPosition, time_ms_in

SCANS_MAX = 256
"""How many scans are remembered. Beyond that, every second one is forgotten."""


class ReadyOrder:
    """When one process has seen which revision."""

    def __init__(self) -> None:
        self._scans: list[tuple[int, float]] = []

    def observe(self, revision: int, at: float) -> None:
        """Record a scan, with the time on the monotonic clock."""
        if len(self._scans) >= SCANS_MAX:
            del self._scans[1::2]
        # Drop the scans with a higher revision, to keep the list sorted. Concurrent scans can finish out of order, and
        # a restore can lower the revision.
        del self._scans[bisect_left(self._scans, (revision + 1,)) :]
        self._scans.append((revision, at))

    def merge(self, ready: list[ItemPosition], due: list[ItemPosition], time_ms: int, at: float) -> list[ItemPosition]:
        """Return both lists in delivery order. ``time_ms`` is the cluster's time at the monotonic time ``at``."""
        timed: list[tuple[int, float, ItemPosition]] = []
        for place in reversed(ready):
            first_scan = bisect_left(self._scans, (place.create_revision,))
            seen_at = self._scans[first_scan][1] if first_scan < len(self._scans) else at
            ready_ms = min(time_ms - (at - seen_at) * 1000, _enqueued_ms(place))
            if timed and timed[-1][0] == place.priority:
                # Cap the estimate at that of the next item in the queue with the same priority, because an item cannot
                # have become ready later than the items behind it.
                ready_ms = min(ready_ms, timed[-1][1])
            timed.append((place.priority, ready_ms, place))
        delayed = [(place.priority, place.position, place) for place in sorted(due)]
        return [place for _, _, place in heapq.merge(delayed, reversed(timed))]


def _enqueued_ms(place: ItemPosition) -> float:
    """Return the time in an item's id, or infinity if there is none or the item has been requeued since."""
    origin = origin_of(place.id)
    if origin is None or origin.revision != place.position:
        return math.inf
    return time_ms_in(place.id) or math.inf
