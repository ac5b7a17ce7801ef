"""Request latency from handler to response: etcd's histograms, and detection of slow requests.

Requests are timed in ``api.calls``, and slow ones are logged in ``shell.slow_requests``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from typing import NamedTuple

from kvserver.metrics import APPLY_SECONDS, Histogram, Value
from kvserver.node.core.transport import Result

RECENT_MAX = 512
"""The number of durations buffered before they are added to their histogram."""

_NAMED_ALIKE = ("Range", "Put", "DeleteRange", "Txn", "ReadonlyTxn", "LeaseGrant", "LeaseRevoke", "Alarm")


class SlowRequest(NamedTuple):
    """A request that exceeded the slow-request threshold.

    Attributes:
        method: the RPC name, such as ``Put``.
        request: the parsed request.
        request_bytes: the request size.
        remote: the client's address.
        result: the response or error.
        started: the start time on the monotonic clock.
        seconds: the duration.
    """

    method: str
    request: object
    request_bytes: int
    remote: str
    result: Result
    started: float
    seconds: float


class Durations:
    """Latency histograms by outcome. Hot paths append to ``recent``, which is later flushed into ``succeeded``."""

    __slots__ = ("failed", "recent", "succeeded")

    def __init__(self, succeeded: Histogram, failed: Histogram) -> None:
        self.succeeded = succeeded
        self.failed = failed
        self.recent: list[float] = []


class RequestTimes:
    """The request latencies of one member. Hot: updated for each request (benchmarks ``put`` and ``range``).

    Attributes:
        now: the monotonic clock.
        slow_seconds: the slow-request threshold.
        on_slow: called for each slow request.
        ranges: the time that ranges spend in the store, excluding the wait for the leader.
        quick_gets: single-key reads served on the fast path since the last scrape. They are recorded as taking no time,
            because reading the clock would take as long as the read.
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
        if method not in self._by_method:
            self._by_method[method] = Durations(Histogram(), Histogram())
        return self._by_method[method]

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
    """Return etcd's label for a method, or an empty string if etcd does not record it (such as Defragment)."""
    if method.startswith(("User", "Role")):
        return f"Auth{method}"
    if method == "Compact":
        return "Compaction"
    return method if method in _NAMED_ALIKE or method.startswith("Auth") else ""
