"""Authentication is enabled: what users, nobody and the cluster itself may do, while rights change and members lag."""

from __future__ import annotations

from itertools import count
from typing import Any, cast

import pytest
from google.protobuf.message import Message

from kvserver import errors, limits
from kvserver.api import build_methods
from kvserver.auth.store import READ, READWRITE
from kvserver.auth.tokens import digest_of
from kvserver.errors import Code, KvError
from kvserver.mvcc.txn import Txn
from kvserver.node.authorization import AuthEnabledDuringCallError, current_caller
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission, UserAddOptions
from kvserver.wire.server import StreamMethod, UnaryMethod
from tests.kvserver.api.fakes import FakeConnection, FakeHead, FakeStream
from tests.kvserver.node.cluster import Cluster, running
from tests.kvserver.node.shell import Shell, Ticket
from tests.kvserver.node.test_auth_replication import USERS, change

A, B = (b"a/", b"a0"), (b"b/", b"b0")
DENIED = errors.PermissionDeniedError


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


# -- permissions -----------------------------------------------------------------------------------------------------


def test_every_member_enforces_role_permissions() -> None:
    cluster, _ = guarded()
    for shell in cluster.members.values():
        ann, bob, nobody = Client(shell, "ann"), Client(shell, "bob"), Client(shell)
        assert isinstance(do(cluster, ann, "KV/Put", put(b"a/1")), bytes)
        assert do(cluster, ann, "KV/Put", put(b"b/1")) == told(DENIED)
        assert do(cluster, bob, "KV/Put", put(b"a/1")) == told(DENIED)
        assert isinstance(do(cluster, bob, "KV/Range", get(b"a/1")), bytes)
        assert do(cluster, nobody, "KV/Range", get(b"a/1")) == told(errors.UserEmptyError)
        assert do(cluster, nobody, "KV/Put", put(b"a/1")) == told(errors.UserEmptyError)
    assert cluster.members[1].value(b"b/1") is None
    cluster.check_equal()


def test_client_certificate_identifies_the_user_except_through_the_gateway() -> None:
    cluster, leader = guarded(1)
    options = UserAddOptions(no_password=True)
    change_as_root(cluster, leader, "UserAdd", pb.AuthUserAddRequest(name="cert", options=options))
    change_as_root(cluster, leader, "UserGrantRole", pb.AuthUserGrantRoleRequest(user="cert", role="ann"))
    client = Client(leader, certificate="cert")
    assert isinstance(do(cluster, client, "KV/Put", put(b"a/1")), bytes)
    assert do(cluster, client, "KV/Put", put(b"b/1")) == told(DENIED)
    client._metadata = {b"grpcgateway-accept": b"*/*"}
    assert do(cluster, client, "KV/Put", put(b"a/1")) == told(errors.UserEmptyError)
    assert do(cluster, Client(leader, certificate="stranger"), "KV/Range", get(b"a/1")) == told(DENIED)
    # If a client has both a token and a certificate, the token determines the user.
    assert do(cluster, Client(leader, "bob", certificate="cert"), "KV/Put", put(b"a/1")) == told(DENIED)


