"""The snapshot of a view, and the candidates that it gives to a strategy."""

from __future__ import annotations

from recipes import Instance
from recipes.discovery.instance_set import TAG_SETS_MAX, InstanceSet, candidates, failing_in, filter_key_of, without

A = Instance("web", "a", "a:1", weight=1, tags=("eu", "gpu"))
B = Instance("web", "b", "b:1", weight=3, tags=("eu",))
C = Instance("web", "c", "c:1", weight=1)


def test_lists_are_sorted_by_id_and_computed_once() -> None:
    known = InstanceSet({"c": C, "a": A, "b": B}, "view")
    assert known.all() == known.available() == (A, B, C)
    assert known.available(frozenset({"eu", "gpu"})) == (A,)
    assert known.all() is known.all()
    assert known.available() is known.available()


def test_cache_of_tag_filters_is_bounded() -> None:
    known = InstanceSet({"a": A}, "view")
    first = known.available()
    for number in range(TAG_SETS_MAX - 1):
        known.available(frozenset({str(number)}))
    assert known.available() is first
    known.available(frozenset({"one too many"}))
    assert known.available() is not first


def test_candidates_have_cumulative_weights_only_if_their_weights_differ() -> None:
    assert candidates([A, B, C], None).weights == [1, 4, 5]
    assert candidates([A, C], None).weights is None


def test_exclusion_is_a_filter_of_its_own_that_remembers_the_failing_instances() -> None:
    matching = candidates([A, B, C], "filter", frozenset("c"))
    rest = without(matching, [A])
    assert (rest, failing_in(rest)) == ((B, C), {"c"})
    assert len({filter_key_of(one) for one in (matching, rest, without(matching, [B]), without([A, B], [A]))}) == 4
    assert (filter_key_of([A]), failing_in([A])) == (None, frozenset())
