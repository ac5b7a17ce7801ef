"""Streams of users: rechecks after a change to roles, expired tokens, and the backlog behind an authorization."""

from __future__ import annotations

import asyncio
import sys

import pytest

from kvserver import errors, limits
from kvserver.auth.store import READ, READWRITE, WRITE, AuthStore
from kvserver.proto import lock_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission
from tests.kvserver.node.users import A, B, Client, change_as_root, do, get, guarded, put, revoke, told

PROGRESS = pb.WatchRequest(progress_request={}).SerializeToString()


def create(key: bytes) -> bytes:
    return pb.WatchRequest(create_request={"key": key}).SerializeToString()


def responses(stream) -> list[pb.WatchResponse]:
    return [pb.WatchResponse.FromString(data) for data in stream.take()]


def grant(kind: int, span: tuple[bytes, bytes]) -> tuple[str, pb.AuthRoleGrantPermissionRequest]:
    permission = Permission(permType=kind, key=span[0], range_end=span[1])
    return "RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="bob", perm=permission)


def watching(shell, user: str = "bob"):
    """Return a stream with one watch on ``a/1``, and its handler."""
    stream, call = Client(shell, user).open("Watch/Watch")
    call.on_message(create(b"a/1"))
    [created] = responses(stream)
    assert not created.canceled
    return stream, call


# -- changes to users and roles ---------------------------------------------------------------------------------------


def test_change_that_only_adds_access_rechecks_no_watch(monkeypatch):
    cluster, leader = guarded(1)
    watching(leader)
    checked = []
    monkeypatch.setattr(AuthStore, "check_range", lambda store, who, key, end: checked.append(key))
    for change in (
        ("UserAdd", pb.AuthUserAddRequest(name="new", hashedPassword="hash")),
        ("RoleAdd", pb.AuthRoleAddRequest(name="new")),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="bob", role="new")),
        grant(READ, B),
        grant(READ, A),
        grant(READWRITE, A),
    ):
        change_as_root(cluster, leader, *change)
    assert not checked
    revoke(cluster, leader, "ann")
    assert checked == [b"a/1"]


@pytest.mark.parametrize(
    "change",
    [
        ("RoleRevokePermission", pb.AuthRoleRevokePermissionRequest(role="bob", key=A[0], range_end=A[1])),
        grant(WRITE, A),
        ("UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="bob", role="bob")),
        ("RoleDelete", pb.AuthRoleDeleteRequest(role="bob")),
        ("UserDelete", pb.AuthUserDeleteRequest(name="bob")),
        ("UserChangePassword", pb.AuthUserChangePasswordRequest(name="bob", hashedPassword="another")),
    ],
    ids=lambda change: change[0],
)
def test_change_that_takes_access_away_cancels_the_watch_on_every_member(change):
    cluster, leader = guarded()
    streams = [watching(shell)[0] for shell in cluster.members.values()]
    change_as_root(cluster, leader, *grant(READ, B))
    change_as_root(cluster, leader, *change)
    cluster.settle()
    assert [[response.canceled for response in responses(stream)] for stream in streams] == [[True]] * 3


@pytest.mark.asyncio
async def test_revoked_permission_ends_a_waiting_lock_call():
    cluster, leader = guarded(1)
    stream, call = Client(leader, "ann").open("/v3lockpb.Lock/Lock")
    call.on_message(lock_pb2.LockRequest(name=b"a/lock", lease=1).SerializeToString())
    await asyncio.sleep(0)
    assert not stream.closed
    revoke(cluster, leader, "ann")
    assert stream.ending[1] == errors.PermissionDeniedError.message


# -- expired tokens ---------------------------------------------------------------------------------------------------


def pass_time(cluster, seconds: float) -> None:
    for shell in cluster.members.values():
        shell.now += seconds
    cluster.tick()


def test_cancel_and_progress_work_after_the_token_has_expired():
    cluster, leader = guarded(1)
    stream, call = watching(leader)
    pass_time(cluster, 1000)
    call.on_message(PROGRESS)
    cluster.tick()
    [progress] = responses(stream)
    assert (progress.watch_id, progress.created, progress.canceled) == (-1, False, False)
    call.on_message(pb.WatchRequest(cancel_request={"watch_id": 0}).SerializeToString())
    call.on_message(create(b"a/2"))
    cancelled, rejected = responses(stream)
    assert (cancelled.watch_id, cancelled.canceled, cancelled.cancel_reason) == (0, True, "")
    assert errors.InvalidAuthTokenError.message in rejected.cancel_reason


def test_progress_requests_keep_the_token_alive_on_every_member():
    cluster, leader = guarded()
    _, call = watching(cluster.followers()[0])
    for _ in range(60):
        pass_time(cluster, 10)
        call.on_message(PROGRESS)
    assert isinstance(do(cluster, Client(leader, "bob"), "KV/Range", get(b"a/1")), bytes)
    assert do(cluster, Client(leader, "ann"), "KV/Put", put(b"a/1")) == told(errors.InvalidAuthTokenError)


# -- backlogs ---------------------------------------------------------------------------------------------------------

DENIED_WATCH = create(b"b/" + b"x" * 1000)


@pytest.fixture
def follower(monkeypatch):
    """A cluster, and a member whose backlogs have room for nine denied watches."""
    monkeypatch.setattr(limits, "STREAM_BACKLOGS_BYTES_MAX", 10_000)
    cluster, _ = guarded()
    return cluster, cluster.followers()[0]


def with_backlog(shell, count: int):
    """Return a stream on which ``count`` denied watches wait behind another one, and its handler."""
    stream, call = Client(shell, "bob").open("Watch/Watch")
    for _ in range(count + 1):
        call.on_message(DENIED_WATCH)
    return stream, call


def test_stream_is_paused_until_its_backlog_is_answered_in_order(follower):
    cluster, shell = follower
    for _ in range(3):
        stream, call = with_backlog(shell, 8)
        call.on_message(create(b"a/1"))
        assert stream.is_paused
        cluster.settle()
        assert [response.canceled for response in responses(stream)] == [True] * 9 + [False]
        assert not stream.is_paused
        assert not stream.closed


def test_only_the_largest_backlog_ends_when_all_streams_exceed_the_limit(follower):
    cluster, shell = follower
    large, _ = with_backlog(shell, 7)
    renewals, renew = Client(shell, "unknown").open("Lease/LeaseKeepAlive")
    for _ in range(20):
        renew.on_message(pb.LeaseKeepAliveRequest(ID=1).SerializeToString())
    assert not large.closed
    small, _ = with_backlog(shell, 3)
    assert large.ending == told(errors.TooManyRequestsError)
    assert not renewals.closed
    cluster.settle()
    assert len(responses(small)) == 4
    assert len(shell.machine.watchable.streams) == 1


def test_ended_stream_frees_its_backlog_before_the_leader_answers(follower):
    _, shell = follower
    stream, call = with_backlog(shell, 0)
    message = create(b"a/1")
    references = sys.getrefcount(message)
    call.on_message(message)
    assert sys.getrefcount(message) > references
    stream.closed = True
    call.on_closed()
    assert sys.getrefcount(message) == references


@pytest.mark.parametrize("ended_by", ["client", "member"])
def test_backlog_of_an_ended_stream_no_longer_counts(follower, ended_by):
    cluster, shell = follower
    stream, call = with_backlog(shell, 4)
    stream.closed = True
    if ended_by == "client":
        call.on_closed()
    else:
        cluster.settle()
    stream, _ = with_backlog(shell, 9)
    assert not stream.closed
