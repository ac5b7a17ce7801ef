"""The access policy of each RPC when authentication is enabled. An RPC without a policy is denied.

``StateMachine`` authorizes writes at apply time, against the state at that point, so their policy only requires an
authenticated user. Reads are checked by their policy, and again if users or roles change before the response is sent.
Open streams are rechecked on every change that may take access away.

A policy that is stricter than etcd's has a comment explaining why.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from kvserver import errors
from kvserver.auth.requests import RequestChecks
from kvserver.auth.store import Identity
from kvserver.mvcc.txn import Txn
from kvserver.proto import election_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.conventions import prefix_end

Check = Callable[[RequestChecks, Identity | None, Any], None]
"""Raises the error to return if the caller is not authorized to make the request."""


def _never(request: object) -> bool:
    return False


def _always(request: object) -> bool:
    return True


class Policy(NamedTuple):
    """The access policy of one RPC."""

    check: Check
    reveals: Callable[[Any], bool] = _never
    """Whether the response contains data that the caller could lose access to before it is sent. Never true for a
    write, which is authorized at apply time.
    """
    parse: Callable[[bytes], Any] = bytes
    """Decodes a message of a streaming call. Unary requests arrive parsed."""
    is_anonymous: bool = False
    """Whether credentials are ignored. An expired token must not prevent its owner from logging in again."""
    after_catching_up: bool = False
    """Whether the check waits until the member has caught up with the leader. Used for changes that are not rechecked
    at apply time.
    """
    is_exempt: Callable[[Any], bool] | None = None
    """Whether a message of a streaming call needs no authorization, so that it works after the stream's token has
    expired.
    """


def _allow_all(checks: RequestChecks, who: Identity | None, request: object) -> None:
    """Allow any caller."""


def _user(checks: RequestChecks, who: Identity | None, request: object) -> None:
    if who is None:
        raise errors.UserEmptyError


def _root(checks: RequestChecks, who: Identity | None, request: object) -> None:
    checks.store.check_root(who)


def _deny_all(checks: RequestChecks, who: Identity | None, request: object) -> None:
    raise errors.PermissionDeniedError


DENIED = Policy(_deny_all)
"""The default for RPCs that have no policy."""

ANY_USER = Policy(_user)
"""Allows any authenticated user. Writes are authorized at apply time."""


def _range(checks: RequestChecks, who: Identity | None, request: pb.RangeRequest) -> None:
    checks.range(who, request)


def _txn(checks: RequestChecks, who: Identity | None, txn: Txn) -> None:
    if _is_short_read(txn):
        checks.txn(who, txn)
    else:
        _user(checks, who, txn)


def _is_short_read(txn: Txn) -> bool:
    """Return whether a txn is read-only and checked in one step. ``NodeService`` checks long txns as they run."""
    return txn.is_read_only and not txn.is_long


def _watch(checks: RequestChecks, who: Identity | None, request: pb.WatchRequest) -> None:
    wanted = request.create_request
    checks.store.check_range(who, wanted.key or b"\0", wanted.range_end)


def _creates_no_watch(request: pb.WatchRequest) -> bool:
    return not request.HasField("create_request")


def _renewal(checks: RequestChecks, who: Identity | None, request: pb.LeaseKeepAliveRequest) -> None:
    _user(checks, who, request)
    checks.lease_write(who, request.ID)


def _time_to_live(checks: RequestChecks, who: Identity | None, request: pb.LeaseTimeToLiveRequest) -> None:
    _user(checks, who, request)
    if request.keys:
        checks.lease_read(who, request.ID)


def _leases(checks: RequestChecks, who: Identity | None, request: object) -> None:
    _user(checks, who, request)
    checks.all_leases(who)


def _is_get(request: pb.AlarmRequest) -> bool:
    return request.action == pb.AlarmRequest.GET


def _alarm(checks: RequestChecks, who: Identity | None, request: pb.AlarmRequest) -> None:
    (_user if _is_get(request) else _root)(checks, who, request)


def _user_get(checks: RequestChecks, who: Identity | None, request: pb.AuthUserGetRequest) -> None:
    if ("" if who is None else who.user) != request.name:
        checks.store.check_root(who)


def _role_get(checks: RequestChecks, who: Identity | None, request: pb.AuthRoleGetRequest) -> None:
    if not checks.store.has_role(who, request.role):
        checks.store.check_root(who)


# The lock and election services read and write under ``name/``. A contender's key ends in its lease ID, so it cannot be
# granted on its own. etcd makes the individual requests with the caller's token, which has the same effect.


def _contenders(checks: RequestChecks, who: Identity | None, name: bytes, *, write: bool) -> None:
    prefix = name + b"/"
    checks.store.check_range(who, prefix, prefix_end(prefix))
    if write:
        checks.store.check_range(who, prefix, prefix_end(prefix), write=True)


def _contend(checks: RequestChecks, who: Identity | None, request: Any) -> None:
    _contenders(checks, who, request.name, write=True)


def _observe(checks: RequestChecks, who: Identity | None, request: election_pb2.LeaderRequest) -> None:
    _contenders(checks, who, request.name, write=False)


def _unlock(checks: RequestChecks, who: Identity | None, request: lock_pb2.UnlockRequest) -> None:
    checks.store.check_range(who, request.key, b"", write=True)


def _lead(checks: RequestChecks, who: Identity | None, request: Any) -> None:
    checks.store.check_range(who, request.leader.key, b"")
    checks.store.check_range(who, request.leader.key, b"", write=True)


POLICIES: dict[bytes, Policy] = {
    b"/etcdserverpb.KV/Range": Policy(_range, reveals=_always),
    b"/etcdserverpb.KV/RangeStream": Policy(_range, reveals=_always, parse=pb.RangeRequest.FromString),
    b"/etcdserverpb.KV/Put": ANY_USER,
    b"/etcdserverpb.KV/DeleteRange": ANY_USER,
    b"/etcdserverpb.KV/Txn": Policy(_txn, reveals=_is_short_read),
    b"/etcdserverpb.KV/Compact": Policy(_root),
    b"/etcdserverpb.Watch/Watch": Policy(_watch, parse=pb.WatchRequest.FromString, is_exempt=_creates_no_watch),
    b"/etcdserverpb.Lease/LeaseGrant": ANY_USER,
    b"/etcdserverpb.Lease/LeaseRevoke": ANY_USER,
    b"/etcdserverpb.Lease/LeaseKeepAlive": Policy(_renewal, parse=pb.LeaseKeepAliveRequest.FromString),
    b"/etcdserverpb.Lease/LeaseTimeToLive": Policy(_time_to_live, reveals=_always),
    b"/etcdserverpb.Lease/LeaseLeases": Policy(_leases, reveals=_always),
    b"/etcdserverpb.Cluster/MemberList": Policy(_user, reveals=_always),
    b"/etcdserverpb.Cluster/MemberAdd": Policy(_root, after_catching_up=True),
    b"/etcdserverpb.Cluster/MemberRemove": Policy(_root, after_catching_up=True),
    b"/etcdserverpb.Cluster/MemberUpdate": Policy(_root, after_catching_up=True),
    b"/etcdserverpb.Cluster/MemberPromote": Policy(_root, after_catching_up=True),
    b"/kvserverpb.Healing/Report": Policy(_user, reveals=_always),
    b"/kvserverpb.Healing/Resize": Policy(_root, after_catching_up=True),
    b"/kvserverpb.Times/Locate": Policy(_user, reveals=_always),
    b"/etcdserverpb.Maintenance/Alarm": Policy(_alarm, reveals=_is_get),
    b"/etcdserverpb.Maintenance/Status": Policy(_user, reveals=_always),
    b"/etcdserverpb.Maintenance/Defragment": Policy(_root),
    b"/etcdserverpb.Maintenance/Hash": Policy(_root, reveals=_always),
    b"/etcdserverpb.Maintenance/HashKV": Policy(_root, reveals=_always),
    b"/etcdserverpb.Maintenance/MoveLeader": Policy(_root, after_catching_up=True),
    b"/etcdserverpb.Maintenance/Downgrade": Policy(_root),
    b"/etcdserverpb.Maintenance/Snapshot": Policy(_root, parse=pb.SnapshotRequest.FromString),
    b"/etcdserverpb.Auth/AuthEnable": Policy(_root),
    b"/etcdserverpb.Auth/AuthDisable": Policy(_root),
    b"/etcdserverpb.Auth/AuthStatus": Policy(_allow_all),
    b"/etcdserverpb.Auth/Authenticate": Policy(_allow_all, is_anonymous=True),
    b"/etcdserverpb.Auth/UserAdd": Policy(_root),
    b"/etcdserverpb.Auth/UserGet": Policy(_user_get, reveals=_always),
    b"/etcdserverpb.Auth/UserList": Policy(_root, reveals=_always),
    b"/etcdserverpb.Auth/UserDelete": Policy(_root),
    b"/etcdserverpb.Auth/UserChangePassword": Policy(_root),
    b"/etcdserverpb.Auth/UserGrantRole": Policy(_root),
    b"/etcdserverpb.Auth/UserRevokeRole": Policy(_root),
    b"/etcdserverpb.Auth/RoleAdd": Policy(_root),
    b"/etcdserverpb.Auth/RoleGet": Policy(_role_get, reveals=_always),
    b"/etcdserverpb.Auth/RoleList": Policy(_root, reveals=_always),
    b"/etcdserverpb.Auth/RoleDelete": Policy(_root),
    b"/etcdserverpb.Auth/RoleGrantPermission": Policy(_root),
    b"/etcdserverpb.Auth/RoleRevokePermission": Policy(_root),
    b"/v3lockpb.Lock/Lock": Policy(_contend, parse=lock_pb2.LockRequest.FromString),
    b"/v3lockpb.Lock/Unlock": Policy(_unlock, parse=lock_pb2.UnlockRequest.FromString),
    b"/v3electionpb.Election/Campaign": Policy(_contend, parse=election_pb2.CampaignRequest.FromString),
    b"/v3electionpb.Election/Proclaim": Policy(_lead, parse=election_pb2.ProclaimRequest.FromString),
    b"/v3electionpb.Election/Leader": Policy(_observe, parse=election_pb2.LeaderRequest.FromString),
    b"/v3electionpb.Election/Observe": Policy(_observe, parse=election_pb2.LeaderRequest.FromString),
    b"/v3electionpb.Election/Resign": Policy(_lead, parse=election_pb2.ResignRequest.FromString),
    b"/grpc.health.v1.Health/Check": Policy(_allow_all, is_anonymous=True),
    b"/grpc.health.v1.Health/List": Policy(_allow_all, is_anonymous=True),
    b"/grpc.health.v1.Health/Watch": Policy(_allow_all, is_anonymous=True),
}
