"""The table from every RPC to what it needs once authentication is enabled. An RPC without a row is refused.

What is written is judged when it is applied, by ``StateMachine`` with the state of that moment; its row only asks for a
user. Reads are judged by their row, once more if users or roles change before the answer leaves. Open calls that go on
delivering are judged again at every change.

Where a row asks for more than etcd, its comment says why.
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
"""Raises what the caller is told who may not make a request."""


def _nothing(request: object) -> bool:
    return False


def _everything(request: object) -> bool:
    return True


class Policy(NamedTuple):
    """What one RPC needs."""

    check: Check
    reveals: Callable[[Any], bool] = _nothing
    """Whether the answer to a request tells what its reader may lose the right to see before it leaves. Never true for
    a request that changes something: it was judged when that was done."""
    parse: Callable[[bytes], Any] = bytes
    """Decodes a message of a streaming call; unary calls come parsed."""
    is_anonymous: bool = False
    """Whether nobody looks who calls: a token that has ended must not keep its owner from logging in again."""
    after_catching_up: bool = False
    """Whether it is judged only after the member has caught up with the leader: for changes that the log does not judge
    again when it applies them."""


def _anybody(checks: RequestChecks, who: Identity | None, request: object) -> None:
    """Need nothing."""


def _user(checks: RequestChecks, who: Identity | None, request: object) -> None:
    if who is None:
        raise errors.UserEmptyError


def _root(checks: RequestChecks, who: Identity | None, request: object) -> None:
    checks.store.check_root(who)


def _nobody(checks: RequestChecks, who: Identity | None, request: object) -> None:
    raise errors.PermissionDeniedError


DENIED = Policy(_nobody)
"""What holds for an RPC without a row."""

FOR_USERS = Policy(_user)
"""For every user: what a write may change is judged when it is applied."""


def _range(checks: RequestChecks, who: Identity | None, request: pb.RangeRequest) -> None:
    checks.range(who, request)


def _txn(checks: RequestChecks, who: Identity | None, txn: Txn) -> None:
    if _is_short_read(txn):
        checks.txn(who, txn)
    else:
        _user(checks, who, txn)


def _is_short_read(txn: Txn) -> bool:
    """Return whether a txn only reads, and is judged at one go; a long one is judged by ``NodeService`` as it runs."""
    return txn.is_read_only and not txn.is_long


def _watch(checks: RequestChecks, who: Identity | None, request: pb.WatchRequest) -> None:
    if request.HasField("create_request"):
        wanted = request.create_request
        checks.store.check_range(who, wanted.key or b"\0", wanted.range_end)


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


# The lock and election services read and write below ``name/``. A contender's key ends in its lease's id, so nobody can
# be granted that key alone; etcd, which makes the single requests with the caller's token, comes to the same end.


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
    b"/etcdserverpb.KV/Range": Policy(_range, reveals=_everything),
    b"/etcdserverpb.KV/RangeStream": Policy(_range, reveals=_everything, parse=pb.RangeRequest.FromString),
    b"/etcdserverpb.KV/Put": FOR_USERS,
    b"/etcdserverpb.KV/DeleteRange": FOR_USERS,
    b"/etcdserverpb.KV/Txn": Policy(_txn, reveals=_is_short_read),
    b"/etcdserverpb.KV/Compact": Policy(_root),
    b"/etcdserverpb.Watch/Watch": Policy(_watch, parse=pb.WatchRequest.FromString),
    b"/etcdserverpb.Lease/LeaseGrant": FOR_USERS,
    b"/etcdserverpb.Lease/LeaseRevoke": FOR_USERS,
    b"/etcdserverpb.Lease/LeaseKeepAlive": Policy(_renewal, parse=pb.LeaseKeepAliveRequest.FromString),
    b"/etcdserverpb.Lease/LeaseTimeToLive": Policy(_time_to_live, reveals=_everything),
    b"/etcdserverpb.Lease/LeaseLeases": Policy(_leases, reveals=_everything),
    b"/etcdserverpb.Cluster/MemberList": Policy(_user, reveals=_everything),
    b"/etcdserverpb.Cluster/MemberAdd": Policy(_root, after_catching_up=True),
    b"/etcdserverpb.Cluster/MemberRemove": Policy(_root, after_catching_up=True),
    b"/etcdserverpb.Cluster/MemberUpdate": Policy(_root, after_catching_up=True),
    b"/etcdserverpb.Cluster/MemberPromote": Policy(_root, after_catching_up=True),
    b"/kvserverpb.Healing/Report": Policy(_user, reveals=_everything),
    b"/kvserverpb.Healing/Resize": Policy(_root, after_catching_up=True),
    b"/kvserverpb.Times/Locate": Policy(_user, reveals=_everything),
    b"/etcdserverpb.Maintenance/Alarm": Policy(_alarm, reveals=_is_get),
    b"/etcdserverpb.Maintenance/Status": Policy(_user, reveals=_everything),
    b"/etcdserverpb.Maintenance/Defragment": Policy(_root),
    b"/etcdserverpb.Maintenance/Hash": Policy(_root, reveals=_everything),
    b"/etcdserverpb.Maintenance/HashKV": Policy(_root, reveals=_everything),
    b"/etcdserverpb.Maintenance/MoveLeader": Policy(_root, after_catching_up=True),
    b"/etcdserverpb.Maintenance/Downgrade": Policy(_root),
    b"/etcdserverpb.Maintenance/Snapshot": Policy(_root, parse=pb.SnapshotRequest.FromString),
    b"/etcdserverpb.Auth/AuthEnable": Policy(_root),
    b"/etcdserverpb.Auth/AuthDisable": Policy(_root),
    b"/etcdserverpb.Auth/AuthStatus": Policy(_anybody),
    b"/etcdserverpb.Auth/Authenticate": Policy(_anybody, is_anonymous=True),
    b"/etcdserverpb.Auth/UserAdd": Policy(_root),
    b"/etcdserverpb.Auth/UserGet": Policy(_user_get, reveals=_everything),
    b"/etcdserverpb.Auth/UserList": Policy(_root, reveals=_everything),
    b"/etcdserverpb.Auth/UserDelete": Policy(_root),
    b"/etcdserverpb.Auth/UserChangePassword": Policy(_root),
    b"/etcdserverpb.Auth/UserGrantRole": Policy(_root),
    b"/etcdserverpb.Auth/UserRevokeRole": Policy(_root),
    b"/etcdserverpb.Auth/RoleAdd": Policy(_root),
    b"/etcdserverpb.Auth/RoleGet": Policy(_role_get, reveals=_everything),
    b"/etcdserverpb.Auth/RoleList": Policy(_root, reveals=_everything),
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
    b"/grpc.health.v1.Health/Check": Policy(_anybody, is_anonymous=True),
    b"/grpc.health.v1.Health/Watch": Policy(_anybody, is_anonymous=True),
}
