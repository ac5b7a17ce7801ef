"""Snapshots for members that lag: what goes on meanwhile must neither spoil them nor make them worthless."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvserver.limits import RAFT_LOG_SLACK_ENTRIES
from kvserver.proto import rpc_pb2 as pb
from kvserver.raft import Role
from tests.kvserver.node.cluster import Cluster, write
from tests.kvserver.node.shell import SETTINGS, Shell


def lagging(cluster: Cluster) -> tuple[Shell, Shell]:
    """Leave a follower so far behind that it needs a state, and connect it again; answer the leader and it."""
    leader = cluster.elect()
    behind = cluster.followers()[0]
    write(cluster, leader, 10)
    cluster.isolate(behind.member_id)
    write(cluster, leader, 400)
    assert leader.raft.first_index() > behind.raft.last_index() + 1
    cluster.heal()
    return leader, behind


def test_lagging_member_receives_a_snapshot() -> None:
    cluster = Cluster()
    leader, behind = lagging(cluster)
    cluster.until(lambda: behind.machine.applied_index == leader.machine.applied_index)
    assert cluster.snapshots_sent == 1
    cluster.check_equal()
    ticket = behind.put(b"after")
    cluster.see_through(ticket)
    assert isinstance(ticket.result, bytes)
    cluster.check_equal()


def test_snapshot_install_survives_a_crash_at_every_step() -> None:
    steps = 0
    finished = False
    while not finished:
        cluster = Cluster()
        leader, behind = lagging(cluster)
        while not cluster.snapshots_sent:
            cluster.creep()
        # The lagging member has received the snapshot, but has not processed it. Let it take `steps` steps, and crash
        # it.
        for _ in range(steps):
            if not (behind.turn() or behind.written() or behind.engine.work()):
                finished = True
        cluster.crash(behind.member_id)
        again = cluster.members[behind.member_id]
        cluster.until(lambda: again.machine.applied_index == leader.machine.applied_index)  # noqa: B023
        cluster.check_equal()
        steps += 1
    assert steps > 3


def test_member_does_not_lead_before_it_has_loaded_the_snapshot() -> None:
    cluster = Cluster()
    leader, behind = lagging(cluster)
    while not cluster.snapshots_sent:
        cluster.creep()
    behind.settle(work=False)
    assert behind.raft.commit_index > behind.machine.applied_index
    cluster.isolate(leader.member_id)
    for _ in range(50):
        for shell in cluster.members.values():
            shell.ticks(settled=False)
            shell.settle(work=shell is not behind)
        cluster.deliver()
        assert behind.raft.role is Role.FOLLOWER
    cluster.heal()
    cluster.elect()
    cluster.check_equal()


def without(cluster: Cluster, absent: Shell, condition: Callable[[], bool]) -> None:
    """Let the others go on until a condition holds, while one member stands still and what it is sent waits."""
    for _ in range(10_000):
        if condition():
            return
        for shell in cluster.members.values():
            if shell is not absent:
                shell.settle()
        waiting = [item for item in cluster.network if absent.member_id in item[:2]]
        cluster.network = [item for item in cluster.network if item not in waiting]
        if not cluster.deliver():
            for shell in cluster.members.values():
                if shell is not absent:
                    shell.ticks(settled=False)
        cluster.network += waiting
    raise AssertionError("it did not come to that")


def write_without(cluster: Cluster, absent: Shell, leader: Shell, count: int) -> None:
    """Write keys while one member stands still."""
    for first in range(0, count, 50):
        tickets = [leader.put(b"%d" % number) for number in range(first, min(first + 50, count))]
        without(cluster, absent, lambda: all(ticket.done for ticket in tickets))  # noqa: B023


def take_stream(cluster: Cluster) -> Callable[[], None]:
    """Let the members go on until one sends a state, and take that out of the network; a call lets it arrive."""
    while True:
        for shell in cluster.members.values():
            shell.settle()
        for item in cluster.network:
            if "send_snapshot" in item[2].__qualname__:
                cluster.network.remove(item)
                return item[2]
        if not cluster.deliver(1):
            for shell in cluster.members.values():
                shell.ticks(settled=False)


def test_leader_keeps_the_log_during_a_snapshot_transfer() -> None:
    cluster = Cluster()
    leader, behind = lagging(cluster)
    arrive = take_stream(cluster)
    write_without(cluster, behind, leader, 2 * (SETTINGS.snapshot_catchup_entries + RAFT_LOG_SLACK_ENTRIES))
    arrive()
    # The leader now knows that the snapshot has arrived, but has not yet had a response from the member.
    write_without(cluster, behind, leader, 10)
    cluster.until(lambda: behind.machine.applied_index == leader.machine.applied_index)
    assert cluster.snapshots_sent == 1
    cluster.check_equal()
    # The member has caught up, so the leader no longer keeps extra log entries for it.
    write(cluster, leader, 2 * RAFT_LOG_SLACK_ENTRIES)
    kept = leader.raft.last_index() - leader.raft.first_index()
    assert kept <= SETTINGS.snapshot_catchup_entries + RAFT_LOG_SLACK_ENTRIES + 1


def test_rejected_snapshots_are_resent_with_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    leader, behind = lagging(cluster)
    asked: list[object] = []
    with monkeypatch.context() as patches:
        patches.setattr(behind.engine, "wants_snapshot", asked.append)
        cluster.tick(50)
    assert 1 < len(asked) < 6
    cluster.until(lambda: behind.machine.applied_index == leader.machine.applied_index)
    cluster.check_equal()


def test_follower_that_gets_a_snapshot_midway_through_a_large_delete_converges_with_the_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvserver.node.core.state_machine.APPLY_KEYS_AT_ONCE", 3)
    monkeypatch.setattr("kvserver.mvcc.store.SLICE_KEYS", 2)
    cluster = Cluster()
    leader = cluster.elect()
    behind = cluster.followers()[0]
    write(cluster, leader, 10, b"k")
    cluster.settle()
    tickets = [leader.propose(pb.DeleteRangeRequest(key=b"k", range_end=b"l")), leader.put(b"k1")]
    while not all(ticket.done for ticket in tickets) or behind.raft.commit_index < leader.raft.commit_index:
        for shell in cluster.members.values():
            shell.settle(work=shell is not behind)
        if not cluster.deliver():
            leader.ticks()
    # The lagging member has begun the deletion, and has not applied the entries that follow it.
    behind.settle(work=False)
    assert behind.machine.applied_index < behind.raft.commit_index
    write_without(cluster, behind, leader, 400)
    # Drop all messages in flight to and from the lagging member.
    cluster.network = [item for item in cluster.network if behind.member_id not in item[:2]]
    while not cluster.snapshots_sent:
        behind.settle(work=False)
        leader.settle()
        if not cluster.deliver(1):
            leader.ticks(settled=False)
    behind.settle(work=False)
    # Run all pending background work before the member's next turn.
    while behind.engine.work():
        pass
    cluster.until(lambda: behind.machine.applied_index == leader.machine.applied_index)
    cluster.check_equal()
