"""Who may do what: every RPC, made by everybody, on every range, by gRPC and through the gateway, on both servers.

A cell is one call. Its outcome is the code and the text of the refusal, or that there was none. Cells that differ from
genuine etcd's are listed in :data:`STRICTER` with the reason; there is no other kind.
"""

from __future__ import annotations

import http.client
import json
from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from typing import Any, cast

import grpc
import pytest
from google.protobuf import json_format
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvserver.auth.policies import POLICIES
from kvserver.errors import Code
from kvserver.proto import auth_pb2, election_pb2, lock_pb2, rpc_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.web.gateway import build_routes
from tests.compatibility.differential.harness import Pair, Side
from tests.support.certificates import TestAuthority
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess, free_port

pytestmark = pytest.mark.slow

METHODS: dict[str, MethodDescriptor] = {
    f"{service.name}/{method.name}": method
    for module in (rpc_pb2, lock_pb2, election_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
"""All RPCs that the gateway has, too."""

PATHS = {f"/{rpc.path.decode()[1:]}": f"/v3/{path}" for path, rpc in build_routes({}).items()}
"""The gateway's path of each RPC."""

PERMISSIONS = {
    "reader": [(auth_pb2.Permission.READ, b"a/", b"a0")],
    "writer": [(auth_pb2.Permission.WRITE, b"a/", b"a0")],
    "owner": [(auth_pb2.Permission.READWRITE, b"a/", b"a0")],
    "stranger": [],
}
CERTIFICATES = {"owner's certificate": "owner", "root's certificate": "root", "unknown certificate": "missing"}
IDENTITIES = ["nobody", "unknown token", *PERMISSIONS, "root", *CERTIFICATES]

RANGES = {
    "inside": (b"a/1", b""),
    "first": (b"a/", b""),
    "behind": (b"a0", b""),
    "edge": (b"a/", b"a0"),
    "over the edge": (b"a/", b"a0\0"),
    "outside": (b"b", b""),
    "whole": (b"\0", b"\0"),
    "from key": (b"a/1", b"\0"),
    "backwards": (b"a/5", b"a/2"),
}
INSIDE, OUTSIDE = 7001, 7002
"""Leases with a key inside and outside."""
EMPTY, MISSING = 7003, 7004
"""A lease without keys, and none."""


def operation(request: Message) -> pb.RequestOp:
    """Make a txn's operation of a request."""
    field = {"RangeRequest": "range", "PutRequest": "put", "DeleteRangeRequest": "delete_range", "TxnRequest": "txn"}
    return pb.RequestOp(**{f"request_{field[type(request).__name__]}": request})  # type: ignore[arg-type]


def ranged() -> Iterator[tuple[str, str, Message]]:
    """Requests about keys, alone and in txns: RPC, label, request."""
    for label, (key, end) in RANGES.items():
        reads = [("KV/Range", pb.RangeRequest(key=key, range_end=end, limit=1))]
        writes: list[tuple[str, Message]] = [
            ("KV/DeleteRange", pb.DeleteRangeRequest(key=key, range_end=end)),
            ("KV/DeleteRange", pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=True)),
        ]
        if not end:
            writes += [
                ("KV/Put", pb.PutRequest(key=key)),
                ("KV/Put", pb.PutRequest(key=key, prev_kv=True)),
                ("KV/Put", pb.PutRequest(key=key, ignore_value=True)),
                *(("KV/Put", pb.PutRequest(key=key, lease=lease)) for lease in (INSIDE, OUTSIDE, EMPTY, MISSING)),
            ]
        for method, request in (*reads, *writes):
            name = f"{label}{' prev_kv' if getattr(request, 'prev_kv', False) else ''}"
            name += " ignore_value" if getattr(request, "ignore_value", False) else ""
            name += f" lease {lease - 7000}" if (lease := getattr(request, "lease", 0)) else ""
            yield method, name, request
            if label not in ("inside", "over the edge", "outside"):
                continue
            inner = operation(request)
            yield "KV/Txn", f"{method} {name}, then", pb.TxnRequest(success=[inner])
            yield "KV/Txn", f"{method} {name}, else", pb.TxnRequest(failure=[inner])
            nested = pb.TxnRequest(success=[operation(pb.TxnRequest(failure=[inner]))])
            yield "KV/Txn", f"{method} {name}, nested", nested
        yield "KV/RangeStream", label, pb.RangeRequest(key=key, range_end=end, limit=1)
        compare = pb.Compare(key=key, range_end=end, target=pb.Compare.VERSION, version=99)
        yield "KV/Txn", f"compare {label}", pb.TxnRequest(compare=[compare])
        in_txn = pb.TxnRequest(compare=[compare])
        yield "KV/Txn", f"nested compare {label}", pb.TxnRequest(failure=[operation(in_txn)])
        creation = pb.WatchCreateRequest(key=key, range_end=end)
        yield "Watch/Watch", label, pb.WatchRequest(create_request=creation)
    yield "Watch/Watch", "no key", pb.WatchRequest(create_request=pb.WatchCreateRequest(range_end=b"\0"))


def named() -> Iterator[tuple[str, str, Message]]:
    """Requests about anything else; those of root have no effect either."""
    for label, lease in (("inside", INSIDE), ("outside", OUTSIDE), ("empty", EMPTY), ("missing", MISSING)):
        yield "Lease/LeaseTimeToLive", label, pb.LeaseTimeToLiveRequest(ID=lease)
        yield "Lease/LeaseTimeToLive", f"{label} keys", pb.LeaseTimeToLiveRequest(ID=lease, keys=True)
        yield "Lease/LeaseKeepAlive", label, pb.LeaseKeepAliveRequest(ID=lease)
    yield "Lease/LeaseRevoke", "missing", pb.LeaseRevokeRequest(ID=MISSING)
    yield "Lease/LeaseGrant", "taken", pb.LeaseGrantRequest(ID=EMPTY, TTL=100)
    yield "Lease/LeaseLeases", "", pb.LeaseLeasesRequest()
    for linearizable in (False, True):
        yield "Cluster/MemberList", f"linearizable {linearizable}", pb.MemberListRequest(linearizable=linearizable)
    yield "Cluster/MemberAdd", "bad URL", pb.MemberAddRequest(peerURLs=["nonsense"])
    yield "Cluster/MemberAdd", "", pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"])
    yield "Cluster/MemberRemove", "", pb.MemberRemoveRequest(ID=1)
    yield "Cluster/MemberUpdate", "", pb.MemberUpdateRequest(ID=1, peerURLs=["http://127.0.0.1:1"])
    yield "Cluster/MemberPromote", "", pb.MemberPromoteRequest(ID=1)
    for action in (0, 1, 2):
        yield "Maintenance/Alarm", f"action {action}", pb.AlarmRequest(action=action, memberID=7)  # type: ignore[arg-type]
    yield "Maintenance/Status", "", pb.StatusRequest()
    yield "Maintenance/Defragment", "", pb.DefragmentRequest()
    yield "Maintenance/Hash", "", pb.HashRequest()
    yield "Maintenance/HashKV", "", pb.HashKVRequest()
    yield "Maintenance/Snapshot", "", pb.SnapshotRequest()
    yield "Maintenance/MoveLeader", "", pb.MoveLeaderRequest(targetID=1)
    yield "Maintenance/Downgrade", "", pb.DowngradeRequest(version="3.1.0")
    yield "KV/Compact", "", pb.CompactionRequest(revision=1)
    yield "Auth/AuthEnable", "", pb.AuthEnableRequest()
    yield "Auth/AuthStatus", "", pb.AuthStatusRequest()
    yield "Auth/Authenticate", "wrong", pb.AuthenticateRequest(name="root", password="wrong")
    yield "Auth/UserAdd", "taken", pb.AuthUserAddRequest(name="root", options=auth_pb2.UserAddOptions(no_password=True))
    yield "Auth/UserDelete", "missing", pb.AuthUserDeleteRequest(name="missing")
    yield "Auth/UserChangePassword", "missing", pb.AuthUserChangePasswordRequest(name="missing")
    yield "Auth/UserGrantRole", "missing", pb.AuthUserGrantRoleRequest(user="missing", role="root")
    yield "Auth/UserRevokeRole", "missing", pb.AuthUserRevokeRoleRequest(name="missing", role="root")
    yield "Auth/UserList", "", pb.AuthUserListRequest()
    for name in ("reader", "root", "missing", ""):
        yield "Auth/UserGet", name, pb.AuthUserGetRequest(name=name)
        yield "Auth/RoleGet", name, pb.AuthRoleGetRequest(role=name)
    yield "Auth/RoleAdd", "taken", pb.AuthRoleAddRequest(name="reader")
    yield "Auth/RoleDelete", "missing", pb.AuthRoleDeleteRequest(role="missing")
    yield "Auth/RoleList", "", pb.AuthRoleListRequest()
    permission = auth_pb2.Permission(key=b"x")
    yield "Auth/RoleGrantPermission", "", pb.AuthRoleGrantPermissionRequest(name="missing", perm=permission)
    yield "Auth/RoleRevokePermission", "", pb.AuthRoleRevokePermissionRequest(role="missing", key=b"x")


def contending() -> Iterator[tuple[str, str, Message]]:
    """Requests to the services for locks and elections; each takes and gives back within the cell's turn."""
    for label, name in (("inside", b"a/lock"), ("outside", b"b/lock")):
        yield "Election/Leader", label, election_pb2.LeaderRequest(name=name)
        key = election_pb2.LeaderKey(name=name, key=name + b"/1", rev=1, lease=1)
        yield "Election/Proclaim", label, election_pb2.ProclaimRequest(leader=key)
        yield "Election/Resign", label, election_pb2.ResignRequest(leader=key)
        yield "Lock/Lock", label, lock_pb2.LockRequest(name=name, lease=EMPTY)
        yield "Lock/Unlock", label, lock_pb2.UnlockRequest(key=name + b"/1b5b")
        yield "Election/Campaign", label, election_pb2.CampaignRequest(name=name, lease=EMPTY)
        yield "Lock/Unlock", f"{label} again", lock_pb2.UnlockRequest(key=name + b"/1b5b")


REQUESTS = [*ranged(), *named(), *contending()]
UNTRIED = {
    "Auth/AuthDisable": "root's would end the test; who else may is told by test_users",
    "Election/Observe": "waits for a leader; it reads what Leader reads",
}

EFFECTIVE = [("Cluster/MemberAdd", "", "root"), ("Cluster/MemberAdd", "", "root's certificate")]
"""Calls that would change the servers; they are not made."""

STRICTER: dict[str, str] = {}
"""Calls, as ``RPC, request, identity``, that genuine etcd makes and ours refuses, or refuses for another reason."""

QUICK = ["--bcrypt-cost=4"]

Outcome = tuple[int, str]


class Caller:
    """Calls one server as one of the identities."""

    def __init__(self, side: Side, token: str = "", *, authority: TestAuthority | None = None, name: str = "") -> None:
        self._channel = side.channel
        self._connect = partial(http.client.HTTPConnection, "127.0.0.1", side.server.port, timeout=10)
        self.token = token
        if authority is not None:
            pair = authority.client(name)
            port = cast("Secure", side.server).secure_port
            credentials = grpc.ssl_channel_credentials(
                authority.file.read_bytes(), pair.key.read_bytes(), pair.cert.read_bytes()
            )
            self._channel = grpc.secure_channel(f"127.0.0.1:{port}", credentials)
            context = authority.context(pair)
            self._connect = partial(http.client.HTTPSConnection, "127.0.0.1", port, timeout=10, context=context)

    def with_token(self, token: str) -> Caller:
        """Return the same caller with a token besides."""
        caller = copy(self)
        caller.token = token
        return caller

    def grpc(self, name: str, request: Message) -> Outcome:
        """Make a call; of a stream, the first answer counts."""
        method = METHODS[name]
        response = GetMessageClass(method.output_type)
        call = self._channel.stream_stream(
            f"/{method.containing_service.full_name}/{method.name}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=response.FromString,
        )([request].__iter__(), timeout=10, metadata=[("token", self.token)] if self.token else [])
        try:
            answer = next(call, None)
        except grpc.RpcError as error:
            return error.code().value[0], error.details() or ""
        finally:
            call.cancel()
        return 0, getattr(answer, "cancel_reason", "")

    def gateway(self, name: str, request: Message) -> Outcome:
        """Make the same call by HTTP."""
        method = METHODS[name]
        connection = self._connect()
        try:
            body = json.dumps(json_format.MessageToDict(request, preserving_proto_field_name=True))
            headers = {"Authorization": self.token} if self.token else {}
            connection.request("POST", PATHS[f"/{method.containing_service.full_name}/{method.name}"], body, headers)
            answer = connection.getresponse()
            line = answer.readline() if method.server_streaming else answer.read()
        finally:
            connection.close()
        if answer.status == 400 and (answer.getheader("Content-Type") or "").startswith("text/plain"):
            return answer.status, line.decode()
        found: dict[str, Any] = json.loads(line)
        found = found.get("result", found)
        if isinstance(found.get("error"), dict):
            found = found["error"]
        return int(found.get("code", 0)), str(found.get("message", found.get("cancel_reason", "")))


class Secure(ServerProcess):
    """A server that also listens with TLS, and takes the name in a client's certificate for a user."""

    secure_port: int
    authority: TestAuthority

    def command(self) -> list[str]:
        pair = self.authority.server()
        both = f"{self.client_url},https://127.0.0.1:{self.secure_port}"
        flags = [flag.replace(f"client-urls={self.client_url}", f"client-urls={both}") for flag in super().command()]
        return [*flags, *pair.flags(), "--client-cert-auth", f"--trusted-ca-file={self.authority.file}"]


class SecureGenuine(Secure, GenuineEtcd):
    """Genuine etcd."""


class SecureNode(Secure, NodeProcess):
    """Ours."""


Callers = dict[str, Caller]
"""By identity."""


def prepare(side: Side) -> dict[str, Caller]:
    """Make users, roles, leases and keys, enable authentication, and log everybody in."""
    call: Callable[[str, Message, type[Message]], Any] = side.call
    call("Auth/RoleAdd", pb.AuthRoleAddRequest(name="root"), pb.AuthRoleAddResponse)
    for user, permissions in [*PERMISSIONS.items(), ("root", [])]:
        call("Auth/UserAdd", pb.AuthUserAddRequest(name=user, password=user), pb.AuthUserAddResponse)
        if user != "root":
            call("Auth/RoleAdd", pb.AuthRoleAddRequest(name=user), pb.AuthRoleAddResponse)
        for kind, key, end in permissions:
            perm = auth_pb2.Permission(permType=kind, key=key, range_end=end)
            granted = pb.AuthRoleGrantPermissionRequest(name=user, perm=perm)
            call("Auth/RoleGrantPermission", granted, pb.AuthRoleGrantPermissionResponse)
        call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user=user, role=user), pb.AuthUserGrantRoleResponse)
    for lease, key in ((INSIDE, b"a/leased"), (OUTSIDE, b"b/leased"), (EMPTY, b"")):
        call("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=1000), pb.LeaseGrantResponse)
        if key:
            call("KV/Put", pb.PutRequest(key=key, lease=lease), pb.PutResponse)
    call("Auth/AuthEnable", pb.AuthEnableRequest(), pb.AuthEnableResponse)
    callers = {"nobody": Caller(side), "unknown token": Caller(side, "abcdefghijklmnop.7")}
    if isinstance(side.server, Secure):
        for identity, name in CERTIFICATES.items():
            callers[identity] = Caller(side, authority=side.server.authority, name=name)
    for user in [*PERMISSIONS, "root"]:
        request = pb.AuthenticateRequest(name=user, password=user)
        callers[user] = Caller(side, call("Auth/Authenticate", request, pb.AuthenticateResponse).token)
    return callers


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Pair, tuple[Callers, Callers]]]:
    """Two guarded servers, and who calls them."""
    servers = SecureGenuine(release=newest(), args=QUICK), SecureNode(args=QUICK)
    for server in servers:
        server.secure_port = free_port()
        server.authority = TestAuthority(tmp_path_factory.mktemp("authority"))
    yield from guarded(*servers)


