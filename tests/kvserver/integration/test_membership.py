"""Members that move, are lost for good, and come back when nobody expects them: real processes."""

from __future__ import annotations

import json

import pytest

from kvserver import limits
from tests.kvserver.integration.etcdctl import ctl
from tests.support.clusters import ClusterProcesses, MemberProcess
from tests.support.etcd import etcdctl
from tests.support.processes import free_port

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SECONDS_MAX = 60.0


def names(member: MemberProcess) -> list[str]:
    """The members by name, as one of them knows them."""
    return sorted(one["name"] for one in json.loads(ctl(member, "member", "list", "-w", "json"))["members"])


def test_last_member_of_a_lost_quorum_forces_a_new_cluster_that_grows_again() -> None:
    with ClusterProcesses() as cluster:
        ctl(cluster["m1"], "put", "k", "before")
        # The put could commit on m1 and m3 alone, so this read ensures that m2 has it too.
        assert ctl(cluster["m2"], "get", "k", "--print-value-only") == "before\n"
        for member in cluster.members.values():
            member.kill()
        last, lost = cluster["m2"], cluster["m1"]
        last.args = ["--force-new-cluster"]
        last.start()
        assert ctl(last, "get", "k", "--print-value-only") == "before\n"
        assert names(last) == ["m2"]
        forced = json.loads(ctl(last, "put", "after", "1", "-w", "json"))["header"]["revision"]
        assert forced > limits.RESTORE_BUMP_REVISIONS
        # When a member of the old cluster starts again, it learns that it was removed and exits.
        lost.start(wait=False)
        assert lost.wait_end(SECONDS_MAX) == 0
        assert "was removed from the cluster" in lost.log_tail()
        newcomer = cluster.newcomer("m4")
        newcomer.initial = (
            f"--initial-cluster=m2={last.peer_url},m4={newcomer.peer_url}",
            "--initial-cluster-state=existing",
        )
        ctl(last, "member", "add", "m4", f"--peer-urls={newcomer.peer_url}")
        newcomer.start()
        assert ctl(newcomer, "get", "k", "--print-value-only") == "before\n"
        assert names(newcomer) == ["m2", "m4"]
        # `--force-new-cluster` is still set at this restart, but has no effect a second time.
        last.kill()
        last.start()
        assert names(last) == ["m2", "m4"]
        assert json.loads(ctl(newcomer, "get", "after", "-w", "json"))["kvs"][0]["mod_revision"] == forced


def test_member_serves_again_after_its_peer_url_is_updated() -> None:
    with ClusterProcesses() as cluster:
        mover, other = cluster["m3"], cluster["m1"]
        mover.stop()
        member_id = mover.founding_id
        mover.peer_url = f"http://127.0.0.1:{free_port()}"
        ctl(other, "member", "update", f"{member_id:x}", f"--peer-urls={mover.peer_url}")
        ctl(other, "put", "k", "moved")
        mover.start()
        assert ctl(mover, "get", "k", "--print-value-only") == "moved\n"


def test_member_that_lost_its_data_refuses_to_start() -> None:
    with ClusterProcesses() as cluster:
        member = cluster["m3"]
        member.kill()
        member.data_dir = member.data_dir.with_name("empty")
        member.start(wait=False)
        assert member.wait_end(SECONDS_MAX) == 1
        assert "has already been bootstrapped" in member.log_tail()


@pytest.mark.parametrize("leads", [True, False], ids=["the leader", "a follower"])
def test_member_that_removes_itself_responds_with_success(leads: bool) -> None:
    with ClusterProcesses() as cluster:
        statuses = json.loads(ctl(cluster["m1"], "endpoint", "status", "--cluster", "-w", "json"))
        member_id, endpoint = next(
            (status["Status"]["header"]["member_id"], status["Endpoint"])
            for status in statuses
            if (status["Status"]["header"]["member_id"] == status["Status"]["leader"]) == leads
        )
        answer = etcdctl(endpoint, "member", "remove", f"{member_id:x}")
        assert (answer.exit_code, answer.stderr) == (0, b"")
        assert answer.stdout.startswith(f"Member {member_id:16x} removed from cluster".encode())
        other = next(one for one in cluster.members.values() if one.client_url != endpoint)
        assert len(names(other)) == 2
