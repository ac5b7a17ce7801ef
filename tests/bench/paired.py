"""Comparisons that can decide on a machine whose speed varies.

Two measurements that directly follow each other see about the same machine, so each such pair gives one sample. The
verdict comes from a confidence interval of the samples' median, which assumes nothing about their distribution.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import NamedTuple

CONFIDENCE = 0.99


class Verdict(StrEnum):
    """Whether a limit is met. A measurement that is too noisy to tell does not pass."""

    MET = "met"
    MISSED = "missed"
    UNDECIDED = "undecided; repeat this on an idle machine"

    @classmethod
    def of(cls, is_met: bool) -> Verdict:
        """Return the verdict on a figure that needs no interval."""
        return cls.MET if is_met else cls.MISSED


class Interval(NamedTuple):
    """A median and its confidence interval."""

    median: float
    low: float
    high: float

    def __format__(self, spec: str) -> str:
        return f"{self.median:{spec}} ({self.low:{spec}} to {self.high:{spec}})"

    def at_most(self, limit: float) -> Verdict:
        """Compare the whole interval with an upper limit."""
        if self.low > limit:
            return Verdict.MISSED
        return Verdict.MET if self.high <= limit else Verdict.UNDECIDED

    def at_least(self, limit: float, resolution: float) -> Verdict:
        """Compare the interval with a lower limit that the true value may equal.

        No number of samples proves equality. So any significant shortfall is a miss, however small it is, and a pass
        also requires that the interval rules out a shortfall of more than ``resolution``.
        """
        if self.high < limit:
            return Verdict.MISSED
        return Verdict.MET if self.low >= limit - resolution else Verdict.UNDECIDED


def alternate(subject: Callable[[], float], baseline: Callable[[], float], rounds: int) -> list[tuple[float, float]]:
    """Return the subject's and the baseline's result in each round. They take turns at going first."""
    pairs = []
    for number in range(rounds):
        pairs.append((subject(), baseline()) if number % 2 else (baseline(), subject())[::-1])
    return pairs


def median_interval(samples: Sequence[float]) -> Interval:
    """Return the median with the interval of the sign test, which is unbounded for fewer than eight samples."""
    count = len(samples)
    rank = 0
    outcomes = 1  # the ways in which at most ``rank`` samples lie below the true median
    while outcomes / 2**count <= (1 - CONFIDENCE) / 2:
        rank += 1
        outcomes += math.comb(count, rank)
    bounds = [-math.inf, *sorted(samples), math.inf]
    return Interval(statistics.median(samples), bounds[rank], bounds[-1 - rank])
