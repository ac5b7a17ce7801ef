"""A member's virtual loop does things in order, whatever its machine goes through."""

from __future__ import annotations

from functools import partial

import pytest

from tests.campaigns.sim.cluster import Cluster
from tests.campaigns.sim.options import Options

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("way", ["in time", "by a shorter pause", "early"])
def test_simulated_process_runs_callbacks_in_order_after_it_is_paused_and_resumed(way: str) -> None:
    cluster = Cluster(0, Options(members=1, clients=0, watchers=0, holders=0))
    world, host = cluster.world, cluster.hosts[0]
    host.start()
    process = host.process
    assert process is not None
    happened: list[int] = []
    process.pause(5)
    for number in range(3):
        process.run(partial(happened.append, number))
        world.run_until(world.now + 0.1)
    assert happened == []
    if way == "by a shorter pause":
        process.pause(1)
        world.run_until(2)
    elif way == "early":
        process.go_on()
    else:
        world.run_until(6)
    process.run(partial(happened.append, 3))
    assert happened == [0, 1, 2, 3]
