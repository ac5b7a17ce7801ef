"""Estimates the write times of revisions from this process's observations. No I/O; the caller passes the time.

The store has revisions but no timestamps. Sampling the current revision bounds each write between two samples. All
recent samples are kept, and older ones are progressively downsampled.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass

SAMPLES_MAX = 4096

AGE_PRECISION = 128
"""Beyond :data:`SAMPLES_MAX`, observations are merged until ages are exact to one part in this many."""


@dataclass(frozen=True, slots=True)
class Span:
    """The bounds of an event's time, in Unix time.

    Attributes:
        after: The lower bound, or None if there is no earlier sample.
        before: The upper bound.
    """

    after: float | None
    before: float


class Timeline:
    """Samples of the store's current revision over time.

    >>> line = Timeline()
    >>> for moment, revision in ((10.0, 5), (12.0, 5), (14.0, 9)):
    ...     line.saw(revision, moment)
    >>> line.when(7), line.when(5), line.when(10)
    (Span(after=12.0, before=14.0), Span(after=None, before=10.0), None)
    """

    def __init__(self) -> None:
        self._revisions: list[int] = []
        self._first: list[float] = []
        self._last: list[float] = []

    def saw(self, revision: int, moment: float) -> None:
        """Record a sample of the current revision."""
        # A lower revision means that the store was replaced, so the earlier samples no longer apply.
        if self._revisions and revision < self._revisions[-1]:
            self._revisions, self._first, self._last = [], [], []
        if self._revisions and revision == self._revisions[-1]:
            self._last[-1] = moment
            return
        self._revisions.append(revision)
        self._first.append(moment)
        self._last.append(moment)
        if len(self._revisions) > SAMPLES_MAX:
            self._thin(moment)

    def _thin(self, now: float) -> None:
        kept = [len(self._first) - 1]
        for place in reversed(range(kept[0])):
            if not place or (self._first[kept[-1]] - self._first[place]) * AGE_PRECISION > now - self._first[place]:
                kept.append(place)
        kept.reverse()
        self._revisions = [self._revisions[place] for place in kept]
        self._first = [self._first[place] for place in kept]
        self._last = [self._last[place] for place in kept]

    def when(self, revision: int) -> Span | None:
        """Return when a revision was written, or None if it is newer than the last sample."""
        place = bisect_left(self._revisions, revision)
        if place == len(self._revisions):
            return None
        return Span(self._last[place - 1] if place else None, self._first[place])
