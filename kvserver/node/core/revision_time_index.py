"""An index between revisions and wall-clock times. It stays in ``core``, whose import contract keeps it sans-I/O.

Revisions never decrease from one sample to the next. Times do if the clock was set back. For a period without writes,
only the first and last sample are kept.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import pairwise

from kvserver.proto.times_pb2 import Bracket, Sighting

HOUR_MS = 3_600_000


class RevisionTimeIndex:
    """Samples of the current revision and the time at which it was observed, oldest first.

    Attributes:
        unix_ms: the time of each sample.
        revisions: the revision of each sample.
    """

    def __init__(self) -> None:
        self.unix_ms = array("q")
        self.revisions = array("q")
        self._set_back: list[int] = []
        """The positions of the samples whose time is earlier than their predecessor's."""

    def __len__(self) -> int:
        return len(self.revisions)

    def add(self, unix_ms: int, revision: int) -> int:
        """Record the current revision, and return the sample's position. Samples before that position are unchanged."""
        times, revisions = self.unix_ms, self.revisions
        # If the revision went backwards, the store has lost writes and will reuse their revisions. Drop their samples.
        if revisions and revision < revisions[-1]:
            kept = bisect_right(revisions, revision)
            del times[kept:], revisions[kept:]
            self._set_back = [place for place in self._set_back if place < kept]
        if len(times) > 1 and revisions[-2] == revision and times[-2] <= times[-1] <= unix_ms:
            times[-1] = unix_ms
            return len(times) - 1
        if times and unix_ms < times[-1]:
            self._set_back.append(len(times))
        times.append(unix_ms)
        revisions.append(revision)
        return len(times) - 1

    def thin(self, count: int, kept_max: int) -> None:
        """Downsample the oldest ``count`` samples to one per hour and at most ``kept_max``, for long retentions."""
        times, revisions = self.unix_ms, self.revisions
        kept = [place for place in range(count) if not place or times[place] // HOUR_MS != times[place - 1] // HOUR_MS]
        del kept[: max(0, len(kept) - kept_max)]
        times[:count] = array("q", [times[place] for place in kept])
        revisions[:count] = array("q", [revisions[place] for place in kept])
        self._set_back = [place for place, (before, time) in enumerate(pairwise(times), 1) if time < before]

    def ages(self, unix_ms: int) -> Iterator[tuple[float, int]]:
        """Yield (age in seconds, revision), oldest first, for a member that starts at ``unix_ms``.

        A wrong clock must not make a revision look old. So ages are relative to the last sample rather than the current
        time, and samples from the future or from a clock that was set back are skipped.
        """
        last = max((time for time in self.unix_ms if time <= unix_ms), default=0)
        reached = 0
        for time, revision in zip(self.unix_ms, self.revisions, strict=True):
            if reached <= time <= last:
                reached = time
                yield (last - time) / 1000, revision

    def around_moment(self, unix_ms: int, present: Sighting) -> list[Bracket]:
        """Return the samples that bracket a time, once for each time that the clock passed it."""
        places = []
        for start, end in pairwise([0, *self._set_back, len(self)]):
            place = bisect_right(self.unix_ms, unix_ms, start, end)
            if start < place and (place < end or (end == len(self) and unix_ms <= present.unix_ms)):
                places.append(place)
        if not places and unix_ms <= present.unix_ms:
            places.append(0)
        return [self._before(place, present) for place in places]

    def around_revision(self, revision: int, present: Sighting) -> Bracket:
        """Return the samples between which a revision was written."""
        if revision > present.revision:
            return Bracket()
        return self._before(bisect_left(self.revisions, revision), present)

    def _before(self, place: int, present: Sighting) -> Bracket:
        later = self._at(place) if place < len(self) else present
        return Bracket(earlier=self._at(place - 1) if place else None, later=later)

    def _at(self, place: int) -> Sighting:
        return Sighting(unix_ms=self.unix_ms[place], revision=self.revisions[place])