def test_cached_certificate_user_reads_on_the_fast_path_only_while_it_has_the_permission() -> None:
    cluster, leader = guarded(1)
    client = Client(leader, certificate="ann")
    for _ in range(2):
        assert isinstance(do(cluster, client, "KV/Range", get(b"a/1")), bytes)
    assert leader.service.times.quick_gets > 0
    assert do(cluster, client, "KV/Range", get(b"b/1")) == told(DENIED)
    # The user that is cached for the certificate must not apply to a call with an invalid token, or to a call that a
    # gateway proxy forwards.
    with_token = Client(leader, "stranger", certificate="ann")
    assert do(cluster, with_token, "KV/Range", get(b"a/1")) == told(errors.InvalidAuthTokenError)
    proxy = Client(leader, certificate="ann")
    proxy._metadata = {b"grpcgateway-accept": b"*/*"}
    assert do(cluster, proxy, "KV/Range", get(b"a/1")) == told(errors.UserEmptyError)

    change_as_root(cluster, leader, "RoleAdd", pb.AuthRoleAddRequest(name="unrelated"))
    assert isinstance(do(cluster, client, "KV/Range", pb.RangeRequest(key=A[0], range_end=A[1])), bytes)
    change_as_root(cluster, leader, "UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="ann", role="ann"))
    assert do(cluster, client, "KV/Range", get(b"a/1")) == told(DENIED)
    assert do(cluster, client, "KV/Put", put(b"a/1")) == told(DENIED)


def test_rpc_without_a_policy_is_denied(monkeypatch: pytest.MonkeyPatch) -> None:
    from kvserver.auth.policies import POLICIES

    cluster, leader = guarded(1)
    monkeypatch.delitem(POLICIES, b"/etcdserverpb.KV/Range")
    monkeypatch.delitem(POLICIES, b"/etcdserverpb.Watch/Watch")
    root = Client(leader, "root")
    assert do(cluster, root, "KV/Range", get(b"a/1")) == told(DENIED)
    stream, call = root.open("Watch/Watch")
    call.on_message(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a/1")).SerializeToString())
    assert pb.WatchResponse.FromString(stream.take()[0]).canceled


# -- races -----------------------------------------------------------------------------------------------------------


def test_write_is_allowed_before_a_permission_revoke_in_the_raft_log_and_denied_after_it() -> None:
    cluster, leader = guarded()
    ann, root = Client(leader, "ann"), Client(leader, "root")
    request = pb.AuthRoleRevokePermissionRequest(role="ann", key=A[0], range_end=A[1])
    before, revoking = ann.call("KV/Put", put(b"a/1")), root.call("Auth/RoleRevokePermission", request)
    after = ann.call("KV/Put", put(b"a/2"))
    assert isinstance(finish(cluster, ann, before), bytes)
    assert isinstance(finish(cluster, root, revoking), bytes)
    assert finish(cluster, ann, after) == told(DENIED)
    assert [leader.value(key) for key in (b"a/1", b"a/2")] == [b"v", None]


def test_unrelated_auth_change_does_not_fail_a_write() -> None:
    cluster, leader = guarded()
    for number, shell in enumerate(cluster.members.values()):
        ann = Client(shell, "ann")
        begin_as_root(leader, "RoleAdd", pb.AuthRoleAddRequest(name=f"r{number}"))
        key = b"a/%d" % number
        assert isinstance(do(cluster, ann, "KV/Put", put(key)), bytes)
        answer = pb.RangeResponse.FromString(leader.machine.range(get(key)))
        assert answer.kvs[0].version == 1
    cluster.check_equal()


def test_password_change_fails_calls_with_an_old_token() -> None:
    cluster, leader = guarded()
    late = cluster.followers()[0]
    ann = Client(late, "ann")
    cluster.isolate(late.member_id)
    request = pb.AuthUserChangePasswordRequest(name="ann", hashedPassword="another")
    others = [shell for shell in cluster.members.values() if shell is not late]
    begin_as_root(leader, "UserChangePassword", request)
    cluster.until(lambda: all(shell.machine.auth.user("ann").password == "another" for shell in others))
    read, write = ann.call("KV/Range", get(b"a/1")), ann.call("KV/Put", put(b"a/1"))
    cluster.heal()
    assert finish(cluster, ann, read) == told(errors.InvalidAuthTokenError)
    assert finish(cluster, ann, write)[0] in (Code.UNAUTHENTICATED, Code.INVALID_ARGUMENT)  # type: ignore[index]
    assert leader.value(b"a/1") is None


def test_lagging_member_denies_reads_after_a_permission_is_revoked() -> None:
    cluster, leader = guarded()
    late = cluster.followers()[0]
    assert isinstance(do(cluster, Client(leader, "ann"), "KV/Put", put(b"a/secret")), bytes)
    cluster.settle()
    cluster.isolate(late.member_id)
    revoke(cluster, leader, "bob")
    assert late.machine.auth.revision < leader.machine.auth.revision
    bob = Client(late, "bob")
    reads = [
        bob.call("KV/Range", get(b"a/secret")),
        bob.call("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(request_range=get(b"a/secret"))])),
    ]
    cluster.heal()
    assert [finish(cluster, bob, read) for read in reads] == [told(DENIED)] * 2


def long_read(*keys: bytes) -> pb.TxnRequest:
    """Return a txn that reads just so much that it is judged while it runs."""
    count = limits.APPLY_KEYS_AT_ONCE + 1 - len(keys)
    reads = [pb.RequestOp(request_range=get(key)) for key in (*[b"a/%d" % number for number in range(count)], *keys)]
    assert Txn(pb.TxnRequest(success=reads)).is_long
    return pb.TxnRequest(success=reads)


def test_read_txn_with_many_keys_needs_permission_for_every_key() -> None:
    cluster, leader = guarded()
    assert isinstance(do(cluster, Client(leader, "ann"), "KV/Put", put(b"a/200")), bytes)
    for shell in cluster.members.values():
        shell.service.txn_operations_max = 1000
        bob = Client(shell, "bob")
        answer = do(cluster, bob, "KV/Txn", long_read())
        assert isinstance(answer, bytes)
        assert pb.TxnResponse.FromString(answer).responses[200].response_range.kvs[0].key == b"a/200"
        assert do(cluster, bob, "KV/Txn", long_read(b"b/1")) == told(DENIED)
        assert do(cluster, Client(shell), "KV/Txn", long_read()) == told(errors.UserEmptyError)


@pytest.mark.parametrize("steps", range(0, 12, 2))
def test_long_read_txn_is_denied_if_permission_is_revoked_midway(steps: int) -> None:
    cluster, leader = guarded(1)
    leader.service.txn_operations_max = 1000
    bob = Client(leader, "bob")
    read = bob.call("KV/Txn", long_read())
    for _ in range(steps):
        if bob.outcome(read) is None:
            leader.engine.work()
    done = bob.outcome(read) is not None
    revoke(cluster, leader, "bob")
    outcome = finish(cluster, bob, read)
    assert isinstance(outcome, bytes) if done else outcome == told(DENIED)


def test_lagging_member_catches_up_and_allows_a_request_that_its_stale_permissions_deny() -> None:
    cluster, leader = guarded()
    late = cluster.followers()[0]
    cluster.isolate(late.member_id)
    change_as_root(cluster, leader, "UserGrantRole", pb.AuthUserGrantRoleRequest(user="bob", role="ann"))
    ticket = Ticket(leader)
    leader.service.log_in("bob", digest_of(b"token of bob's second"), leader.machine.auth.revision, ticket)
    cluster.see_through(ticket)
    granted, known = Client(late, "bob"), Client(late, "bob's second")
    calls = granted.call("KV/Put", put(b"a/1")), known.call("KV/Range", get(b"a/1"))
    cluster.settle()
    assert (granted.outcome(calls[0]), known.outcome(calls[1])) == (None, None)
    cluster.heal()
    assert isinstance(finish(cluster, granted, calls[0]), bytes)
    assert isinstance(finish(cluster, known, calls[1]), bytes)


def test_former_root_cannot_remove_members_through_a_lagging_member() -> None:
    cluster, leader = guarded()
    change_as_root(cluster, leader, "UserGrantRole", pb.AuthUserGrantRoleRequest(user="bob", role="root"))
    cluster.settle()
    late = cluster.followers()[0]
    cluster.isolate(late.member_id)
    change_as_root(cluster, leader, "UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="bob", role="root"))
    bob = Client(late, "bob")
    removal = bob.call("Cluster/MemberRemove", pb.MemberRemoveRequest(ID=leader.member_id))
    cluster.heal()
    assert finish(cluster, bob, removal) == told(DENIED)


# -- enabling --------------------------------------------------------------------------------------------------------


def test_anonymous_in_flight_calls_fail_when_auth_is_enabled() -> None:
    cluster, leader = running(3, **USERS)
    for name, request in (
        ("UserAdd", pb.AuthUserAddRequest(name="root")),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
    ):
        cluster.see_through(change(leader, name, request))
    late = cluster.followers()[0]
    nobody = Client(late)
    watching, watch = nobody.open("Watch/Watch")
    watch.on_message(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")).SerializeToString())
    assert pb.WatchResponse.FromString(watching.take()[0]).created
    cluster.isolate(late.member_id)
    cluster.see_through(change(leader, "AuthEnable", pb.AuthEnableRequest()))
    read, write = nobody.call("KV/Range", get(b"k")), nobody.call("KV/Put", put(b"k"))
    cluster.heal()
    assert finish(cluster, nobody, read) == told(AuthEnabledDuringCallError)
    assert finish(cluster, nobody, write) == told(errors.UserEmptyError)
    assert watching.ending == told(AuthEnabledDuringCallError)


def test_disabling_auth_admits_anonymous_calls_again() -> None:
    cluster, leader = guarded()
    change_as_root(cluster, leader, "AuthDisable", pb.AuthDisableRequest())
    cluster.settle()
    for shell in cluster.members.values():
        assert isinstance(do(cluster, Client(shell), "KV/Put", put(b"x")), bytes)
        assert isinstance(do(cluster, Client(shell), "KV/Range", get(b"x")), bytes)


def test_restarted_member_enforces_auth_from_its_first_call() -> None:
    cluster, _ = guarded(1)
    cluster.members[1].defragment()
    cluster.settle()
    for _ in range(2):
        cluster.crash(1)
        shell = cluster.elect()
        assert do(cluster, Client(shell), "KV/Range", get(b"a/1")) == told(errors.UserEmptyError)
        assert isinstance(do(cluster, Client(shell, "ann"), "KV/Put", put(b"a/1")), bytes)


# -- long calls ------------------------------------------------------------------------------------------------------


def test_revoking_a_permission_cancels_only_the_affected_watch() -> None:
    cluster, leader = guarded()
    shell = cluster.followers()[0]
    stream, watch = Client(shell, "bob").open("Watch/Watch")
    for key in (b"a/1", b"b/1"):
        watch.on_message(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key)).SerializeToString())
        cluster.settle()
    created, refused = (pb.WatchResponse.FromString(data) for data in stream.take())
    assert (created.created, created.canceled) == (True, False)
    assert (refused.created, refused.canceled, refused.watch_id) == (True, True, -1)
    assert refused.cancel_reason == "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    permission = Permission(permType=READ, key=B[0], range_end=B[1])
    change_as_root(
        cluster, leader, "RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="bob", perm=permission)
    )
    watch.on_message(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"b/1")).SerializeToString())
    cluster.settle()
    assert pb.WatchResponse.FromString(stream.take()[0]).created
    revoke(cluster, leader, "bob")
    root = Client(leader, "root")
    for key in (b"a/1", b"b/1"):
        assert isinstance(do(cluster, root, "KV/Put", put(key)), bytes)
    cluster.settle()
    ended, event = (pb.WatchResponse.FromString(data) for data in stream.take())
    assert (ended.canceled, ended.watch_id) == (True, created.watch_id)
    assert "permission denied" in ended.cancel_reason
    assert [one.kv.key for one in event.events] == [b"b/1"]
    change_as_root(cluster, leader, "UserDelete", pb.AuthUserDeleteRequest(name="bob"))
    cluster.settle()
    assert pb.WatchResponse.FromString(stream.take()[0]).canceled


def test_lease_renewal_needs_write_permission_on_its_keys() -> None:
    cluster, leader = guarded()
    root = Client(leader, "root")
    assert isinstance(do(cluster, root, "Lease/LeaseGrant", pb.LeaseGrantRequest(ID=7, TTL=60)), bytes)
    assert isinstance(do(cluster, root, "KV/Put", pb.PutRequest(key=b"a/1", lease=7)), bytes)
    cluster.settle()
    for shell in cluster.members.values():
        for user, renewed in (("ann", True), ("bob", False), ("", False)):
            stream, call = Client(shell, user).open("Lease/LeaseKeepAlive")
            call.on_message(pb.LeaseKeepAliveRequest(ID=7).SerializeToString())
            cluster.until(lambda stream=stream: stream.sent or stream.closed)  # type: ignore[misc]
            assert bool(stream.sent) is renewed


# -- the cluster's own operations ------------------------------------------------------------------------------------


def test_lease_expiry_auto_compaction_and_alarms_still_work_with_auth_enabled() -> None:
    cluster, leader = guarded(3, quota_bytes=4000, auto_compaction_revisions=5)
    root = Client(leader, "root")
    assert isinstance(do(cluster, root, "Lease/LeaseGrant", pb.LeaseGrantRequest(ID=7, TTL=2)), bytes)
    assert isinstance(do(cluster, root, "KV/Put", pb.PutRequest(key=b"a/1", lease=7)), bytes)
    for _ in range(10):
        assert isinstance(do(cluster, root, "KV/Put", put(b"k")), bytes)
    for shell in cluster.members.values():
        shell.now += 1000
    cluster.tick(30)
    assert leader.value(b"a/1") is None
    assert not leader.machine.lessor.exists(7)
    assert leader.machine.store.compact_revision
    # Simulate a write that a follower rejects for lack of space. The follower must be able to raise the alarm.
    follower = cluster.followers()[0]
    follower.engine.space.note_rejection(1)
    cluster.until(lambda: bool(leader.machine.alarms()))


def test_proposal_without_a_user_is_rejected_when_auth_is_enabled() -> None:
    cluster, leader = guarded()
    for request in (
        put(b"a/1"),
        pb.DeleteRangeRequest(key=b"a/1"),
        pb.TxnRequest(success=[pb.RequestOp(request_put=put(b"a/1"))]),
        pb.CompactionRequest(revision=1),
        pb.LeaseGrantRequest(ID=9, TTL=60),
        pb.LeaseRevokeRequest(ID=9),
        pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE),
    ):
        for shell in (leader, cluster.followers()[0]):
            ticket = shell.propose(request)
            cluster.see_through(ticket)
            assert type(ticket.result) is errors.UserEmptyError, request
    cluster.check_equal()


def test_auth_token_used_on_a_follower_stays_valid_cluster_wide_while_idle_tokens_expire() -> None:
    cluster, leader = guarded()
    follower = cluster.followers()[0]
    ann = Client(follower, "ann")
    assert len(leader.machine.auth.tokens) == 3
    for _ in range(60):
        for shell in cluster.members.values():
            shell.now += 10
        cluster.tick()
        assert isinstance(do(cluster, ann, "KV/Range", get(b"a/1")), bytes)
    assert [len(shell.machine.auth.tokens) for shell in cluster.members.values()] == [1] * 3
    assert isinstance(do(cluster, Client(leader, "ann"), "KV/Range", get(b"a/1")), bytes)
    assert do(cluster, Client(leader, "bob"), "KV/Range", get(b"a/1")) == told(errors.InvalidAuthTokenError)
