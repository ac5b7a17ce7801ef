"""A cluster of the previous release moves to this one member by member, and back. An older one keeps its data."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.version import PEER_VERSION, cluster_version_of
from recipes import Get, Put
from recipes.sync import Client
from tests.compatibility.released.checkout import LATEST, V0_1, V0_2, V0_3, V0_4, server
from tests.kvserver.cluster.machines import JoiningProcess, Machines, context_of
from tests.support.clusters import OURS, ClusterProcesses, MemberProcess
from tests.support.suites import in_release
from tests.support.waiting import SECONDS_MAX, until
from tests.support.writing import writing

pytestmark = [pytest.mark.slow, pytest.mark.processes]

UPGRADED = f"enabled capabilities for version {cluster_version_of(PEER_VERSION)}"


def run_with(member: MemberProcess | JoiningProcess, program: tuple[str, ...]) -> None:
    member.stop()
    member.program = program
    member.start()


def wait_for_writes(acknowledged: list[int]) -> None:
    enough = len(acknowledged) + 20
    until(lambda: len(acknowledged) > enough, "no writes")


def assert_every_member_has(cluster: ClusterProcesses, acknowledged: list[int]) -> None:
    for member in cluster.members.values():
        with Client(member.endpoint, timeout=SECONDS_MAX) as kv:
            assert {int(item.text) for item in kv.range("n/", prefix=True)} >= set(acknowledged)


@pytest.mark.parametrize("release", [in_release(V0_1), in_release(V0_2), in_release(V0_3), V0_4])
def test_member_of_an_old_data_format_is_refused_until_it_is_upgraded_and_no_write_is_lost(release: str) -> None:
    with ClusterProcesses(server(release), args=["--snapshot-count=15"]) as cluster:
        first, second, third = cluster.members.values()
        with writing(cluster.endpoints) as acknowledged:
            wait_for_writes(acknowledged)
            for member in (first, second):
                member.stop()
                member.program = OURS
                member.start(wait=False)
                until(lambda: "runs release 0.4.0 or earlier" in third.log_path.read_text(), third.log_tail)
            run_with(third, OURS)
            for member in cluster.members.values():
                until(lambda member=member: UPGRADED in member.log_path.read_text(), member.log_tail)
            wait_for_writes(acknowledged)
        assert_every_member_has(cluster, acknowledged)


def test_every_member_renews_and_reads_during_a_rolling_upgrade_and_back() -> None:
    old = server(LATEST)
    with ClusterProcesses(old) as cluster:
        with Client(cluster.endpoints, timeout=SECONDS_MAX) as kv:
            lease = kv.grant_lease(600)
        members = list(cluster.members.values())
        steps = [(member, program) for program in (OURS, old) for member in members]
        for step, (restarted, program) in enumerate(steps):
            run_with(restarted, program)
            with Client(restarted.endpoint, timeout=SECONDS_MAX) as kv:
                kv.txn(then=[Get("n/", prefix=True), Put(f"n/{step}", "", lease=lease)])
            for member in members:
                with Client(member.endpoint, timeout=SECONDS_MAX) as kv:
                    assert kv.keep_lease_alive(lease) == 600
                    assert len(kv.range("n/", prefix=True)) == step + 1


def test_rolling_upgrade_and_a_complete_rollback_lose_no_write() -> None:
    old = server(LATEST)
    with ClusterProcesses(old, args=["--snapshot-count=15"]) as cluster:
        with writing(cluster.endpoints) as acknowledged:
            wait_for_writes(acknowledged)
            for program in (OURS, old, OURS):
                for member in cluster.members.values():
                    run_with(member, program)
                    wait_for_writes(acknowledged)
        assert_every_member_has(cluster, acknowledged)


@pytest.mark.release
def test_cluster_formed_with_a_join_token_keeps_members_and_writes_in_an_upgrade_from_0_3_0(tmp_path: Path) -> None:
    machines = Machines(tmp_path)
    for machine in machines:
        machine.program = server(V0_3)
    with machines:
        endpoints = ",".join(machine.client_url for machine in machines)
        members = {member["ID"] for member in machines["m1"].members()}
        with writing(endpoints, tls=context_of(machines["m1"].admin_env())) as acknowledged:
            wait_for_writes(acknowledged)
            for machine in machines:
                machine.stop()
            for machine in machines:
                machine.program = OURS
                machine.start(wait=False)
            machines["m1"].wait_logged(UPGRADED)
            wait_for_writes(acknowledged)
        for machine in machines:
            assert {member["ID"] for member in machine.members()} == members
            with machine.client() as kv:
                assert {int(item.text) for item in kv.range("n/", prefix=True)} >= set(acknowledged)
