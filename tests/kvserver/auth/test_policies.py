"""Who may call each RPC. The slow suite compares the same rules with etcd's, on running servers."""

from __future__ import annotations

from functools import partial

import pytest

from kvserver import errors
from kvserver.auth.policies import DENIED, POLICIES
from kvserver.auth.requests import RequestChecks
from kvserver.auth.store import READ, READWRITE, WRITE, AuthStore, Identity
from kvserver.lease import Lessor
from kvserver.mvcc.txn import Txn
from kvserver.proto import election_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission
from tests.kvserver.auth.lease_model import verdict

BY_NAME = {path.decode().rpartition(".")[2]: policy for path, policy in POLICIES.items()}

KEY, LEASE, EMPTY_LEASE = b"app/1", 1, 2

ROOT = {"root"}
OWNERS = {"owner", *ROOT}
READERS = {"reader", *OWNERS}
WRITERS = {"writer", *OWNERS}
USERS = {"stranger", *READERS, *WRITERS}
ANYONE = {None, *USERS}

READ_TXN = Txn(pb.TxnRequest(success=[{"request_range": {"key": KEY}}]))
LONG_READ_TXN = Txn(pb.TxnRequest(success=[{"request_range": {"key": KEY}}] * 1000))
WRITE_TXN = Txn(pb.TxnRequest(success=[{"request_put": {"key": KEY}}]))
GET_ALARMS = pb.AlarmRequest(action=pb.AlarmRequest.GET)
CHANGE_ALARMS = [pb.AlarmRequest(action=action) for action in (pb.AlarmRequest.ACTIVATE, pb.AlarmRequest.DEACTIVATE)]


def rpcs(service, names):
    return [f"{service}/{name}" for name in names.split()]


MEMBERSHIP_CHANGES = [
    *rpcs("Cluster", "MemberAdd MemberRemove MemberUpdate MemberPromote"),
    "Healing/Resize",
    "Maintenance/MoveLeader",
]
ANONYMOUS = ["Auth/Authenticate", *rpcs("Health", "Check List Watch")]
WRITES = [*rpcs("KV", "Put DeleteRange"), *rpcs("Lease", "LeaseGrant LeaseRevoke")]
READS_OF_USERS = ["Cluster/MemberList", "Healing/Report", "Times/Locate", "Maintenance/Status"]
READS_OF_ROOT = [*rpcs("Maintenance", "Hash HashKV"), *rpcs("Auth", "UserList RoleList")]
OTHER_CALLS_OF_ROOT = [
    "KV/Compact",
    *rpcs("Maintenance", "Defragment Downgrade Snapshot"),
    *rpcs("Auth", "AuthEnable AuthDisable UserAdd UserDelete UserChangePassword UserGrantRole UserRevokeRole"),
    *rpcs("Auth", "RoleAdd RoleDelete RoleGrantPermission RoleRevokePermission"),
]

