"""Telling leases that were left behind from those that clients of this process keep for their next lock."""

from __future__ import annotations

from collections.abc import Iterable

from recipes.client.keepalive import LeaseKeeper
from recipes.client.spare_leases import Spare, SpareLeases

_spare: set[int] = set()
_keep, _take = SpareLeases.keep, SpareLeases.take


def in_use(leases: Iterable[int]) -> set[int]:
    """Return those of the leases that are not spare, nor being revoked as spare ones."""
    return set(leases) - _spare


def _keep_noted(self: SpareLeases, ttl: int, keeper: LeaseKeeper, granted_at: float) -> bool:
    if kept := _keep(self, ttl, keeper, granted_at):
        _spare.add(keeper.lease_id)
    return kept


def _take_noted(self: SpareLeases, ttl: int) -> Spare | None:
    if (spare := _take(self, ttl)) is not None:
        _spare.discard(spare.keeper.lease_id)
    return spare


SpareLeases.keep, SpareLeases.take = _keep_noted, _take_noted
