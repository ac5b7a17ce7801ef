"""Members die, stand still and are cut off while clients write: nothing acknowledged is lost, nothing read is stale."""

from __future__ import annotations

import time

import pytest

from tests.kvserver.integration import faults
from tests.kvserver.integration.trial import Trial

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.processes]


def go_through(trial: Trial, *wanted: faults.Fault) -> None:
    """Load a cluster, let faults happen, and judge after each."""
    for fault in wanted:
        trial.load()
        trial.wait_for_writes(50)
        trial.wait_for_renewals()
        fault(trial)
        trial.wait_for_writes(50, since=time.monotonic())
        trial.wait_for_renewals()
        assert trial.judge().acknowledged >= 100


@pytest.mark.guarantee
def test_cluster_loses_no_acknowledged_write_when_leader_follower_or_all_members_are_killed() -> None:
    with Trial() as trial:
        go_through(trial, faults.kill_leader, faults.kill_follower, faults.kill_all)
        assert all(watcher.resumptions for watcher in trial.watchers)


def test_cluster_survives_a_frozen_leader_and_a_rolling_restart() -> None:
    with Trial() as trial:
        go_through(trial, faults.freeze_leader, faults.restart_one_by_one)


def test_cluster_loses_no_acknowledged_write_under_network_faults() -> None:
    with Trial(network=True) as trial:
        go_through(trial, *faults.NETWORK_FAULTS)
        assert trial.network is not None
        assert trial.network.bytes_carried > 100_000


def test_a_member_far_behind_catches_up_by_a_snapshot() -> None:
    with Trial(args=("--snapshot-count=100", "--snapshot-catchup-entries=50")) as trial:
        follower = trial.follower()
        follower.kill()
        trial.load()
        trial.wait_for_writes(500)
        follower.start()
        assert trial.judge().acknowledged >= 500
        assert "received the snapshot" in follower.log_tail(1 << 20)


def test_cluster_replaces_a_lost_member_and_a_removed_leader_exits() -> None:
    with Trial() as trial:
        trial.load()
        trial.wait_for_writes(50)
        lost = trial.follower()
        lost.kill()
        trial.remove(lost)
        newcomer = trial.add("m4")
        trial.wait_for_writes(50, since=time.monotonic())
        leader = trial.leader()
        trial.remove(leader)
        assert faults.end_of(leader) == 0
        assert "removed from the cluster" in leader.log_tail()
        trial.wait_for_writes(50, since=time.monotonic())
        assert newcomer in trial.members
        assert len(trial.members) == 2
        trial.judge()
