"""Delays the removals that a view has missed during an outage.

The outage may have cut off the instances too. Their leases have then expired although they keep serving, and they
register again when they reconnect. A view that reconnects first must not drop them all in the meantime. Once most
instances have a record again, the view stops listing the rest: they may have withdrawn, and their ports may be reused.
Until their grace period ends they remain a last resort, for calls that no listed instance can take.

The grace period does not apply to an instance that was draining, that had no lease, or whose address has been
registered again. A view recognizes an outage by a broken or silent connection, or by its client's overdue lease
renewals. If the client holds no lease, the view does not notice a stall that ends before a ping is overdue. It then
removes the instances that expired during the stall without a grace period.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextvars import Context
from dataclasses import dataclass

from kvserver.proto import kv_pb2
from recipes._core.mirror.file_cache import State
from recipes._core.mirror.prefix_mirror import Change, Mirror
from recipes._runtime.instance import Instance, Status

GRACE_SECONDS = 15.0
"""How long a vanished instance stays: time for several attempts to reconnect, and to register again."""

SETTLE_SECONDS = 1.0
"""How long after a change the view counts its instances. The missed removals may arrive in several responses."""


@dataclass(slots=True)
class _Kept:
    instance: Instance
    record: kv_pb2.KeyValue
    timer: asyncio.TimerHandle
    is_listed: bool = True


class RemovalGrace:
    """The instances that a view keeps although their records are gone.

    Args:
        mirror: The view's mirror.
        remove: Applies the removals when instances become a last resort, and when their grace period ends.
        count_available: Returns how many instances of the view are up, including those that are kept and listed.
    """

    def __init__(
        self, mirror: Mirror, remove: Callable[[list[Change]], None], count_available: Callable[[], int]
    ) -> None:
        self._count_available = count_available
        self._review: asyncio.TimerHandle | None = None
        self._mirror = mirror
        self._remove = remove
        self._kept: dict[bytes, _Kept] = {}

    @property
    def records(self) -> State:
        """The last records of the instances that are kept."""
        return {key: kept.record for key, kept in self._kept.items()}

    @property
    def last_resort(self) -> dict[str, Instance]:
        """The instances that are kept but no longer listed, by ID."""
        return {kept.instance.id: kept.instance for kept in self._kept.values() if not kept.is_listed}

    def delays(self, change: Change, instance: Instance | None) -> bool:
        """Return whether a change is a removal that has to wait. Any other change ends its key's grace period.

        Args:
            change: A change that the mirror reports.
            instance: What the view has for that key.
        """
        # A change with neither an old nor a new value does not come from the store. This class creates it when a grace
        # period ends, so apply it now.
        if change.old is None and change.new is None:
            return False
        self._forget(change.key)
        if change.new is not None or change.old is None or instance is None:
            return False
        # The cache file does not store leases, so assume that a record from the cache had a lease.
        is_from_cache = not self._mirror.published_revision
        may_have_expired = instance.status is Status.UP and (change.old.lease != 0 or is_from_cache)
        if not may_have_expired or not self._mirror.was_missed(change):
            return False
        self._kept[change.key] = _Kept(instance, change.old, self._start_timer(change.key))
        self._cancel_review()
        return True

    def take_replaced(self, instances: Iterable[Instance]) -> list[Change]:
        """Return removals for kept instances whose address a new instance has, as after a restart with a new ID."""
        if not self._kept:
            return []
        kept_ids = {kept.instance.id for kept in self._kept.values()}
        addresses = {instance.address for instance in instances if instance.id not in kept_ids}
        return [self._take(key) for key, kept in list(self._kept.items()) if kept.instance.address in addresses]

    def review_soon(self) -> None:
        """Plan to stop listing the kept instances if most instances are registered by then."""
        if self._review is None and self._listed_keys():
            loop = asyncio.get_running_loop()
            self._review = loop.call_later(SETTLE_SECONDS, self._remove_minority, context=Context())

    def _listed_keys(self) -> list[bytes]:
        return [key for key, kept in self._kept.items() if kept.is_listed]

    def _remove_minority(self) -> None:
        self._review = None
        listed = self._listed_keys()
        # Postpone the decision while the view is stale, because it may not have seen all removals.
        if self._mirror.stale_seconds:
            self.review_soon()
        elif 0 < 2 * len(listed) < self._count_available():
            for key in listed:
                self._kept[key].is_listed = False
            self._remove([self._removal(key) for key in listed])

    def _cancel_review(self) -> None:
        if self._review is not None:
            self._review.cancel()
            self._review = None

    def restart_timers(self) -> None:
        """Start the grace periods again on a forked child's loop."""
        self._review = None
        self.review_soon()
        for key, kept in self._kept.items():
            kept.timer = self._start_timer(key)

    def close(self) -> None:
        """Cancel the pending removals."""
        self._cancel_review()
        for key in list(self._kept):
            self._forget(key)

    def _start_timer(self, key: bytes) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(GRACE_SECONDS, self._expire, key, context=Context())

    def _expire(self, key: bytes) -> None:
        # During another outage, the view cannot see whether the instance has registered again, so extend its grace
        # period.
        if self._mirror.stale_seconds:
            self._kept[key].timer = self._start_timer(key)
        else:
            self._remove([self._take(key)])

    def _take(self, key: bytes) -> Change:
        self._forget(key)
        return self._removal(key)

    def _removal(self, key: bytes) -> Change:
        """Return a removal that is not delayed again, since it has no previous record."""
        return Change(key, None, None, self._mirror.revision)

    def _forget(self, key: bytes) -> None:
        if (kept := self._kept.pop(key, None)) is not None:
            kept.timer.cancel()
