"""Records a member's recent delays and their causes, for explaining slow requests afterwards.

A request therefore needs to carry only its start time. Fast operations are not recorded: under load the disk is always
busy, but it explains a slow request only if individual writes are slow.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

NOTABLE_SECONDS = 0.005
"""Disk writes, applies and stalls shorter than this are not recorded."""

SPANS_MAX = 1024
"""The spans kept per cause: at least five seconds' worth, roughly the request timeout."""

Span = tuple[float, float]
"""Start and end on the monotonic clock."""


class Delays:
    """The most recent spans of each cause, oldest first.

    Attributes:
        disk: log writes.
        writing_since: the start of the write in flight on the log thread, if any.
        apply: applying entries, in one step or in slices.
        scan: slices of large ranges, hashes and compactions.
        stall: event loop stalls of any cause.
    """

    def __init__(self) -> None:
        self.disk: deque[Span] = deque(maxlen=SPANS_MAX)
        self.writing_since: float | None = None
        self.apply: deque[Span] = deque(maxlen=SPANS_MAX)
        self.scan: deque[Span] = deque(maxlen=SPANS_MAX)
        self.stall: deque[Span] = deque(maxlen=SPANS_MAX)


def note_slice(spans: deque[Span], start: float, end: float) -> None:
    """Record a job slice, merging it with the previous span if the gap is small."""
    if spans and start - spans[-1][1] < NOTABLE_SECONDS:
        start = spans.pop()[0]
    spans.append((start, end))


def within(window: Span, spans: Iterable[Span]) -> list[Span]:
    """Return the spans clipped to a window."""
    first, last = window
    return [(max(start, first), min(end, last)) for start, end in spans if end > first and start < last]


def shares(window: Span, causes: Mapping[str, Iterable[Span]]) -> dict[str, float]:
    """Return the seconds of a window covered by each cause. Overlaps are attributed to the first cause.

    >>> shares((10.0, 20.0), {"disk": [(1, 2), (8, 13)], "stall": [(11, 12), (12, 15), (19, 30)]})
    {'disk': 3.0, 'stall': 3.0}
    """
    found: dict[str, float] = {}
    taken: list[Span] = []
    for cause, spans in causes.items():
        taken = sorted(taken + within(window, spans))
        covered, reached = 0.0, window[0]
        for start, end in taken:
            if end > reached:
                covered += end - max(start, reached)
                reached = end
        found[cause] = covered - sum(found.values())
    return found
