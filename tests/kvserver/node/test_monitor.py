"""The gauges that describe a member's role, on which the alerts and dashboards rely."""

from kvserver.node.shell.monitor import Monitor, node_samples
from tests.kvserver.node.cluster import LEARNER, request, running

GAUGES = ("etcd_server_has_leader", "etcd_server_is_leader", "etcd_server_is_learner", "kvserver_member_stale")


def gauges_of(shell):
    samples = node_samples(shell.engine, Monitor(shell))()
    return tuple(samples[name] for name in GAUGES)


def test_gauges_tell_the_leader_from_a_follower_and_a_learner():
    cluster, leader = running()
    follower = cluster.followers()[0]
    cluster.see_through(request(leader, LEARNER))
    learner = cluster.start(4)
    cluster.until(lambda: learner.engine.is_serving)
    assert gauges_of(leader) == (1, 1, 0, 0)
    assert gauges_of(follower) == (1, 0, 0, 0)
    assert gauges_of(learner) == (1, 0, 1, 0)


def test_gauges_show_a_member_that_is_stale_and_one_without_a_leader():
    cluster, leader = running()
    follower = cluster.followers()[0]
    cluster.cut.add((follower.member_id, leader.member_id))
    cluster.until(lambda: follower.engine.staleness.reason)
    assert gauges_of(follower) == (1, 0, 0, 1)

    cluster.isolate(follower.member_id)
    cluster.until(lambda: not follower.engine.raft.leader_id)
    assert gauges_of(follower)[:3] == (0, 0, 0)


def test_member_that_was_never_restored_reports_the_restore_revision_0():
    _, leader = running(1)
    assert node_samples(leader.engine, Monitor(leader))()["kvserver_restore_revision"] == 0
