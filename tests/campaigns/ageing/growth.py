"""Whether a series of counts shows a leak."""

from __future__ import annotations

from collections.abc import Sequence

SLACK = 4
"""Connections and threads are opened on demand, so a count may rise by this much without a leak."""


def levels(samples: Sequence[int]) -> list[int]:
    """Return the lowest count in each quarter of a run. Work in flight only ever adds to a count.

    >>> levels([5, 9, 6, 5, 8, 7, 7, 7])
    [5, 5, 7, 7]
    """
    count = len(samples)
    return [min(samples[count * quarter // 4 : count * (quarter + 1) // 4]) for quarter in range(4)]


def keeps_growing(samples: Sequence[int]) -> bool:
    """Return whether a count rose in both quarters of the second half. One step is the first use of something."""
    _, second, third, fourth = levels(samples)
    return second < third < fourth and fourth - second > SLACK
