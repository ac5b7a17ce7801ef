"""Load-balancing strategies, without a server."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from datetime import timedelta

import pytest

from recipes import Ejection, Instance, Rendezvous, RoundRobin, TwoChoices, WeightedRandom, ZoneFirst
from recipes.discovery.load_balancing import Strategy
from recipes.discovery.outlier_ejection import Outliers

SMALL = Instance("s", "1", "a:1", {"zone": "a"}, weight=1)
LARGE = Instance("s", "2", "b:1", {"zone": "b"}, weight=9)
THIRD = Instance("s", "3", "c:1", {"zone": "b"}, weight=1)


def test_weighted_random_picks_in_proportion_to_weight() -> None:
    strategy = WeightedRandom(random.Random(7))
    picks = Counter(strategy.pick([SMALL, LARGE], {}).id for _ in range(1000))
    assert 850 < picks["2"] < 950


def test_power_of_two_choices_prefers_less_busy_instances_and_skips_the_busiest() -> None:
    strategy = TwoChoices(random.Random(7))
    busy = {"1": 5, "3": 9}
    picks = Counter(strategy.pick([SMALL, LARGE, THIRD], busy).id for _ in range(300))
    assert picks["3"] == 0
    assert picks["2"] > picks["1"] > 0
    assert strategy.pick([SMALL], {}) is SMALL


def test_rendezvous_hashing_is_weighted_and_remaps_only_the_keys_of_a_removed_instance() -> None:
    keys = [f"user-{number}" for number in range(2000)]
    everybody = [SMALL, LARGE, THIRD]
    before = {key: Rendezvous().pick(everybody, {}, key).id for key in keys}
    counts = Counter(before.values())
    # The large instance has 9/11 of the total weight.
    assert 1500 < counts["2"] < 1750
    after = {key: Rendezvous().pick([SMALL, THIRD], {}, key).id for key in keys}
    assert all(after[key] == before[key] for key in keys if before[key] != "2")
    assert set(after.values()) == {"1", "3"}
    with pytest.raises(ValueError, match="requires a key"):
        Rendezvous().pick(everybody, {})


def test_zone_first_prefers_the_local_zone_and_falls_back() -> None:
    everybody = [SMALL, LARGE, THIRD]
    near = ZoneFirst("b", RoundRobin())
    assert [near.pick(everybody, {}).id for _ in range(4)] in (["2", "3", "2", "3"], ["3", "2", "3", "2"])
    assert ZoneFirst("nowhere").pick(everybody, {}) in everybody
    careful = ZoneFirst("a", RoundRobin(), least=2)
    assert sorted(careful.pick(everybody, {}).id for _ in range(3)) == ["1", "2", "3"]


@pytest.mark.parametrize("count", [100, 1000])
@pytest.mark.parametrize("make", [RoundRobin, WeightedRandom, TwoChoices, lambda: ZoneFirst("a", WeightedRandom())])
def test_load_balancer_pick_does_not_scan_all_instances(make: Callable[[], Strategy], count: int) -> None:
    looks = 0

    class Noted(Instance):
        def __getattribute__(self, name: str) -> object:
            nonlocal looks
            looks += 1
            return super().__getattribute__(name)

    instances = tuple(Noted("s", f"{number:04}", "a:1", {"zone": "a"}) for number in range(count))
    strategy, outliers = make(), Outliers(Ejection(failures=1, seconds=timedelta(minutes=1)), lambda: 0.0)
    outliers.report("0007", failed=True)
    strategy.pick(outliers.keep(instances), {})
    looks = 0
    assert "0007" not in {strategy.pick(outliers.keep(instances), {}).id for _ in range(100)}
    assert looks <= 12 * 100
