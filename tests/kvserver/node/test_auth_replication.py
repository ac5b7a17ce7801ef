"""Users and roles in the replicated state: in the log, in snapshots, on every member."""

from __future__ import annotations

import orjson
import pytest

from kvserver import limits
from kvserver.auth.changes import CHANGES
from kvserver.auth.store import READ
from kvserver.errors import DataDirError, StoppedError, UserEmptyError, UsersTooEarlyError
from kvserver.node.core.state_machine import StateHeader
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission
from kvserver.web.gateway import CallHead
from tests.kvserver.node.cluster import Cluster, running, write
from tests.kvserver.node.shell import Shell
from tests.kvserver.node.users import USERS, change

PREPARED = {
    "UserAdd": pb.AuthUserAddRequest(name="ann", hashedPassword="$2b$ann"),
    "RoleAdd": pb.AuthRoleAddRequest(name="app"),
    "RoleGrantPermission": pb.AuthRoleGrantPermissionRequest(
        name="app", perm=Permission(permType=READ, key=b"a/", range_end=b"a0")
    ),
    "UserGrantRole": pb.AuthUserGrantRoleRequest(user="ann", role="app"),
}


def prepare(shell: Shell) -> None:
    """Make a user with a role on a member without others."""
    for name, request in PREPARED.items():
        ticket = change(shell, name, request)
        shell.settle()
        ticket.answer(CHANGES[name].response)


def test_users_are_recovered_from_the_log_and_from_a_snapshot() -> None:
    shell = Shell(**USERS)
    prepare(shell)
    state = shell.machine.auth.dump()
    assert (state.revision, len(state.users), len(state.roles)) == (5, 1, 1)
    again = shell.after_crash()
    assert again.machine.auth.dump() == state
    again.defragment()
    again.settle()
    assert again.markers()
    assert again.after_crash(started=False).machine.auth.dump() == state


def test_auth_change_through_any_member_is_replicated() -> None:
    cluster, _ = running(3, **USERS)
    for shell, (name, request) in zip(
        [*cluster.followers(), *cluster.members.values()], PREPARED.items(), strict=False
    ):
        ticket = change(shell, name, request)
        cluster.see_through(ticket)
        ticket.answer(CHANGES[name].response)
    cluster.check_equal()
    states = [shell.machine.auth.dump() for shell in cluster.members.values()]
    assert states[0].revision == 5
    assert states[1:] == states[:1] * 2


def founded(releases: dict[int, str]) -> Cluster:
    """Return a new cluster whose members think of each other that they run these releases."""
    cluster = Cluster(3, **USERS)
    for shell in cluster.members.values():
        shell.engine.background_tasks.release_of = lambda member_id: releases.get(member_id, "3.7.0")
    cluster.elect()
    return cluster


def test_auth_change_waits_until_the_cluster_version_is_agreed() -> None:
    releases = dict.fromkeys((1, 2, 3), "")
    cluster = founded(releases)
    tickets = [change(shell, "RoleAdd", pb.AuthRoleAddRequest(name=f"r{n}")) for n, shell in cluster.members.items()]
    cluster.tick(5)
    assert not any(ticket.done for ticket in tickets)
    # From now on, the members know each other's releases, and can agree on the cluster version.
    releases.clear()
    cluster.see_through(*tickets)
    for ticket in tickets:
        ticket.answer(pb.AuthRoleAddResponse)


def test_auth_change_is_rejected_while_a_member_has_no_known_version() -> None:
    cluster = founded({3: ""})
    ticket = change(cluster.members[1], "RoleAdd", pb.AuthRoleAddRequest(name="r"))
    cluster.tick(round(10 * limits.USERS_WAIT_SECONDS) - 2)
    assert not ticket.done
    cluster.tick(3)
    assert isinstance(ticket.result, UsersTooEarlyError)
    ticket = change(cluster.members[1], "RoleAdd", pb.AuthRoleAddRequest(name="r"))
    cluster.members[1].engine.stop()
    assert isinstance(ticket.result, StoppedError)


def test_lagging_member_receives_users_in_the_snapshot() -> None:
    cluster, leader = running(3, **USERS)
    late = cluster.followers()[0]
    cluster.isolate(late.member_id)
    for name, request in PREPARED.items():
        cluster.see_through(change(leader, name, request))
    write(cluster, leader, 400)
    assert late.machine.auth.is_pristine
    cluster.heal()
    cluster.until(lambda: late.machine.applied_index == leader.machine.applied_index)
    assert cluster.snapshots_sent
    assert late.machine.auth.dump() == leader.machine.auth.dump()


def test_snapshot_with_users_is_written_in_format_2() -> None:
    shell = Shell(**USERS)
    assert orjson.loads(next(shell.machine.snapshot()))["format"] == 1
    prepare(shell)
    header = next(shell.machine.snapshot())
    assert orjson.loads(header)["format"] == 2
    assert StateHeader.decode(header, "here").auth
    for broken in ({"auth": None}, {"format": 6}):
        with pytest.raises(DataDirError, match="here"):
            fields = {**orjson.loads(header), **broken}
            shell.machine.restore(iter([orjson.dumps(fields), *list(shell.machine.snapshot())[1:]]), "here")


def test_request_waiting_for_a_permission_recheck_fails_with_stopped_error_on_shutdown() -> None:
    shell = Shell(**USERS)
    for name, request in (
        ("UserAdd", pb.AuthUserAddRequest(name="root", hashedPassword="$2b$root")),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
        ("AuthEnable", pb.AuthEnableRequest()),
    ):
        change(shell, name, request)
        shell.settle()
    head = CallHead(b"/etcdserverpb.KV/Range", {}, None)
    refusals: list[object] = []
    for _ in range(2):
        shell.service.users.admit(head, "", pb.RangeRequest(key=b"b"), pytest.fail, refusals.append)
        shell.engine.stop()
    assert list(map(type, refusals)) == [UserEmptyError, StoppedError]
