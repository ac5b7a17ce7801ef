"""Outlier ejection, without a server."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Ejection, Instance
from recipes.discovery.outlier_ejection import Outliers

SMALL = Instance("s", "1", "a:1", {"zone": "a"}, weight=1)
LARGE = Instance("s", "2", "b:1", {"zone": "b"}, weight=9)
THIRD = Instance("s", "3", "c:1", {"zone": "b"}, weight=1)


class Clock:
    def __init__(self) -> None:
        self.seconds = 0.0

    def __call__(self) -> float:
        return self.seconds


def test_ejection_lasts_longer_each_time_and_ends_with_a_success() -> None:
    clock = Clock()
    outliers = Outliers(Ejection(failures=2, seconds=10, seconds_max=30), clock)
    both = [SMALL, LARGE]

    def fail() -> bool:
        return outliers.report("1", failed=True)

    assert not fail()
    assert not outliers.report("1", failed=False)
    assert not fail()  # only failures in a row count
    assert fail()
    assert outliers.keep(both) == [LARGE]
    assert not fail()  # one that was under way
    clock.seconds = 10
    assert outliers.keep(both) == both
    assert fail()  # on trial: one is enough
    clock.seconds = 29.9
    assert outliers.keep(both) == [LARGE]
    clock.seconds = 30
    assert fail()
    clock.seconds = 59.9  # 30, not 40
    assert outliers.keep(both) == [LARGE]
    clock.seconds = 60
    assert not outliers.report("1", failed=False)
    assert not fail()
    assert outliers.keep(both) == both


def test_outlier_ejection_at_its_cap_ejects_only_the_instances_that_failed_first() -> None:
    clock = Clock()
    outliers = Outliers(Ejection(failures=1, seconds=10), clock)
    for name in "123":
        outliers.report(name, failed=True)
        clock.seconds += 1
    assert outliers.keep([SMALL, LARGE, THIRD]) == [SMALL, LARGE]
    assert outliers.keep([SMALL]) == [SMALL]
    outliers.forget("3")
    assert outliers.keep([SMALL, LARGE, THIRD]) == [SMALL, THIRD]


@pytest.mark.parametrize(
    "wrong", [{"failures": 0}, {"seconds": 0}, {"seconds_max": -1}, {"share_max": 1.5}, {"seconds": float("nan")}]
)
def test_invalid_ejection_options_are_rejected(wrong: dict[str, float]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        Ejection(**wrong)  # type: ignore[arg-type]


def test_outlier_ejections_take_effect_and_expire_even_if_the_instance_list_never_changes() -> None:
    clock, instances = Clock(), (SMALL, LARGE, THIRD)
    outliers = Outliers(Ejection(failures=1, seconds=10, share_max=1), clock)
    outliers.report(SMALL.id, failed=True)
    assert outliers.keep(instances) == (LARGE, THIRD)
    clock.seconds = 5
    outliers.report(LARGE.id, failed=True)
    assert outliers.keep(instances) == (THIRD,)
    clock.seconds = 10
    assert outliers.keep(instances) == (SMALL, THIRD)


def test_ejection_rejects_an_async_is_failure_function() -> None:
    with pytest.raises(TypeError, match="is_failure=sleep is an async function"):
        Ejection(is_failure=asyncio.sleep)