# The server checks the permission for these calls a second time, before it sends the response.
RECHECKED_CALLS = [
    *((name, None, USERS) for name in READS_OF_USERS),
    *((name, None, ROOT) for name in READS_OF_ROOT),
    ("KV/Range", pb.RangeRequest(key=KEY), READERS),
    ("KV/RangeStream", pb.RangeRequest(key=KEY), READERS),
    ("KV/Txn", READ_TXN, READERS),
    ("Lease/LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=LEASE), USERS),
    ("Lease/LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=LEASE, keys=True), READERS),
    ("Lease/LeaseLeases", None, READERS),
    ("Maintenance/Alarm", GET_ALARMS, USERS),
    ("Auth/UserGet", pb.AuthUserGetRequest(name="reader"), {"reader", *ROOT}),
    ("Auth/RoleGet", pb.AuthRoleGetRequest(role="writer"), {"writer", *ROOT}),
]

OTHER_CALLS = [
    *((name, None, ANYONE) for name in [*ANONYMOUS, "Auth/AuthStatus"]),
    *((name, None, USERS) for name in WRITES),
    *((name, None, ROOT) for name in [*MEMBERSHIP_CHANGES, *OTHER_CALLS_OF_ROOT]),
    *(("Maintenance/Alarm", request, ROOT) for request in CHANGE_ALARMS),
    ("KV/Txn", WRITE_TXN, USERS),
    ("KV/Txn", LONG_READ_TXN, USERS),
    ("Watch/Watch", pb.WatchRequest(create_request={"key": KEY}), READERS),
    ("Watch/Watch", pb.WatchRequest(create_request={"key": KEY, "range_end": b"z"}), ROOT),
    ("Watch/Watch", pb.WatchRequest(create_request={}), {"stranger", *ROOT}),
    ("Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=LEASE), WRITERS),
    ("Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=EMPTY_LEASE), USERS),
    ("Lock/Lock", lock_pb2.LockRequest(name=b"app"), OWNERS),
    ("Lock/Lock", lock_pb2.LockRequest(name=b"other"), ROOT),
    ("Lock/Unlock", lock_pb2.UnlockRequest(key=KEY), WRITERS),
    ("Election/Campaign", election_pb2.CampaignRequest(name=b"app"), OWNERS),
    ("Election/Proclaim", election_pb2.ProclaimRequest(leader={"key": KEY}), OWNERS),
    ("Election/Resign", election_pb2.ResignRequest(leader={"key": KEY}), OWNERS),
    ("Election/Leader", election_pb2.LeaderRequest(name=b"app"), READERS),
    ("Election/Observe", election_pb2.LeaderRequest(name=b"app"), READERS),
]

CALLS = [*RECHECKED_CALLS, *OTHER_CALLS]


def verdicts(policy, request):
    """Return each user's error, or None. ``stranger`` may only read the first of all keys."""
    store, lessor = AuthStore(300), Lessor()
    for name in USERS:
        store.add_user(name, "")
        store.add_role(name)
        store.grant_role(name, name)
    for name, kind in (("reader", READ), ("writer", WRITE), ("owner", READWRITE)):
        store.grant_permission(name, Permission(permType=kind, key=b"app/", range_end=b"app0"))
    store.grant_permission("stranger", Permission(permType=READ, key=b"\0"))
    store.enable()
    for lease in (LEASE, EMPTY_LEASE):
        lessor.grant(lease, 60)
    lessor.attach(LEASE, KEY)
    checks = RequestChecks(store, lessor)
    check = partial(policy.check, checks)
    return {user: verdict(check, user and Identity(user, store.revision), request) for user in ANYONE}


def only(allowed):
    denials = dict.fromkeys(USERS, errors.PermissionDeniedError) | {None: errors.UserEmptyError}
    return denials | dict.fromkeys(allowed)


@pytest.mark.parametrize(("name", "message", "allowed"), CALLS, ids=[call[0] for call in CALLS])
def test_call_is_allowed_for_exactly_these_users(name, message, allowed):
    assert verdicts(BY_NAME[name], message) == only(allowed)


def test_every_rpc_has_an_expectation():
    assert {name for name, _, _ in CALLS} == BY_NAME.keys()


def test_rpc_without_a_policy_is_denied_even_for_root():
    assert set(verdicts(DENIED, None).values()) == {errors.PermissionDeniedError}


def test_only_reads_are_checked_again_before_their_response():
    assert [name for name, message, _ in RECHECKED_CALLS if not BY_NAME[name].reveals(message)] == []
    assert [name for name, message, _ in OTHER_CALLS if BY_NAME[name].reveals(message)] == []


def test_changes_that_are_not_checked_at_apply_time_wait_for_the_leaders_state():
    assert {name for name, policy in BY_NAME.items() if policy.after_catching_up} == set(MEMBERSHIP_CHANGES)


def test_only_logins_and_health_checks_ignore_an_expired_token():
    assert {name for name, policy in BY_NAME.items() if policy.is_anonymous} == set(ANONYMOUS)


def test_only_the_creation_of_a_watch_needs_a_valid_token():
    is_exempt = BY_NAME["Watch/Watch"].is_exempt
    assert not is_exempt(pb.WatchRequest(create_request={"key": KEY}))
    assert is_exempt(pb.WatchRequest(cancel_request={"watch_id": 1}))
    assert is_exempt(pb.WatchRequest(progress_request={}))