@pytest.fixture(scope="module")
def plain_pair() -> Iterator[tuple[Pair, tuple[Callers, Callers]]]:
    """The same without TLS, for the gateway.

    Genuine etcd's gateway calls its own server at any one of its addresses, chosen at the start. At one with TLS, the
    name in the server's certificate becomes the user of calls without a token.
    """
    yield from guarded(GenuineEtcd(release=newest(), args=QUICK), NodeProcess(args=QUICK))


def guarded(genuine: ServerProcess, ours: ServerProcess) -> Iterator[tuple[Pair, tuple[Callers, Callers]]]:
    """Yield two servers that run with users, and who calls them."""
    with genuine, ours:
        both = Pair(Side("ours", ours), Side("genuine", genuine))
        callers = both.both(prepare)
        yield both, callers
        both.close()


def test_permission_matrix_covers_or_explicitly_skips_every_rpc() -> None:
    assert {name for name, _, _ in REQUESTS} | UNTRIED.keys() == METHODS.keys()


def test_every_rpc_has_an_authorization_policy() -> None:
    paths = {f"/{method.containing_service.full_name}/{method.name}".encode() for method in METHODS.values()}
    assert POLICIES.keys() - paths == {
        b"/grpc.health.v1.Health/Check",
        b"/grpc.health.v1.Health/List",
        b"/grpc.health.v1.Health/Watch",
        b"/kvserverpb.Healing/Report",
        b"/kvserverpb.Healing/Resize",
        b"/kvserverpb.Times/Locate",
    }
    assert paths <= POLICIES.keys()


