"""How a view's round robin spreads picks over callers, filters and threads."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from recipes import Ejection, Instance, RoundRobin, ZoneFirst, sync
from recipes.testing import EmbeddedNode


@pytest.fixture
def registry(node: EmbeddedNode, namespace: str) -> Iterator[sync.Registry]:
    with sync.Client(node.endpoint, namespace=namespace, timeout=30) as kv:
        for name in "abcd":
            tags = ["sql", "primary" if name == "a" else "replica"]
            kv.put(f"services/db/{name}", {"address": f"{name}:1", "tags": tags, "metadata": {"zone": "eu"}})
        yield sync.Registry(kv)


def test_callers_start_at_different_instances() -> None:
    instances = [Instance("db", name, "a:1") for name in "abcd"]
    assert {RoundRobin().pick(instances, {}).id for _ in range(200)} == set("abcd")


def test_forked_children_do_not_continue_at_the_position_of_their_parent(registry: sync.Registry) -> None:
    first_picks = set()
    with registry.discover("db") as view:
        for _ in range(200):
            view._inner.after_fork()
            full_round = [view.pick().id for _ in range(4)]
            first_picks.add(full_round[0])
    assert first_picks == set("abcd")


@pytest.mark.parametrize("strategy", [None, ZoneFirst("eu"), ZoneFirst("us")])
def test_each_filter_has_its_own_position(registry: sync.Registry, strategy: ZoneFirst | None) -> None:
    with registry.discover("db", strategy=strategy, ejection=Ejection(failures=1)) as view:
        view.report(view.instances[3], failed=True)
        filters: list[dict[str, Any]] = [
            {},
            {"tags": ["sql"]},
            {"tags": ["primary"]},
            {"tags": ["replica"]},
            {"exclude": [view.instances[1]]},
        ]
        rounds = [[view.pick(**options).id for options in filters] for _ in range(6)]
    picks = ["".join(sorted(column)) for column in zip(*rounds, strict=True)]
    assert picks == ["aabbcc", "aabbcc", "aaaaaa", "bbbccc", "aaaccc"]


def test_views_that_share_a_strategy_have_their_own_positions(registry: sync.Registry) -> None:
    shared = RoundRobin()
    with registry.discover("db", strategy=shared) as one, registry.discover("db", strategy=shared) as other:
        assert len({(one.pick(), other.pick()) for _ in range(4)}) == 4


def test_concurrent_picks_are_spread_evenly(registry: sync.Registry) -> None:
    with registry.discover("db") as view, ThreadPoolExecutor(4) as pool:
        counts = pool.map(lambda _: Counter(view.pick().id for _ in range(10_000)), range(4))
        assert sum(counts, Counter()) == dict.fromkeys("abcd", 10_000)


def test_string_counts_as_one_tag(registry: sync.Registry) -> None:
    with registry.register("db", "e:1", tags="blue") as registration, registry.discover("db", tags="blue") as view:
        with view.borrow(tags="blue") as borrowed:
            assert borrowed.tags == view.pick(tags="blue").tags == ("blue",)
        registration.update(tags="green")
        assert registration.instance.tags == ("green",)


class Counting(RoundRobin):
    calls = 0

    def pick(self, instances: Any, outstanding: Any, key: str | None = None) -> Instance:
        calls = self.calls
        # The sleep makes a lost update likely if two threads get here concurrently.
        time.sleep(0.001)
        self.calls = calls + 1
        return instances[0]


def test_custom_strategy_is_never_called_concurrently(registry: sync.Registry) -> None:
    custom = Counting()
    with (
        registry.discover("db", strategy=custom) as direct,
        registry.discover("db", strategy=ZoneFirst("eu", custom)) as nested,
        ThreadPoolExecutor(4) as pool,
    ):
        list(pool.map(lambda view: view.pick(), [direct, nested] * 20))
    assert custom.calls == 40
