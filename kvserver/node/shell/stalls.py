"""When a member lately was held up, and by what: noted as it happens, read for a request that turns out slow.

So a request carries nothing but the time of its start. Quick steps are not noted: under load the disk is always at
work, and yet no reason for a slow request unless single writes take long.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

NOTABLE_SECONDS = 0.005
"""A disk write, an apply or a stall that is shorter is not noted."""

SPANS_MAX = 1024
"""Of one kind: at least five seconds of them, about as long as a request may wait."""

Span = tuple[float, float]
"""Start and end on the monotonic clock."""


class Delays:
    """The latest spans of each kind, oldest first.

    Attributes:
        disk: writes of the log.
        writing_since: the start of the write that is under way on the log thread, if there is one.
        apply: applying entries, at once or in slices.
        scan: slices of large ranges, hashes and compactions.
        stall: the loop did not run, for whatever reason.
    """

    def __init__(self) -> None:
        self.disk: deque[Span] = deque(maxlen=SPANS_MAX)
        self.writing_since: float | None = None
        self.apply: deque[Span] = deque(maxlen=SPANS_MAX)
        self.scan: deque[Span] = deque(maxlen=SPANS_MAX)
        self.stall: deque[Span] = deque(maxlen=SPANS_MAX)


def note_slice(spans: deque[Span], start: float, end: float) -> None:
    """Note a slice of long work; slices that follow each other closely make one span."""
    if spans and start - spans[-1][1] < NOTABLE_SECONDS:
        start = spans.pop()[0]
    spans.append((start, end))


def within(window: Span, spans: Iterable[Span]) -> list[Span]:
    """Return the parts of spans that lie in a window."""
    first, last = window
    return [(max(start, first), min(end, last)) for start, end in spans if end > first and start < last]


def shares(window: Span, causes: Mapping[str, Iterable[Span]]) -> dict[str, float]:
    """Return the seconds of a window that each cause covers; where several do, the first of them counts.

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
