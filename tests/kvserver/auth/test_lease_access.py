"""The check of a lease's keys has a constant cost, and its cache never changes a verdict."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random

import pytest

from kvserver import errors, limits
from kvserver.auth import requests
from kvserver.auth.requests import RequestChecks
from kvserver.auth.store import READ, READWRITE, WRITE, AuthStore, Identity
from kvserver.lease import Lessor
from kvserver.proto.auth_pb2 import Permission
from tests.kvserver.auth.lease_model import UncachedChecks, verdict

LEASE = 7
DENIED = errors.PermissionDeniedError


def prefix(kind: int, name: bytes) -> Permission:
    return Permission(permType=kind, key=name + b"/", range_end=name + b"0")


class Shop:
    """The user ``shop`` may write below two prefixes that are not adjacent, and its lease has keys below both."""

    def __init__(self, key_count: int) -> None:
        self.store = store = AuthStore(300)
        store.add_role("shop")
        for name in ("root", "shop"):
            store.add_user(name, "")
            store.grant_role(name, name)
        for name in (b"a", b"c"):
            store.grant_permission("shop", prefix(READWRITE, name))
        store.enable()
        self.lessor = Lessor()
        self.lessor.grant(LEASE, 60)
        for number in range(key_count):
            self.lessor.attach(LEASE, b"%c/%d" % (b"ac"[number % 2], number))
        self.checks = RequestChecks(store, self.lessor)

    def renew(self) -> type[errors.KvError] | None:
        return verdict(self.checks.lease_write, Identity("shop", self.store.revision), LEASE)


@pytest.fixture
def scanned(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The keys that checks of leases have looked at."""
    keys: list[bytes] = []
    first_denied = requests._first_denied

    def recorded(store, who, some, write):
        keys.extend(some)
        return first_denied(store, who, some, write)

    monkeypatch.setattr(requests, "_first_denied", recorded)
    return keys


def test_check_covers_only_the_keys_attached_since_the_last_one(scanned):
    shop = Shop(1000)
    assert shop.renew() is None
    assert len(scanned) == 1000
    scanned.clear()
    for key in (b"a/new", b"c/new"):
        shop.lessor.attach(LEASE, key)
    order = shop.lessor.keys(LEASE)
    assert shop.renew() is None
    assert sorted(scanned) == [b"a/new", b"c/new"]
    assert shop.lessor.keys(LEASE) == order


def test_repeated_denial_scans_no_keys(scanned):
    shop = Shop(1000)
    shop.lessor.attach(LEASE, b"b/other")
    assert shop.renew() is DENIED
    scanned.clear()
    assert shop.renew() is DENIED
    assert not scanned
    shop.lessor.detach(LEASE, b"b/other")
    assert shop.renew() is None


@pytest.mark.parametrize(
    "add_access",
    [
        lambda store: store.add_user("new", ""),
        lambda store: store.add_role("new"),
        lambda store: store.grant_role("root", "shop"),
        lambda store: store.grant_permission("shop", prefix(READ, b"b")),
        lambda store: store.grant_permission("shop", prefix(READWRITE, b"a")),
    ],
)
def test_added_access_keeps_the_cache(add_access, scanned):
    shop = Shop(1000)
    assert shop.renew() is None
    scanned.clear()
    add_access(shop.store)
    assert shop.renew() is None
    assert len(scanned) == 1


def test_grant_to_another_role_keeps_the_cached_permissions_of_a_user():
    shop = Shop(1)
    shop.store.add_role("other")
    assert shop.renew() is None
    shop.store.grant_permission("other", prefix(READ, b"b"))
    assert shop.store.may_read("shop", b"a/1")
    assert not shop.store.may_read("shop", b"b/1")


@pytest.mark.parametrize(
    "take_access",
    [
        lambda store: store.revoke_permission("shop", b"a/", b"a0"),
        lambda store: store.grant_permission("shop", prefix(READ, b"a")),
        lambda store: store.revoke_role("shop", "shop"),
        lambda store: store.delete_role("shop"),
        lambda store: store.delete_user("shop"),
        lambda store: store.load(store.dump()._replace(roles=[])),
    ],
)
def test_lost_access_applies_to_keys_that_are_already_attached(take_access):
    # Every permission check of a lease includes its newest key, which here has the prefix "c/".
    shop = Shop(1000)
    assert shop.renew() is None
    take_access(shop.store)
    assert shop.renew() is DENIED


def test_cached_check_rejects_an_old_auth_revision_and_a_missing_user():
    shop = Shop(1000)
    assert shop.renew() is None
    who = Identity("shop", shop.store.revision)
    shop.store.add_role("new")
    assert verdict(shop.checks.lease_write, who, LEASE) is errors.AuthOldRevisionError
    assert verdict(shop.checks.lease_write, None, LEASE) is errors.UserEmptyError


@pytest.mark.parametrize(("last_key", "expected"), [(b"a/2", None), (b"c/2", DENIED)])
def test_before_format_5_a_permitted_range_from_the_first_key_to_the_last_permits_all_keys(last_key, expected):
    shop = Shop(0)
    for key in (b"a/1", b"b/other", last_key):
        shop.lessor.attach(LEASE, key)
    check = partial(requests.check_lease_before_format_5, shop.store, write=True)
    assert verdict(check, Identity("shop", shop.store.revision), shop.lessor.find(LEASE)) is expected


def change_at_random(rng: Random, store: AuthStore) -> None:
    user = rng.choice(["shop", "guest"])
    permission = prefix(rng.choice([READ, WRITE, READWRITE, READWRITE]), rng.choice([b"a", b"b", b"c"]))
    changes = {
        lambda: store.grant_permission(user, permission): 12,
        lambda: store.revoke_permission(user, permission.key, permission.range_end): 1,
        lambda: store.grant_role(user, rng.choice(["shop", "guest"])): 4,
        lambda: store.revoke_role(user, rng.choice(["shop", "guest"])): 1,
        lambda: store.add_user(user, ""): 3,
        lambda: store.delete_user(user): 0.3,
        lambda: store.add_role(user): 3,
        lambda: store.delete_role(user): 0.3,
    }
    [change] = rng.choices(list(changes), list(changes.values()))
    # A random change is often invalid, and then has no effect.
    with suppress(errors.KvError):
        change()


@pytest.mark.parametrize("seed", range(4))
def test_verdicts_equal_those_of_a_new_store_that_checks_every_key(seed, monkeypatch):
    monkeypatch.setattr(limits, "LEASE_KEYS_UNCACHED_MAX", 2)
    rng = Random(seed)
    shop = Shop(0)
    verdicts = Counter()
    for _ in range(1500):
        key = b"%c/%d" % (rng.choices(b"abc", [10, 1, 10])[0], rng.randrange(4))
        rng.choice([shop.lessor.attach, shop.lessor.detach])(LEASE, key)
        if rng.random() < 0.1:
            change_at_random(rng, shop.store)
        cold_store = AuthStore(300)
        cold_store.load(shop.store.dump())
        reference = UncachedChecks(cold_store, shop.lessor)
        who = Identity(rng.choice(["shop", "guest"]), shop.store.revision - (rng.random() < 0.05))
        check = rng.choice(["lease_write", "lease_read"])
        expected = verdict(getattr(reference, check), who, LEASE)
        assert verdict(getattr(shop.checks, check), who, LEASE) is expected
        verdicts[expected] += 1
    assert verdicts.keys() == {None, DENIED, errors.AuthOldRevisionError}
