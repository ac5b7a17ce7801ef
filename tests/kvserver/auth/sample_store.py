"""An auth store with two users, and shorthands for its permissions and errors."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.auth.store import READ, WRITE, AuthStore
from kvserver.errors import KvError
from kvserver.proto.auth_pb2 import Permission


def permission(kind: int, key: bytes, end: bytes = b"") -> Permission:
    return Permission(permType=kind, key=key, range_end=end)  # type: ignore[arg-type]


def new_store() -> AuthStore:
    """Users root and ann; ann may read a/ and write a/w."""
    store = AuthStore(300)
    store.add_user("root", "hash of root")
    store.grant_role("root", "root")
    store.add_user("ann", "hash of ann")
    store.add_role("app")
    store.grant_permission("app", permission(READ, b"a/", b"a0"))
    store.grant_permission("app", permission(WRITE, b"a/w"))
    store.grant_role("ann", "app")
    return store


def refused(action: Callable[[], object]) -> type[KvError] | None:
    try:
        action()
    except KvError as error:
        return type(error)
    return None