@pytest.mark.release
@pytest.mark.parametrize(
    ("way", "rpc"),
    [
        (way, rpc)
        for rpc in sorted({name for name, _, _ in REQUESTS})
        for way in ("grpc", "gateway")
        # The gateway has no route for `RangeStream`.
        if (way, rpc) != ("gateway", "KV/RangeStream")
    ],
)
def test_permission_matrix_matches_genuine_etcd(pair, plain_pair, way: str, rpc: str) -> None:
    both, (ours, genuine) = pair if way == "grpc" else plain_pair

    def outcomes(side: Side) -> dict[str, Outcome]:
        callers = ours if side is both.ours else genuine
        return {
            f"{rpc}, {label}, {identity}": getattr(callers[identity], way)(rpc, request)
            for identity in IDENTITIES
            if way == "grpc" or identity not in CERTIFICATES
            # Try logins with only two identities, because kvserver delays logins after repeated wrong passwords.
            if rpc != "Auth/Authenticate" or identity in ("nobody", "unknown token")
            for name, label, request in REQUESTS
            if name == rpc and (rpc, label, identity) not in EFFECTIVE
        }

    mine, theirs = both.both(outcomes)
    different = {cell: (mine[cell], theirs[cell]) for cell in mine if mine[cell] != theirs[cell]}
    assert {cell: found for cell, found in different.items() if cell not in STRICTER} == {}
    assert all(outcome[0] for outcome, _ in different.values()), "a difference that is not a refusal"
    assert not [cell for cell in STRICTER if cell in mine and cell not in different], "there is no difference any more"
    assert {code for code, _ in mine.values()} <= {int(code) for code in Code}


@pytest.mark.release
@pytest.mark.parametrize("rpc", ["KV/Range", "KV/Put", "Watch/Watch", "Auth/UserList", "Cluster/MemberList"])
def test_http_gateway_rejects_client_certificates_with_a_common_name_even_with_an_auth_token(
    pair: tuple[Pair, tuple[Callers, Callers]], rpc: str
) -> None:
    for name, label, request in REQUESTS:
        if name == rpc:
            for identity in CERTIFICATES:
                answers = {
                    callers[identity].with_token(callers["root"].token).gateway(rpc, request) for callers in pair[1]
                }
                ((status, text),) = answers
                assert (status, text[:20]) == (400, "CommonName of client"), (label, identity)
