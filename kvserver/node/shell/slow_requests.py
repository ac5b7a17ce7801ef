"""Counts and logs slow requests, with a breakdown of where the time went.

The duration is attributed to the delays recorded during the request (``stalls``). If the request involves peers, the
remainder is attributed to them: their disks, the network or an election. Keys are logged, values and passwords never.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from heapq import nlargest
from math import inf

from kvserver.auth.changes import CHANGES
from kvserver.errors import KvError
from kvserver.metrics import Value
from kvserver.mvcc.txn import Txn
from kvserver.node.core.engine import Engine
from kvserver.node.request_latency import SlowRequest
from kvserver.node.shell.monitor import Monitor
from kvserver.node.shell.stalls import Span, shares, within

log = logging.getLogger(__name__)

LINES_PER_SECOND_MAX = 5
"""The log rate limit. One slow disk write delays thousands of requests, and logging them all would delay more."""

KEY_BYTES_SHOWN_MAX = 200

_WRITES = frozenset(
    {"Put", "DeleteRange", "Txn", "Compact", "LeaseGrant", "LeaseRevoke", "Alarm", "Authenticate", *CHANGES}
    | {"MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"}
)
_SCANS = frozenset(("Range", "ReadonlyTxn", "Compact", "Hash", "HashKV", "LeaseLeases"))
_LOCAL = frozenset(("Status", "Check", "Hash", "HashKV", "Defragment", "LeaseLeases"))
_WITH_PASSWORD = frozenset(("Authenticate", "UserAdd", "UserChangePassword"))


class SlowRequests:
    """The slow-request log of one member, explained by the delays that ``monitor`` records."""

    def __init__(self, engine: Engine, monitor: Monitor) -> None:
        self._engine = engine
        self._monitor = monitor
        # Export each counter as 0 from the start, because Prometheus's rate() misses the first increase of a new
        # series.
        self._counts: Counter[tuple[str, ...]] = Counter(
            {(name,): 0 for name in ("Range", "Put", "DeleteRange", "Txn")}
        )
        self._second_began = -inf
        self._lines = 0
        self._suppressed = 0

    def samples(self) -> Mapping[str, Value]:
        """Return the metric; a source for ``metrics.Metrics``."""
        return {"kvserver_slow_requests_total": self._counts}

    def note(self, slow: SlowRequest) -> None:
        """Count a slow request, and log it unless the rate limit is reached."""
        self._counts[slow.method,] += 1
        now = slow.started + slow.seconds
        if now - self._second_began >= 1.0:
            self._second_began = now
            self._lines = 0
        if self._lines >= LINES_PER_SECOND_MAX:
            self._suppressed += 1
            return
        self._lines += 1
        fields = {**_described(slow), "spent": self._spent(slow, now)}
        if self._suppressed:
            fields["not-logged-before"] = self._suppressed
            self._suppressed = 0
        log.warning("slow request: %s took %.3f s", slow.method, slow.seconds, extra=fields)

    def _spent(self, slow: SlowRequest, now: float) -> dict[str, float]:
        """Return a request's duration in seconds by cause, largest first."""
        delays = self._monitor.delays
        window = (slow.started, now)
        # Applying entries can overlap with a disk write. "apply" is listed first, so that it is charged for the
        # overlap.
        causes: dict[str, Iterable[Span]] = {"apply": delays.apply}
        if slow.method in _WRITES:
            writes = within(
                window, (*delays.disk, (now if delays.writing_since is None else delays.writing_since, now))
            )
            # A request waits for at most two writes: the one in flight when it arrives, and its own.
            causes["disk"] = nlargest(2, writes, key=lambda span: span[1] - span[0])
        if slow.method in _SCANS:
            causes["scan"] = delays.scan
        causes["stall"] = (*delays.stall, (self._monitor.due, now))
        spent = shares(window, causes)
        spent[self._cause_of_rest(slow)] = slow.seconds - sum(spent.values())
        ordered = sorted(spent.items(), key=lambda item: -item[1])
        return {cause: round(seconds, 3) for cause, seconds in ordered if seconds >= 0.001}

    def _cause_of_rest(self, slow: SlowRequest) -> str:
        is_local = self._engine.is_alone or slow.method in _LOCAL or getattr(slow.request, "serializable", False)
        if slow.method in _WITH_PASSWORD:
            return "password" if is_local else "password-or-members"
        return "other" if is_local else "members"


def _described(slow: SlowRequest) -> dict[str, object]:
    """Return the log fields for a request: client, key and sizes. For a txn, only the first key is logged."""
    fields: dict[str, object] = {"remote": slow.remote}
    request = slow.request
    result = slow.result
    if isinstance(request, Txn):
        fields["operations"] = request.length
        request = next(iter(request.compares or request.success or request.failure), None)
    for name in ("key", "range_end"):
        if key := getattr(request, name, b""):
            fields[name.replace("_", "-")] = key[:KEY_BYTES_SHOWN_MAX].decode("utf-8", "backslashreplace")
    # Omit the size of a request that contains a password, because the size would reveal the password's length.
    if slow.method not in _WITH_PASSWORD:
        fields["request-bytes"] = slow.request_bytes
    if isinstance(result, KvError):
        fields["error"] = result.message
    else:
        fields["response-bytes"] = len(result) if isinstance(result, bytes) else sum(map(len, result))
    return fields
