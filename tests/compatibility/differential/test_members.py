"""Three members of ours and three of genuine etcd: the same command lines give the same output and exit code."""

from __future__ import annotations

import os

import pytest

from tests.compatibility.differential.clusters import ClusterSide, Ctl, Do, Lead, Step, ask, change, post, refused, run
from tests.support.clusters import OURS, ClusterProcesses
from tests.support.etcd import OLD, newest

pytestmark = [pytest.mark.slow, pytest.mark.release]


def join(name: str, *, wait: bool = True) -> Step:
    """Start a member that was added."""

    def start(side: ClusterSide) -> None:
        side.cluster[name].start(wait=wait)

    return Do(f"start {name}", start)


def ends(name: str) -> Step:
    """Wait until a member's process ends by itself, with 0.

    Genuine etcd ends with 1 when it notices that its own listeners closed before it notices that it was removed.
    """

    def end(side: ClusterSide) -> str:
        code = side.cluster[name].wait_end()
        return "0" if code == 1 and side.cluster.program != OURS else str(code)

    return Do(f"{name} ends", end)


def prepare(name: str) -> Step:
    """Choose the ports of a member to come."""

    def newcomer(side: ClusterSide) -> None:
        side.cluster.newcomer(name)

    return Do(f"prepare {name}", newcomer)


KEYS: list[Step] = [
    Lead("m1"),
    change("put k 1"),
    *ask("get k", at="{c2}"),
    Ctl("get k", "{c3}"),
    Ctl("get k --consistency=s", "{c3}"),
    change("put k 2 --prev-kv", "{c3}"),
    Ctl("get k -w json", "{c1}"),
    change("put gone x", "{c2}"),
    change("del gone --prev-kv", "{c3}"),
    Ctl("get gone", "{c2}"),
    Ctl("get k --rev=2", "{c2}"),
    change("compaction 3", "{c2}"),
    Ctl("get k --rev=2", "{c3}"),
    refused("compaction 3", "{c3}"),
    Ctl("lease list", "{c2}"),
    Ctl("lease timetolive 7b", "{c3}"),
    refused("lease revoke 7b", "{c2}"),
    Ctl("get k", "{all}"),
    Ctl("alarm list", "{c2}"),
]

LISTS: list[Step] = [
    *ask("member list"),
    *ask("member list", at="{c2}"),
    Ctl("member list", "{all}"),
    *ask("endpoint status --cluster"),
    *ask("endpoint status", at="{all}"),
    *ask("endpoint health --cluster"),
    *ask("endpoint health", at="{all}"),
    *ask("endpoint hashkv --cluster"),
    Ctl("endpoint status", "{c2}"),
]

LEADERS: list[Step] = [
    refused("move-leader {m2}", "{c2}"),
    refused("move-leader {m2}", "{c2},{c3}"),
    refused("move-leader 1234"),
    refused("move-leader zz"),
    refused("move-leader"),
    refused("move-leader {m1}"),
    change("move-leader {m2}"),
    Lead("m2"),
    Ctl("endpoint status --cluster"),
    change("move-leader {m3}", "{all}"),
    Lead("m3"),
    Ctl("endpoint status --cluster -w table"),
    change("put k 3"),
    Ctl("get k", "{c2}"),
    Lead("m1"),
]

WRONG: list[Step] = [
    refused("member"),
    refused("member add"),
    refused("member add m4"),
    refused("member add m4 --peer-urls=garbage"),
    refused("member add m4 --peer-urls={p1}"),
    refused("member add m4 --peer-urls=http://{nobody},{p2}", "{c3}"),
    refused("member add m4 --peer-urls={p1} --learner", "{c2}"),
    refused("member remove"),
    refused("member remove zz"),
    refused("member remove 1234"),
    refused("member remove 1234", "{c2}"),
    refused("member update"),
    refused("member update 1234"),
    refused("member update 1234 --peer-urls=http://{nobody}"),
    refused("member update {m1} --peer-urls={p2}"),
    refused("member update {m1} --peer-urls={p2}", "{c2}"),
    refused("member update {m1} --peer-urls=garbage"),
    refused("member promote"),
    refused("member promote 1234"),
    refused("member promote {m2}"),
    refused("member promote {m2}", "{c3}"),
    Ctl("member list"),
]

