"""A cluster of an earlier release moves to this one member by member, and back, while it serves."""

from __future__ import annotations

import json
import urllib.request
from base64 import b64encode

import pytest

from recipes.errors import ClientError
from recipes.sync import Client
from tests.released.checkout import FIRST, SECOND, server
from tests.support.clusters import OURS, ClusterProcesses, MemberProcess
from tests.support.waiting import until
from tests.support.writing import writing

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


def cluster_version(member: MemberProcess) -> str:
    with urllib.request.urlopen(f"{member.client_url}/version", timeout=10) as answer:
        return str(json.load(answer)["etcdcluster"])


def run_with(member: MemberProcess, program: tuple[str, ...]) -> None:
    member.stop()
    member.program = program
    member.start()


def test_members_move_to_this_release_one_by_one_and_back_until_the_last_has_moved() -> None:
    old = server(FIRST)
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
            before = len(acknowledged)
            until(lambda: len(acknowledged) > before + 20, "no writes after the upgrade")
        for member in cluster.members.values():
            with Client(member.endpoint) as kv:
                found = {int(item.text) for item in kv.range("n/", prefix=True, serializable=False)}
                assert found >= set(acknowledged)
        # From now on the older release is refused, and its log says so.
        third.stop()
        third.program = old
        third.start(wait=False)
        until(lambda: "agreed on 3.7.0" in third.log_tail(), "no refusal")


def test_members_of_the_second_release_move_to_this_one_and_all_the_way_back() -> None:
    old = server(SECOND)
    with ClusterProcesses(old, args=["--snapshot-count=50"]) as cluster:
        with writing(cluster.endpoints) as acknowledged:
            for program in (OURS, old):
                for member in cluster.members.values():
                    run_with(member, program)
                    enough = len(acknowledged) + 20
                    until(lambda enough=enough: len(acknowledged) > enough, "no writes")
        for member in cluster.members.values():
            with Client(member.endpoint) as kv:
                assert {int(item.text) for item in kv.range("n/", prefix=True)} >= set(acknowledged)


def test_a_cluster_gets_users_once_its_last_member_has_moved_and_the_older_release_never_serves_them() -> None:
    old = server(FIRST)
    with ClusterProcesses(old) as cluster:
        first, second, third = cluster.members.values()
        with writing(cluster.endpoints) as acknowledged:
            until(lambda: len(acknowledged) > 20, "no writes")
            run_with(first, OURS)
            run_with(second, OURS)
            with Client(first.endpoint) as kv, pytest.raises(ClientError, match="before all members run this release"):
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
