"""The replicated changes of users and roles: their numbers in the log, their effects and their errors."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.auth.changes import BY_NUMBER, CHANGES
from kvserver.auth.store import READ, READWRITE, WRITE, Identity, User
from tests.kvserver.auth.sample_store import new_store, permission, refused

READS, WRITES = permission(READ, b"a/", b"a0"), permission(WRITE, b"a/w")
ANN = User("hash of ann", roles=("app",))


def apply(store, rpc, fields):
    change = CHANGES[rpc]
    change.make(store, change.request(**fields))


def contents(store):
    users = {name: store.user(name) for name in store.users()}
    return users | {name: store.permissions(name) for name in store.roles()}


def test_numbers_in_the_log_stay_those_of_earlier_releases():
    names = """AuthEnable AuthDisable UserAdd UserDelete UserChangePassword UserGrantRole UserRevokeRole RoleAdd
        RoleDelete RoleGrantPermission RoleRevokePermission"""
    assert {number: CHANGES[name] for number, name in enumerate(names.split(), start=1)} == BY_NUMBER


@pytest.mark.parametrize(
    ("rpc", "fields", "difference"),
    [
        ("UserAdd", {"name": "bob", "hashedPassword": "hash"}, {"bob": User("hash")}),
        (
            "UserAdd",
            {"name": "bob", "hashedPassword": "hash", "options": {"no_password": True}},
            {"bob": User("", no_password=True)},
        ),
        ("UserDelete", {"name": "ann"}, {"ann": None}),
        ("UserChangePassword", {"name": "ann", "hashedPassword": "new"}, {"ann": User("new", roles=("app",))}),
        ("UserGrantRole", {"user": "ann", "role": "root"}, {"ann": User(ANN.password, roles=("app", "root"))}),
        ("UserRevokeRole", {"name": "ann", "role": "app"}, {"ann": User(ANN.password)}),
        ("RoleAdd", {"name": "new"}, {"new": []}),
        ("RoleDelete", {"role": "app"}, {"app": None, "ann": User(ANN.password)}),
        (
            "RoleGrantPermission",
            {"name": "app", "perm": permission(READ, b"b")},
            {"app": [READS, WRITES, permission(READ, b"b")]},
        ),
        (
            "RoleGrantPermission",
            {"name": "app", "perm": permission(READ, b"a/w")},
            {"app": [READS, permission(READ, b"a/w")]},
        ),
        ("RoleRevokePermission", {"role": "app", "key": b"a/", "range_end": b"a0"}, {"app": [WRITES]}),
    ],
)
def test_change_has_only_its_own_effect_and_one_revision(rpc, fields, difference):
    store = new_store()
    store.enable()
    expected = {name: value for name, value in (contents(store) | difference).items() if value is not None}
    revision = store.revision
    apply(store, rpc, fields)
    assert contents(store) == expected
    assert store.revision == revision + 1


@pytest.mark.parametrize(
    ("rpc", "fields", "error"),
    [
        ("UserAdd", {}, errors.UserEmptyError),
        ("UserAdd", {"name": "ann"}, errors.UserExistsError),
        ("UserDelete", {"name": "bob"}, errors.UserNotFoundError),
        ("UserChangePassword", {"name": "bob"}, errors.UserNotFoundError),
        ("UserGrantRole", {"user": "bob", "role": "app"}, errors.UserNotFoundError),
        ("UserGrantRole", {"user": "ann", "role": "other"}, errors.RoleNotFoundError),
        ("UserRevokeRole", {"name": "bob", "role": "app"}, errors.UserNotFoundError),
        ("UserRevokeRole", {"name": "ann", "role": "root"}, errors.RoleNotGrantedError),
        ("UserRevokeRole", {"name": "root", "role": "app"}, errors.RoleNotGrantedError),
        ("RoleAdd", {}, errors.RoleEmptyError),
        ("RoleAdd", {"name": "app"}, errors.RoleExistsError),
        ("RoleDelete", {"role": "other"}, errors.RoleNotFoundError),
        ("RoleGrantPermission", {"name": "app"}, errors.PermissionNotGivenError),
        ("RoleGrantPermission", {"name": "other", "perm": READS}, errors.RoleNotFoundError),
        ("RoleRevokePermission", {"role": "other", "key": b"a/w"}, errors.RoleNotFoundError),
        ("RoleRevokePermission", {"role": "app", "key": b"a/"}, errors.PermissionNotGrantedError),
    ],
)
def test_invalid_change_fails_with_etcds_error_and_changes_nothing(rpc, fields, error):
    store = new_store()
    store.enable()
    before = store.dump()
    assert refused(lambda: apply(store, rpc, fields)) is error
    assert store.dump() == before


@pytest.mark.parametrize(
    ("rpc", "fields", "left"), [("UserDelete", {"name": "ann"}, ["root"]), ("AuthDisable", {}, [])]
)
def test_change_ends_the_affected_logins(rpc, fields, left):
    store = new_store()
    apply(store, "AuthEnable", {})
    for user in ("ann", "root"):
        store.tokens.add(user.encode(), user, 1.0)
    apply(store, rpc, fields)
    assert [user for _, user in store.tokens.snapshot()] == left


def test_enabling_counts_as_a_loss_of_access():
    store = new_store()
    revocations = store.revocations
    apply(store, "AuthEnable", {})
    assert store.revocations != revocations


def test_granted_role_applies_to_a_user_whose_permissions_are_cached():
    store = new_store()
    store.add_role("other")
    store.grant_permission("other", permission(READWRITE, b"b"))
    store.enable()

    def read():
        store.check_range(Identity("ann", store.revision), b"b", b"")

    assert refused(read) is errors.PermissionDeniedError
    apply(store, "UserGrantRole", {"user": "ann", "role": "other"})
    assert refused(read) is None