GATEWAY: list[Step] = [
    post("cluster/member/list", "{}"),
    post("cluster/member/list", "{}", "{c2}"),
    post("cluster/member/add", "{}"),
    post("cluster/member/add", "{'peerURLs':['{p1}']}", "{c2}"),
    post("cluster/member/add", "{'peerURLs':['garbage']}"),
    post("cluster/member/remove", "{'ID':'1234'}"),
    post("cluster/member/remove", "{}", "{c3}"),
    post("cluster/member/update", "{'ID':'1234','peerURLs':['http://{nobody}']}"),
    post("cluster/member/promote", "{'ID':'{m2}'}", "{c2}"),
    post("cluster/member/promote", "{'ID':1234}"),
    post("maintenance/status", "{}", "{c2}"),
    post("maintenance/transfer-leadership", "{'targetID':'{m2}'}", "{c3}"),
    post("maintenance/transfer-leadership", "{'targetID':'1234'}"),
    post("kv/range", "{'key':'aw=='}", "{c3}"),
]

LEARNER: list[Step] = [
    prepare("m4"),
    change("member add m4 --peer-urls={p4} --learner", "{c2}", adds="m4"),
    *ask("member list"),
    refused("member add m5 --peer-urls=http://{nobody} --learner"),
    refused("member add m5 --peer-urls={p4}"),
    refused("member promote {m4}"),
    refused("member promote {m4}", "{c3}"),
    join("m4"),
    *ask("member list"),
    *ask("endpoint status --cluster"),
    # The learner rejects this read, and etcdctl retries it 100 times, so the timeout is long.
    Ctl("get k --command-timeout=30s", "{c4}"),
    Ctl("get k --consistency=s", "{c4}"),
    refused("put k 4", "{c4}"),
    refused("move-leader {m4}"),
    change("member promote {m4}", "{c2}"),
    Ctl("member list -w table", "{c3}"),
    Ctl("endpoint status --cluster"),
    Ctl("get k", "{c4}"),
]


REMOVAL: list[Step] = [
    change("member remove {m4}", "{c2}"),
    ends("m4"),
    *ask("member list"),
    refused("member remove {m4}"),
    join("m4", wait=False),
    ends("m4"),
    prepare("m5"),
    change("member add m5 --peer-urls={p5}", "{c3}", adds="m5"),
    Ctl("member list"),
    prepare("m6"),
    change("member add m6 --peer-urls={p6}", "{c3}", adds="m6"),
    refused("member add m7 --peer-urls=http://{nobody}"),
    change("member remove {m6}", "{c3}"),
    change("member remove {m5}", "{c3}"),
    Do("m3 is killed", lambda side: str(side.cluster["m3"].kill())),
    change("put k 5"),
    Ctl("get k", "{c2}"),
    refused("member add m7 --peer-urls=http://{nobody}"),
    refused("member add m7 --peer-urls=http://{nobody} --learner"),
    refused("member remove {m2}"),
    change("member update {m3} --peer-urls=http://{nobody}", "{c2}"),
    Ctl("member list"),
    change("member remove {m3}", "{c2}"),
    change("member remove {m1}", "{c2}"),
    ends("m1"),
    Lead("m2"),
    Ctl("member list", "{c2}"),
    change("put k 6", "{c2}"),
    Ctl("get k", "{c2}"),
    refused("member remove {m2}", "{c2}"),
]


@pytest.mark.processes
def test_command_output_on_three_members_matches_the_genuine_cluster() -> None:
    if newest() == OLD:
        pytest.skip("the rules for changes of members are those of a newer etcd, which Go builds")
    etcd = (newest().etcd, "--log-level=info")
    program = etcd if os.environ.get("DIFFERENTIAL_OURS") == "genuine" else OURS
    with ClusterProcesses(etcd) as genuine, ClusterProcesses(program) as ours:
        sides = ClusterSide("ours", ours), ClusterSide("genuine", genuine)
        differences = run(sides, [*KEYS, *LISTS, *LEADERS, *WRONG, *GATEWAY, *LEARNER, *REMOVAL])
    assert not differences, "\n".join(differences)
