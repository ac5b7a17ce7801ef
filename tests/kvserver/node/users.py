"""An in-memory cluster with authentication, and clients that call it as its users."""

from __future__ import annotations

from itertools import count
from typing import Any, cast

from google.protobuf.message import Message

from kvserver import errors
from kvserver.api import build_methods
from kvserver.auth.store import READ, READWRITE
from kvserver.auth.tokens import digest_of
from kvserver.errors import KvError
from kvserver.node.authorization import current_caller
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission
from kvserver.wire.server import StreamMethod, UnaryMethod
from tests.kvserver.api.fakes import FakeConnection, FakeHead, FakeStream
from tests.kvserver.node.cluster import Cluster, running
from tests.kvserver.node.shell import Shell, Ticket

USERS = {"cluster_version": "3.7.0"}
"""What members run that know users."""

A, B = (b"a/", b"a0"), (b"b/", b"b0")
DENIED = errors.PermissionDeniedError


def change(shell: Shell, name: str, request: object) -> Ticket:
    """Change users or roles."""
    ticket = Ticket(shell, request)
    shell.service.change_auth(name, request, ticket)  # type: ignore[arg-type]
    return ticket


class Client:
    """A user at one member; calls go through the handlers that gRPC calls.

    Args:
        shell: the member.
        user: whose token is sent; "" for nobody.
        certificate: the name in the client's certificate.
    """

    _ids = count(1)

    def __init__(self, shell: Shell, user: str = "", *, certificate: str = "") -> None:
        self._methods = build_methods(shell.service)
        self._metadata = {b"token": b"token of " + user.encode()} if user else {}
        self._conn = FakeConnection()
        self._conn.peer_name = certificate

    def call(self, name: str, request: Message) -> int:
        """Begin a unary call."""
        number = next(self._ids)
        path = (name if name.startswith("/") else f"/etcdserverpb.{name}").encode()
        method = cast("UnaryMethod", self._methods[path])
        head = cast("Any", FakeHead(self._metadata, path=path))
        method.handler(cast("Any", self._conn), number, head, request.SerializeToString())
        return number

    def open(self, name: str) -> tuple[FakeStream, Any]:
        """Begin a streaming call."""
        path = (name if name.startswith("/") else f"/etcdserverpb.{name}").encode()
        stream = FakeStream(FakeHead(self._metadata, path=path))
        stream.conn = self._conn
        return stream, stream.start(cast("StreamMethod", self._methods[path]).factory)

    def outcome(self, number: int) -> bytes | tuple[int, str] | None:
        """Return what a call was answered; None if it waits."""
        return self._conn.answers.get(number) or self._conn.failures.get(number)


def told(error: type[KvError]) -> tuple[int, str]:
    return error().code, error().message


def guard(cluster: Cluster, leader: Shell) -> None:
    """Make root, ann who may read and write below a/, and bob who may read there; log them in, and enable."""
    changes: list[tuple[str, Message]] = []
    for user, kind in (("root", None), ("ann", READWRITE), ("bob", READ)):
        changes.append(("UserAdd", pb.AuthUserAddRequest(name=user, hashedPassword=f"hash of {user}")))
        if kind is not None:
            permission = Permission(permType=kind, key=A[0], range_end=A[1])
            changes += [
                ("RoleAdd", pb.AuthRoleAddRequest(name=user)),
                ("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=user, perm=permission)),
            ]
        changes.append(("UserGrantRole", pb.AuthUserGrantRoleRequest(user=user, role=user)))
    changes.append(("AuthEnable", pb.AuthEnableRequest()))
    for name, request in changes:
        ticket = change(leader, name, request)
        cluster.see_through(ticket)
        assert isinstance(ticket.result, bytes), ticket.result
    for user in ("root", "ann", "bob"):
        log_in(cluster, leader, user)
    cluster.settle()


def log_in(cluster: Cluster, shell: Shell, user: str) -> None:
    ticket = Ticket(shell, user)
    digest = digest_of(b"token of " + user.encode())
    shell.service.log_in(user, digest, shell.machine.auth.revision, ticket)
    cluster.see_through(ticket)
    assert isinstance(ticket.result, bytes), ticket.result


def guarded(size: int = 3, **changes: object) -> tuple[Cluster, Shell]:
    cluster, leader = running(size, **{**USERS, **changes})
    guard(cluster, leader)
    return cluster, leader


def finish(cluster: Cluster, client: Client, number: int) -> bytes | tuple[int, str]:
    """See a call through."""
    cluster.until(lambda: client.outcome(number) is not None)
    outcome = client.outcome(number)
    assert outcome is not None
    return outcome


def do(cluster: Cluster, client: Client, name: str, request: Message) -> bytes | tuple[int, str]:
    return finish(cluster, client, client.call(name, request))


def put(key: bytes) -> pb.PutRequest:
    return pb.PutRequest(key=key, value=b"v")


def get(key: bytes) -> pb.RangeRequest:
    return pb.RangeRequest(key=key)


def begin_as_root(shell: Shell, name: str, request: Message) -> Ticket:
    """Begin a change behind the handlers, which hash passwords on threads."""
    context = current_caller.set(shell.service.users.identify({b"token": b"token of root"}, ""))
    try:
        return change(shell, name, request)
    finally:
        current_caller.reset(context)


def change_as_root(cluster: Cluster, shell: Shell, name: str, request: Message) -> None:
    ticket = begin_as_root(shell, name, request)
    cluster.see_through(ticket)
    assert isinstance(ticket.result, bytes), ticket.result


def revoke(cluster: Cluster, shell: Shell, user: str) -> None:
    """Take a user's permission away."""
    request = pb.AuthRoleRevokePermissionRequest(role=user, key=A[0], range_end=A[1])
    change_as_root(cluster, shell, "RoleRevokePermission", request)
