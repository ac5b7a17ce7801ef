"""Nobody writes who does not hold: short forms of the campaigns ``interleavings`` and ``paused``."""

from __future__ import annotations

import random

import pytest

from recipes.locks.wait_rules import Blocker, Exclusive
from recipes.testing import EmbeddedCluster
from tests.campaigns.faults.checker import HistoryError
from tests.recipes import interleavings, paused
from tests.recipes.exclusion_checker import in_turn

pytestmark = [pytest.mark.guarantee, pytest.mark.asyncio, pytest.mark.processes]


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("contest", interleavings.CONTESTS)
async def test_only_lock_holders_write_under_random_faults(
    endpoint: str, namespace: str, contest: str, seed: int
) -> None:
    checker = await interleavings.contest(endpoint, namespace, contest, seed)
    assert checker.accepted > 0


async def test_only_lock_holders_write_during_cluster_leader_loss(kv_cluster: EmbeddedCluster) -> None:
    checker = await interleavings.contest(
        kv_cluster.endpoints,
        "exclusion/",
        "lock",
        seed=1,
        disturb=lambda: interleavings.lose_the_leader(kv_cluster, random.Random(1)),
    )
    assert checker.accepted > 0


async def test_mutual_exclusion_checker_detects_a_broken_lock(
    endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hurry(self: Exclusive, *_: object) -> Blocker | None:
        return None

    monkeypatch.setattr(Exclusive, "blocker", hurry)
    with pytest.raises(HistoryError, match="stale writes were accepted"):
        for seed in range(20):
            await interleavings.contest(endpoint, f"{namespace}{seed}/", "lock", seed)


async def test_paused_lock_holders_see_the_loss_and_their_guarded_writes_fail(endpoint: str, namespace: str) -> None:
    summary = await paused.campaign(endpoint, namespace, rounds=24, seed=1)
    summary.check()
    assert summary.rounds >= 24
    # Writes without a guard did arrive stale, which shows that the test provokes the race.
    assert summary.unguarded_stale >= summary.unguarded > 0


async def test_mutual_exclusion_checker_identifies_the_holders_of_each_lock_kind() -> None:
    queue = {"held/x/read/1": 5, "held/x/read/2": 6, "held/x/write/3": 7, "held/x/read/4": 8}
    assert [in_turn("rwlock", key, queue) for key in queue] == [True, True, False, False]
    queue = {"held/x/1": 5, "held/x/2": 6, "held/x/3": 7, "held/x/4": 8}
    assert [in_turn("lock", key, queue) for key in queue] == [True, False, False, False]
    assert [in_turn("semaphore2", key, queue) for key in queue] == [True, True, False, False]
    assert not in_turn("lock", "held/x/gone", queue)
