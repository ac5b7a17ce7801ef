"""The permission check of a lease without any cache or shortcut, as a reference for the real one."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.auth.requests import RequestChecks
from kvserver.auth.store import Identity
from kvserver.errors import KvError


class UncachedChecks(RequestChecks):
    """Checks every key of a lease on every request."""

    def _lease(self, who: Identity | None, lease_id: int, *, write: bool) -> None:
        if self._lessor.exists(lease_id) and not self.store.is_root(who):
            for key in self._lessor.keys(lease_id):
                self.store.check_range(who, key, b"", write=write)


def verdict(check: Callable[[Identity | None, int], None], who: Identity | None, lease_id: int) -> type[KvError] | None:
    """Return the class of a check's error, or None if the check passes."""
    try:
        check(who, lease_id)
    except KvError as error:
        return type(error)
    return None
