"""Users and roles: what may be changed when, what it counts for, and that it comes back from plain data."""

from __future__ import annotations

from random import Random

import orjson
import pytest
from google.protobuf.message import DecodeError

from kvserver import errors
from kvserver.auth.store import READ, READWRITE, WRITE, AuthState, AuthStore, Identity
from kvserver.errors import KvError
from kvserver.proto.auth_pb2 import Role, User, UserAddOptions
from kvserver.proto.conventions import EVERY_KEY
from tests.kvserver.auth.sample_store import new_store, permission, refused


def test_auth_revision_rises_with_every_change_except_enabling_auth() -> None:
    store = new_store()
    assert store.revision == 8
    # The user already has this role, so the grant is not a change.
    store.grant_role("ann", "app")
    assert store.revision == 8
    store.enable()
    store.enable()
    assert store.revision == 8
    store.disable()
    store.disable()
    assert store.revision == 9


def test_root_user_and_role_are_required_while_auth_is_enabled() -> None:
    store = AuthStore(300)
    assert refused(store.enable) is errors.RootUserNotExistError
    store.add_user("root", "")
    assert refused(store.enable) is errors.RootRoleNotExistError
    store.grant_role("root", "root")
    store.add_role("root")
    store.enable()
    for action in (
        lambda: store.delete_user("root"),
        lambda: store.revoke_role("root", "root"),
        lambda: store.delete_role("root"),
    ):
        assert refused(action) is errors.InvalidAuthManagementError
    store.disable()
    store.delete_role("root")
    store.delete_user("root")


def test_auth_store_allows_or_denies_key_access_by_the_users_current_permissions() -> None:
    store = new_store()
    nobody, ann, root = None, Identity("ann", store.revision), Identity("root", store.revision)
    store.check_range(nobody, b"x", b"")
    store.enable()

    def outcome(who: Identity | None, key: bytes, end: bytes = b"", *, write: bool = False) -> type[KvError] | None:
        return refused(lambda: store.check_range(who, key, end, write=write))

    denied = errors.PermissionDeniedError
    assert outcome(nobody, b"a/1") is errors.UserEmptyError
    assert outcome(ann, b"a/1") is None
    assert outcome(ann, b"a/", b"a0") is None
    assert outcome(ann, b"a/", b"a1") is denied
    assert outcome(ann, b"a/1", write=True) is denied
    assert outcome(ann, b"a/w", write=True) is None
    assert outcome(Identity("nosuch", store.revision), b"a/1") is denied
    assert outcome(root, b"\0", EVERY_KEY, write=True) is None
    store.grant_permission("app", permission(READWRITE, b"b"))
    assert outcome(ann, b"a/1") is errors.AuthOldRevisionError
    ann = Identity("ann", store.revision)
    assert outcome(ann, b"b", write=True) is None
    store.revoke_permission("app", b"b", b"")
    assert outcome(Identity("ann", store.revision), b"b") is denied
    store.delete_role("app")
    assert outcome(Identity("ann", store.revision), b"a/1") is denied


def test_unknown_permission_type_grants_nothing() -> None:
    store = new_store()
    store.grant_permission("app", permission(7, b"odd"))
    store.enable()
    ann = Identity("ann", store.revision)
    assert refused(lambda: store.check_range(ann, b"odd", b"")) is errors.PermissionDeniedError
    assert refused(lambda: store.check_range(ann, b"odd", b"", write=True)) is errors.PermissionDeniedError


def test_role_permissions_are_sorted_by_key() -> None:
    store = AuthStore(300)
    store.add_role("r")
    for key, end in ((b"b", b""), (b"a", b"c"), (b"a", b"")):
        store.grant_permission("r", permission(READ, key, end))
    store.grant_permission("r", permission(WRITE, b"a", b"c"))
    assert [(one.key, one.range_end, one.permType) for one in store.permissions("r")] == [
        (b"a", b"c", WRITE),
        (b"a", b"", READ),
        (b"b", b"", READ),
    ]
    store.add_role("root")
    assert store.permissions("root") == [permission(READWRITE, b"", EVERY_KEY)]


@pytest.mark.parametrize(
    ("key", "end", "valid"), [(b"", b"", False), (b"b", b"a", False), (b"b", b"b", False), (b"b", EVERY_KEY, True)]
)
def test_grant_permission_rejects_an_invalid_key_range(key: bytes, end: bytes, valid: bool) -> None:
    store = AuthStore(300)
    store.add_role("r")
    result = refused(lambda: store.grant_permission("r", permission(READ, key, end)))
    assert result is (None if valid else errors.InvalidAuthManagementError)


def test_password_change_revokes_tokens_and_keeps_no_password_users_passwordless() -> None:
    store = new_store()
    store.add_user("bot", "ignored", no_password=True)
    store.tokens.add(b"1", "ann", 1.0)
    store.tokens.add(b"2", "root", 1.0)
    store.change_password("ann", "another")
    assert [store.tokens.use(digest, 1.0) is None for digest in (b"1", b"2")] == [True, False]
    store.change_password("bot", "another")
    assert store.user("bot").password == ""


