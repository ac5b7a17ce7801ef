"""Outlier ejection, without a server."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from recipes import Ejection, Instance
from recipes.discovery.instance_set import candidates, failing_in, filter_key_of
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
    # Only consecutive failures count, so the success has reset the count.
    assert not fail()
    assert fail()
    assert outliers.keep(both) == [LARGE]
    # The failure of a call that was already in flight does not eject the instance again.
    assert not fail()
    clock.seconds = 10
    assert outliers.keep(both) == both
    # After the instance has returned, a single failure ejects it again.
    assert fail()
    clock.seconds = 29.9
    assert outliers.keep(both) == [LARGE]
    clock.seconds = 30
    assert fail()
    # The third ejection lasts the maximum of 30 seconds, instead of doubling to 40.
    clock.seconds = 59.9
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


def test_default_policy_ejects_after_five_failures_for_thirty_seconds_and_at_most_five_minutes() -> None:
    clock = Clock()
    outliers = Outliers(Ejection(), clock)
    assert [outliers.report("1", failed=True) for _ in range(4)] == [False] * 4
    # The test runs many rounds, because doubling without a bound would overflow a float.
    for seconds in (30, 60, 120, 240, *[300] * 1100):
        assert outliers.report("1", failed=True)
        clock.seconds += seconds - 0.5
        assert outliers.keep([SMALL, LARGE]) == [LARGE]
        clock.seconds += 0.5
        assert outliers.keep([SMALL, LARGE]) == [SMALL, LARGE]


@pytest.mark.parametrize("reset", ["success", "removal"])
def test_success_or_removal_resets_the_failures_and_the_duration(reset: str) -> None:
    clock = Clock()
    outliers = Outliers(Ejection(failures=2, seconds=timedelta(seconds=10)), clock)
    for _ in range(2):
        assert [outliers.report("1", failed=True) for _ in range(2)] == [False, True]
        clock.seconds += 10
        assert outliers.keep([SMALL, LARGE]) == [SMALL, LARGE]
        if reset == "success":
            outliers.report("1", failed=False)
        else:
            outliers.forget("1")


def test_ejection_of_an_instance_outside_the_filter_does_not_count_toward_the_limit() -> None:
    clock = Clock()
    outliers = Outliers(Ejection(failures=1), clock)
    for name in "13":
        outliers.report(name, failed=True)
        clock.seconds += 1
    assert outliers.keep([SMALL, LARGE]) == [LARGE]


def test_instances_over_the_ejection_limit_are_marked_as_failing() -> None:
    outliers = Outliers(Ejection(failures=1), Clock())
    for name in "12":
        outliers.report(name, failed=True)
    kept = outliers.keep(candidates([SMALL, LARGE, THIRD], "filter"))
    assert (kept, failing_in(kept), filter_key_of(kept)) == ((SMALL, THIRD), {"1"}, "filter")


def test_unchanged_ejections_return_the_same_object_so_that_strategies_can_memoize() -> None:
    clock = Clock()
    instances = (SMALL, LARGE)
    outliers = Outliers(Ejection(failures=1, seconds=10), clock)
    assert outliers.keep(instances) is instances
    outliers.report("1", failed=True)
    assert outliers.keep(instances) is outliers.keep(instances)
    clock.seconds = 10
    assert outliers.keep(instances) is instances


def test_ejection_stores_durations_as_seconds_and_accepts_a_share_of_zero() -> None:
    ejection = Ejection(seconds=timedelta(minutes=1), seconds_max=timedelta(minutes=2), share_max=0)
    assert (ejection.seconds, ejection.seconds_max) == (60, 120)
    with pytest.raises(AttributeError):
        ejection.failures = 1  # type: ignore[misc]
