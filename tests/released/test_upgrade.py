"""A cluster of an earlier release moves to this one member by member, and back, while it serves."""

from __future__ import annotations

import json
import re
import urllib.request
from base64 import b64encode
from pathlib import Path
from random import Random

import pytest

from kvserver.version import PEER_VERSION, cluster_version_of
from recipes import Get, Put
from recipes.errors import ClientError
from recipes.sync import Client
from tests.cluster.machines import JoiningProcess, Machines, context_of
from tests.released.checkout import LATEST, LATEST_VERSION, V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, server
from tests.support.clusters import OURS, ClusterProcesses, MemberProcess
from tests.support.small_disk import small_disk
from tests.support.suites import in_release
from tests.support.waiting import SECONDS_MAX, until
from tests.support.writing import writing

pytestmark = [pytest.mark.slow, pytest.mark.processes]

UPGRADED = f"enabled capabilities for version {cluster_version_of(PEER_VERSION)}"

REFUSED = re.compile("agreed on 3.7.0|this version reads up to|a newer one wrote it")
"""What stops an older release, whichever it meets first: the other members, or data of a later format."""


def cluster_version(member: MemberProcess) -> str:
    with urllib.request.urlopen(f"{member.client_url}/version", timeout=10) as answer:
        return str(json.load(answer)["etcdcluster"])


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


@pytest.mark.release
def test_upgrade_from_0_1_0_keeps_writes_and_allows_rollback_until_complete() -> None:
    old = server(V0_1)
    with ClusterProcesses(old) as cluster:
        first, second, third = cluster.members.values()
        with writing(cluster.endpoints) as acknowledged:
            until(lambda: len(acknowledged) > 20, "no writes")
            run_with(first, OURS)
            run_with(second, OURS)
            assert cluster_version(first) == "3.5.0"
            run_with(first, old)  # back again: nothing was written that the older release does not know
            run_with(first, OURS)
            assert cluster_version(second) == "3.5.0"
            run_with(third, OURS)
            until(lambda: {cluster_version(one) for one in cluster.members.values()} == {"3.7.0"}, "version stays")
            wait_for_writes(acknowledged)
        assert_every_member_has(cluster, acknowledged)
        # From now on the older release is refused, and its log says so.
        third.stop()
        third.program = old
        third.start(wait=False)
        until(lambda: REFUSED.search(third.log_tail()), third.log_tail)


@pytest.mark.release
@pytest.mark.parametrize("release", [V0_2, V0_3, V0_4], ids=["0.2.0", "0.3.0", "0.4.0"])
def test_a_rolling_upgrade_loses_no_write_and_can_be_rolled_back_until_it_is_complete(release: str) -> None:
    old = server(release)
    with ClusterProcesses(old, args=["--snapshot-count=15"]) as cluster:
        first, second, third = cluster.members.values()
        rolled_back = [(first, OURS), (second, OURS), (first, old), (second, old)]
        with writing(cluster.endpoints) as acknowledged:
            for member, program in [*rolled_back, (first, OURS), (second, OURS), (third, OURS)]:
                run_with(member, program)
                wait_for_writes(acknowledged)
            for member in cluster.members.values():
                until(lambda member=member: UPGRADED in member.log_path.read_text(), member.log_tail)
            wait_for_writes(acknowledged)
        assert_every_member_has(cluster, acknowledged)
        third.stop()
        third.program = old
        third.start(wait=False)
        until(lambda: REFUSED.search(third.log_tail()), third.log_tail)


@pytest.mark.parametrize(
    "release", [in_release(V0_5), in_release(V0_7), LATEST], ids=["0.5.0", "0.7.0", LATEST_VERSION]
)
def test_every_member_renews_and_reads_during_a_rolling_upgrade_and_back(release: str) -> None:
    old = server(release)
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


@pytest.mark.parametrize("release", [in_release(V0_6), LATEST], ids=["0.6.0", LATEST_VERSION])
def test_rolling_upgrade_and_a_complete_rollback_lose_no_write(release: str) -> None:
    old = server(release)
    with ClusterProcesses(old, args=["--snapshot-count=15"]) as cluster:
        with writing(cluster.endpoints) as acknowledged:
            wait_for_writes(acknowledged)
            for program in (OURS, old, OURS):
                for member in cluster.members.values():
                    run_with(member, program)
                    wait_for_writes(acknowledged)
        assert_every_member_has(cluster, acknowledged)


def put_until_full(kv: Client, prefix: str) -> int:
    """Put new keys until one is rejected for lack of space; return how many were accepted."""
    for number in range(1000):
        try:
            kv.put(f"{prefix}{number}", Random(number).randbytes(100_000))
        except ClientError as error:
            if "database space exceeded" not in str(error):
                raise
            return number
    raise AssertionError("the store never filled up")


