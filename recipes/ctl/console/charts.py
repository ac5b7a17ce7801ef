"""SVG sparklines. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

WIDTH, HEIGHT = 300, 48


@dataclass(frozen=True, slots=True)
class Line:
    """A sparkline.

    Attributes:
        points: SVG coordinates in a box of :data:`WIDTH` by :data:`HEIGHT`.
        most: The value at the top edge.
    """

    points: str
    most: float

    def svg(self, label: str) -> str:
        """Return the SVG element.

        Args:
            label: The accessible name. It is not escaped, so never pass text from the store.
        """
        if not self.points:
            return f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" aria-hidden="true"></svg>'
        first, last = self.points.partition(",")[0], self.points.rpartition(" ")[2].partition(",")[0]
        area = f"{first},{HEIGHT} {self.points} {last},{HEIGHT}"
        return (
            f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" preserveAspectRatio="none" role="img" aria-label="{label}">'
            f'<polygon points="{area}"/><polyline points="{self.points}"/></svg>'
        )


def line(samples: Sequence[tuple[float, float]], seconds: float, *, least: float = 0.0) -> Line:
    """Return a sparkline with the newest sample at the right edge.

    Args:
        samples: Pairs of time in seconds and value.
        seconds: The width of the time window.
        least: The minimum value of the top edge, which keeps noise near zero flat.

    >>> line([(0, 0.0), (30, 5.0), (60, 10.0)], 60).points
    '0,47 150,24 300,1'
    """
    if not samples:
        return Line("", least)
    most = max(least, *(value for _, value in samples)) or 1.0
    end = samples[-1][0]
    points = " ".join(
        f"{WIDTH * (1 - (end - when) / seconds):.0f},{HEIGHT - 1 - value / most * (HEIGHT - 2):.0f}"
        for when, value in samples
        if end - when <= seconds
    )
    return Line(points, most)


def rates(samples: Sequence[tuple[float, int]]) -> list[tuple[float, float]]:
    """Return a counter's rate per second between consecutive samples.

    >>> rates([(0, 10), (2, 30), (4, 30)])
    [(2, 10.0), (4, 0.0)]
    """
    return [
        (after[0], max(0, after[1] - before[1]) / (after[0] - before[0]))
        for before, after in pairwise(samples)
        if after[0] > before[0]
    ]
