"""Virtual time keeps things in order."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.campaigns.sim.world import World

pytestmark = pytest.mark.slow


def test_simulator_runs_events_due_at_the_same_time_in_the_order_they_were_scheduled() -> None:
    world = World(0)
    due = 0.4044868023703469
    happened: list[int] = []

    def ask(number: int) -> Callable[[], object]:
        return lambda: world.at(due, lambda: happened.append(number))

    # Because of floating-point rounding, `now + (due - now)` exceeds `due` for the second of these times only.
    for number, now in enumerate((0.11915990224210005, 0.1463711942031832, 0.27685875387600417)):
        world.at(now, ask(number))
    world.run_until(1)
    assert happened == [0, 1, 2]
