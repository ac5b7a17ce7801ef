"""When a grace period begins and ends, in virtual time and without a server."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvserver.proto import kv_pb2
from recipes import Instance, Status
from recipes._core.mirror.prefix_mirror import Change
from recipes.discovery import removal_grace
from recipes.discovery.removal_grace import RemovalGrace
from tests.support.clock import Clock

LEASED = kv_pb2.KeyValue(lease=7)
UNLEASED = kv_pb2.KeyValue()
UP = Instance("web", "a", "a:1")


class View:
    """Stands in for a view and its mirror."""

    def __init__(self) -> None:
        self.timers = Clock()
        self.available = 0
        self.removed = ""
        self.mirror: Any = SimpleNamespace(published_revision=5, revision=9, stale_seconds=0, was_missed=lambda _: True)
        self.grace = RemovalGrace(self.mirror, self._remove, lambda: self.available)

    def _remove(self, changes: list[Change]) -> None:
        assert changes
        for change in changes:
            assert (change.new, change.revision) == (None, 9)
            assert not self.grace.delays(change, UP)
            self.removed += change.key.decode()

    def miss(self, names: str) -> None:
        """Report removals that happened during an outage."""
        for name in names:
            assert self.grace.delays(Change(name.encode(), LEASED, None, 6), Instance("web", name, f"{name}:1"))
        self.grace.review_soon()

    def register(self, name: str) -> None:
        assert not self.grace.delays(Change(name.encode(), None, LEASED, 7), UP)
        self.grace.review_soon()

    def removed_after(self, seconds: float) -> str:
        self.timers.advance(seconds)
        return self.removed


@pytest.fixture
def view(monkeypatch: pytest.MonkeyPatch) -> View:
    view = View()
    monkeypatch.setattr(removal_grace, "asyncio", SimpleNamespace(get_running_loop=lambda: view.timers))
    return view


@pytest.mark.parametrize(
    ("old", "new", "instance"),
    [
        (LEASED, LEASED, UP),
        (None, None, UP),
        (LEASED, None, None),
        (UNLEASED, None, UP),
        (LEASED, None, Instance("web", "a", "a:1", status=Status.DRAINING)),
    ],
    ids=["update", "no record", "not in the view", "no lease", "draining"],
)
def test_change_that_cannot_be_an_expiry_is_not_delayed(view: View, old: Any, new: Any, instance: Any) -> None:
    assert not view.grace.delays(Change(b"a", old, new, 6), instance)
    view.grace.review_soon()
    assert view.timers.pending == 0


def test_grace_period_lasts_fifteen_seconds(view: View) -> None:
    view.miss("a")
    assert view.removed_after(14.5) == ""
    assert view.grace.records == {b"a": LEASED}
    assert view.removed_after(0.5) == "a"
    assert view.grace.records == {}


def test_instance_that_registers_again_is_not_removed(view: View) -> None:
    view.available = 5
    view.miss("a")
    view.register("a")
    assert view.removed_after(60) == ""


def test_grace_period_starts_again_if_it_ends_during_an_outage(view: View) -> None:
    view.miss("ab")
    view.mirror.stale_seconds = 3
    assert view.removed_after(15) == ""
    view.mirror.stale_seconds = 0
    view.register("b")
    assert view.removed_after(14.5) == ""
    assert view.removed_after(0.5) == "a"


@pytest.mark.parametrize(
    ("missed", "available", "removed"), [("a", 2, ""), ("a", 3, "a"), ("ab", 4, ""), ("ab", 5, "ab")]
)
def test_only_a_minority_is_removed_after_one_second(view: View, missed: str, available: int, removed: str) -> None:
    view.available = available
    view.miss(missed)
    assert view.removed_after(0.75) == ""
    assert view.removed_after(0.25) == removed


def test_each_missed_removal_postpones_the_count_but_other_changes_do_not(view: View) -> None:
    view.available = 5
    view.miss("a")
    view.timers.advance(0.5)
    view.miss("b")
    assert view.removed_after(0.75) == ""
    view.register("c")
    assert view.removed_after(0.25) == "ab"
    # Each of the two grace periods has a timer.
    assert view.timers.pending == 2


def test_minority_is_a_last_resort_until_it_registers_or_is_replaced_or_its_grace_period_ends(view: View) -> None:
    view.available = 7
    view.miss("abc")
    assert not view.grace.last_resort
    assert view.removed_after(1) == "abc"
    view.register("b")
    view.grace.take_replaced([Instance("web", "d", "c:1")])
    assert view.removed_after(13.5) == "abc"
    assert view.grace.last_resort == {"a": UP}
    view.timers.advance(0.5)
    assert not view.grace.last_resort


def test_minority_is_not_counted_during_an_outage(view: View) -> None:
    view.available = 3
    view.miss("a")
    view.mirror.stale_seconds = 3
    assert view.removed_after(5) == ""
    view.mirror.stale_seconds = 0
    assert view.removed_after(1) == "a"


def test_kept_instance_is_replaced_only_by_a_registered_one_with_its_address(view: View) -> None:
    view.miss("ab")
    instances = [UP, Instance("web", "b", "b:1"), Instance("web", "c", "b:1")]
    assert [change.key for change in view.grace.take_replaced(instances)] == [b"b"]
    assert view.removed_after(15) == "a"


def test_close_cancels_every_timer(view: View) -> None:
    view.miss("ab")
    view.grace.close()
    assert view.timers.pending == 0
    assert view.grace.records == {}


@pytest.mark.parametrize(("available", "seconds"), [(2, 15), (5, 1)])
def test_timers_restart_on_the_loop_of_a_forked_child(view: View, available: int, seconds: float) -> None:
    view.available = available
    view.miss("ab")
    view.timers = Clock()
    view.grace.restart_timers()
    view.register("b")
    assert view.removed_after(seconds) == "a"


def test_forked_child_counts_the_minority_without_a_further_change(view: View) -> None:
    view.available = 3
    view.miss("a")
    view.timers = Clock()
    view.grace.restart_timers()
    assert view.removed_after(1) == "a"
