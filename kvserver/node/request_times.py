"""How long requests take, from their handler to their answer: etcd's histograms, and which requests were slow.

Not here: reading the clock around a request (``api.calls``), and what is said of a slow one (``shell.slow_requests``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from typing import NamedTuple

from kvserver.metrics import APPLY_SECONDS, Histogram, Value
from kvserver.node.core.transport import Result

RECENT_MAX = 512
"""Durations that are sorted into their histogram together."""

_NAMED_ALIKE = ("Range", "Put", "DeleteRange", "Txn", "ReadonlyTxn", "LeaseGrant", "LeaseRevoke", "Alarm")


class SlowRequest(NamedTuple):
    """A request that took longer than it should.

    Attributes:
        method: such as ``Put``.
        request: what was asked.
        request_bytes: its size.
        remote: the client's address.
        result: what was answered.
        started: when, on the monotonic clock.
        seconds: how long it took.
    """

    method: str
    request: object
    request_bytes: int
    remote: str
    result: Result
    started: float
    seconds: float


class Durations:
    """The durations of one kind of work, by outcome. Hot paths add to ``recent``, which ``succeeded`` takes later."""

    __slots__ = ("failed", "recent", "succeeded")

    def __init__(self, succeeded: Histogram, failed: Histogram) -> None:
        self.succeeded = succeeded
        self.failed = failed
        self.recent: list[float] = []


class RequestTimes:
    """The durations of one member's requests. Hot: updated for each (benchmarks ``put`` and ``range``).

    Attributes:
        now: the monotonic clock.
        slow_seconds: a request that takes longer is slow.
        on_slow: is told of each slow one.
        ranges: the time of ranges in the store alone, without the wait for the leader.
        quick_gets: reads of one key that were answered at once since the last scrape. They count as taking no time:
            reading the clock would take as long as they do.
    """

    __slots__ = ("_by_method", "now", "on_slow", "quick_gets", "ranges", "slow_seconds")

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self.slow_seconds = inf
        self.on_slow: Callable[[SlowRequest], None] = lambda slow: None
        self.ranges = Durations(Histogram(APPLY_SECONDS), Histogram(APPLY_SECONDS))
        self.quick_gets = 0
        self._by_method: dict[str, Durations] = {}

    def of(self, method: str) -> Durations:
        """Return the durations of a method's requests."""
        return self._by_method.setdefault(method, Durations(Histogram(), Histogram()))

    def samples(self) -> Mapping[str, Value]:
        """Return the metrics; a source for ``metrics.Metrics``."""
        for durations in (self.ranges, *self._by_method.values()):
            durations.succeeded.take(durations.recent)
        for histogram in (self.ranges.succeeded, self.of("Range").succeeded):
            histogram.counts[0] += self.quick_gets
        self.quick_gets = 0
        return {
            "etcd_server_range_duration_seconds": {("true",): self.ranges.succeeded, ("false",): self.ranges.failed},
            "etcd_server_request_duration_seconds": {
                (kind, success): histogram
                for method, durations in self._by_method.items()
                for success, histogram in (("true", durations.succeeded), ("false", durations.failed))
                if any(histogram.counts) and (kind := _type_of(method))
            },
        }


def _type_of(method: str) -> str:
    """Return the label that etcd counts a method under; empty for those that it leaves out, such as Defragment."""
    if method.startswith(("User", "Role")):
        return f"Auth{method}"
    if method == "Compact":
        return "Compaction"
    return method if method in _NAMED_ALIKE or method.startswith("Auth") else ""
