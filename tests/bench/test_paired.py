"""Paired comparisons tell a slowdown from noise."""

from __future__ import annotations

import math
from itertools import count

import pytest

from tests.bench.paired import Interval, Verdict, alternate, median_interval

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("samples", "bounds"), [(7, (-math.inf, math.inf)), (8, (1, 8)), (20, (4, 17))])
def test_interval_has_the_ranks_of_the_sign_test(samples: int, bounds: tuple[float, float]) -> None:
    assert median_interval(range(samples, 0, -1))[1:] == bounds


def test_sides_take_turns_at_going_first() -> None:
    clock = count(1)
    assert alternate(lambda: next(clock), lambda: -next(clock), 2) == [(2, -1), (3, -4)]


@pytest.mark.parametrize(("limit", "verdict"), [(3, Verdict.MET), (2.5, Verdict.UNDECIDED), (0.9, Verdict.MISSED)])
def test_upper_limit_must_hold_for_the_whole_interval(limit: float, verdict: Verdict) -> None:
    assert Interval(2, 1, 3).at_most(limit) is verdict


@pytest.mark.parametrize(
    ("low", "high", "verdict"), [(0.97, 1.01, Verdict.MET), (0.97, 0.99, Verdict.MISSED), (0.9, 1.1, Verdict.UNDECIDED)]
)
def test_neither_a_small_shortfall_nor_noise_passes_for_equality(low: float, high: float, verdict: Verdict) -> None:
    assert Interval(0.98, low, high).at_least(1, 0.05) is verdict