def test_auth_store_round_trips_through_dump_and_load() -> None:
    """The messages are those in which etcd keeps users and roles."""
    store = new_store()
    assert store.dump() == AuthState(
        False,
        8,
        [
            User(name=b"ann", password=b"hash of ann", roles=["app"], options=UserAddOptions()),
            User(name=b"root", password=b"hash of root", roles=["root"], options=UserAddOptions()),
        ],
        [Role(name=b"app", keyPermission=[permission(READ, b"a/", b"a0"), permission(WRITE, b"a/w")])],
    )
    other = AuthStore(300)
    other.load(store.dump())
    assert other.dump() == store.dump()


def test_auth_store_snapshot_round_trips_after_random_changes() -> None:
    rng = Random(5)
    store = AuthStore(300)
    names = ["root", "a", "b", "\u00e9", "z"]
    for _ in range(500):
        name, role = rng.choice(names), rng.choice(names)
        key, end = rng.choice([b"a", b"b\xff"]), rng.choice([b"", EVERY_KEY, b"c"])
        refused(
            rng.choice(
                [
                    lambda name=name: store.add_user(name, rng.randbytes(4).hex(), no_password=rng.random() < 0.2),
                    lambda name=name: store.delete_user(name),
                    lambda name=name, role=role: store.grant_role(name, role),
                    lambda name=name, role=role: store.revoke_role(name, role),
                    lambda role=role: store.add_role(role),
                    lambda role=role: store.delete_role(role),
                    lambda role=role, key=key, end=end: store.grant_permission(role, permission(READ, key, end)),
                    lambda role=role, key=key, end=end: store.revoke_permission(role, key, end),
                    lambda name=name: store.tokens.add(rng.randbytes(32), name, 1.0),
                    store.enable,
                    store.disable,
                ]
            )
        )
        restored = AuthStore(300)
        restored.restore(orjson.loads(orjson.dumps(store.snapshot())), 1.0)
        assert restored.snapshot() == store.snapshot()
        assert restored.dump() == store.dump()
    assert store.revision > 100
    store.restore(None, 1.0)
    assert store.is_pristine
    assert not store.users()
    assert not len(store.tokens)


def test_auth_store_restore_of_a_malformed_snapshot_raises_and_changes_nothing() -> None:
    store = new_store()
    before = store.snapshot()
    for fields in (
        {},
        {"enabled": True},
        {**before, "users": ["zz"]},
        {**before, "tokens": [1]},
        {**before, "roles": ["0a"]},
    ):
        with pytest.raises((KeyError, TypeError, ValueError, DecodeError)):
            store.restore(fields, 1.0)
        assert store.snapshot() == before


def test_fast_checks_allow_only_what_the_cached_permissions_allow() -> None:
    store = new_store()
    store.enable()
    ann, root = Identity("ann", store.revision), Identity("root", store.revision)
    assert not store.may_read("ann", b"a/1")
    assert not store.may_write(ann, b"a/w")
    for who in (ann, root):
        store.check_range(who, b"a/1", b"")
    keys = (b"a/1", b"a/w", b"b")
    assert [store.may_read("ann", key) for key in keys] == [True, True, False]
    assert [store.may_write(ann, key) for key in keys] == [False, True, False]
    assert store.may_read("root", b"b")
    assert store.may_write(root, b"b")
    for revision in (store.revision - 1, store.revision + 1):
        assert not store.may_write(Identity("root", revision), b"b")


def test_root_check_names_the_cause_and_passes_everyone_while_auth_is_disabled() -> None:
    store = new_store()
    callers = [None, *(Identity(name, store.revision) for name in ("nosuch", "ann", "root"))]

    def outcomes() -> list[type[KvError] | None]:
        return [refused(lambda who=who: store.check_root(who)) for who in callers]

    assert outcomes() == [None] * 4
    assert all(map(store.is_root, callers))
    store.enable()
    assert outcomes() == [errors.UserEmptyError, errors.UserNotFoundError, errors.PermissionDeniedError, None]
    assert list(map(store.is_root, callers)) == [False, False, False, True]


@pytest.mark.parametrize(
    ("stored", "merged"),
    [((READ, WRITE), READWRITE), ((READWRITE, READ), READWRITE), ((READ, READ), READ), ((WRITE, WRITE), WRITE)],
)
def test_etcds_repeated_permissions_for_one_range_are_merged(stored: tuple[int, int], merged: int) -> None:
    store = AuthStore(300)
    store.load(AuthState(False, 5, [], [Role(name=b"app", keyPermission=[permission(kind, b"a") for kind in stored])]))
    assert store.permissions("app") == [permission(merged, b"a")]


def test_restore_of_a_new_clusters_state_disables_auth() -> None:
    store = new_store()
    store.enable()
    assert not store.is_pristine
    store.restore(None, 1.0)
    assert store.dump() == AuthStore(300).dump() == AuthState(False, 1, [], [])