@pytest.mark.parametrize("leader", ["m1", "m3"], ids=["0.4.0 leads", "this release leads"])
@pytest.mark.release
def test_mixed_release_cluster_limits_writes_to_its_smallest_disk_and_does_not_diverge(leader: str) -> None:
    cluster = ClusterProcesses(server(V0_4))
    old, new, small = cluster.members.values()
    new.program = OURS
    small.program = OURS
    with small_disk(15_000_000) as disk:
        small.data_dir = disk / "data"
        with cluster, Client(old.endpoint, timeout=SECONDS_MAX) as kv, Client(new.endpoint) as other:
            until(lambda: kv.maintenance.status().leader_id, "no leader")
            leading = {one.founding_id: one for one in (old, new, small)}[kv.maintenance.status().leader_id]
            with Client(leading.endpoint, timeout=SECONDS_MAX) as current:
                current.maintenance.move_leader(cluster[leader].founding_id)
            until(lambda: other.maintenance.status().db_size_quota_bytes < 5_100_000, "the limit is not published")
            for number in range(200):
                kv.put("status", Random(number).randbytes(100_000))
            assert 35 < put_until_full(kv, "old/") < 50
            put_until_full(other, "new/")
            for client in (kv, other):  # reserve writes
                client.put("old/0", "small")
            kv.delete("old/", prefix=True)
            assert put_until_full(other, "again/") > 30
            until(lambda: len(set(map(store_hash, (old, new, small)))) == 1, small.log_tail)
            run_with(new, server(V0_4))  # the log and the snapshots are still of format 4
            until(lambda: store_hash(new) == store_hash(small), "the members differ")


def store_hash(member: MemberProcess) -> tuple[str, str]:
    """Return a member's revision, and the hash of its keys and history."""
    with urllib.request.urlopen(f"{member.client_url}/v3/maintenance/hashkv", b"{}", timeout=SECONDS_MAX) as response:
        fields = json.load(response)
    return fields["header"]["revision"], fields["hash"]


@pytest.mark.release
def test_cluster_formed_with_a_join_token_keeps_members_and_writes_in_a_rolling_upgrade(tmp_path: Path) -> None:
    machines = Machines(tmp_path)
    for machine in machines:
        machine.program = server(V0_3)
    with machines:
        endpoints = ",".join(machine.client_url for machine in machines)
        members = {member["ID"] for member in machines["m1"].members()}
        with writing(endpoints, tls=context_of(machines["m1"].admin_env())) as acknowledged:
            for machine in machines:
                wait_for_writes(acknowledged)
                run_with(machine, OURS)
            machines["m1"].wait_logged(UPGRADED)
            wait_for_writes(acknowledged)
        for machine in machines:
            assert {member["ID"] for member in machine.members()} == members
            with machine.client() as kv:
                assert {int(item.text) for item in kv.range("n/", prefix=True)} >= set(acknowledged)


@pytest.mark.release
def test_auth_needs_all_members_upgraded_and_a_downgraded_member_serves_no_protected_data() -> None:
    old = server(V0_1)
    with ClusterProcesses(old) as cluster:
        first, second, third = cluster.members.values()
        with writing(cluster.endpoints) as acknowledged:
            until(lambda: len(acknowledged) > 20, "no writes")
            run_with(first, OURS)
            run_with(second, OURS)
            with Client(first.endpoint) as kv, pytest.raises(ClientError, match="until all members run this release"):
                kv.auth.add_user("root", "secret")
            run_with(third, OURS)
            until(lambda: {cluster_version(one) for one in cluster.members.values()} == {"3.7.0"}, "version stays")
        with Client(first.endpoint) as kv:
            kv.put("private", "x")
            kv.auth.add_user("root", "secret")
            kv.auth.grant_role("root", "root")
            kv.auth.enable()
        for member in cluster.members.values():
            with Client(member.endpoint, user="root", password="secret") as kv:
                assert len(kv.range("n/", prefix=True)) >= len(acknowledged)
            with Client(member.endpoint) as kv, pytest.raises(ClientError, match="user name is empty"):
                kv.get("private")
        third.stop()
        third.program = old
        third.start(wait=False)
        until(lambda: "agreed on 3.7.0" in third.log_tail() or not third.is_running, "no refusal")
        assert not serves(third, "private")


def serves(member: MemberProcess, key: str) -> bool:
    """Return whether a member shows a key to nobody, also when it need not ask the others."""
    body = json.dumps({"key": b64encode(key.encode()).decode(), "serializable": True}).encode()
    try:
        with urllib.request.urlopen(f"{member.client_url}/v3/kv/range", body, timeout=5) as answer:
            return "kvs" in json.load(answer)
    except OSError:
        return False
