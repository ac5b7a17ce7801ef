"""Leases that tests left behind, and those that clients of this process keep for their next lock."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection

from kvserver.proto.rpc_pb2 import LeaseRevokeRequest
from recipes import Client
from recipes.client.lease_reuse import Spare, SpareLeases
from recipes.client.transport.keepalive import LeaseKeeper
from recipes.client.types import LeaseLike, lease_id_of
from recipes.ctl.inventory.backlogs.queue_retries import RECENT_SECONDS
from recipes.jobs.work.work import KEEP_RESULTS
from tests.support import as_user

_spare: set[int] = set()
_keep, _take = SpareLeases.keep, SpareLeases.take


def in_use(leases: Iterable[int]) -> set[int]:
    """Return those of the leases that are not spare, nor being revoked as spare ones."""
    return set(leases) - _spare


def expires_results(ttl: int) -> bool:
    """Return whether a lease's remaining time is that of a pool's results, or of a queue's saved failures.

    Both are meant to outlast their test.
    """
    return KEEP_RESULTS - 3600 < ttl < 2 * KEEP_RESULTS or RECENT_SECONDS - 120 < ttl <= RECENT_SECONDS


async def revoke_unannounced(client: Client, lease: LeaseLike) -> None:
    """Revoke a lease as another process would. ``revoke_lease`` first tells the client's own session."""
    await client.rpc.lease.revoke(LeaseRevokeRequest(ID=lease_id_of(lease)))


def revoke_all(endpoint: str) -> None:
    """Revoke every lease of a server."""

    def headers() -> dict[str, str]:
        # Each request logs in again, because a token may expire before the last request.
        return as_user.root_headers(endpoint) if as_user.RECIPES_TOKENS else {}

    with closing(HTTPConnection(endpoint, timeout=30)) as gateway:
        gateway.request("POST", "/v3/lease/leases", b"{}", headers())
        listed = json.load(gateway.getresponse())
        assert "header" in listed, listed
        for lease in listed.get("leases", ()):
            gateway.request("POST", "/v3/lease/revoke", json.dumps(lease), headers())
            answer = gateway.getresponse()
            text = answer.read()
            # The lease may have expired since it was listed.
            assert answer.status in (HTTPStatus.OK, HTTPStatus.NOT_FOUND), text


def _keep_noted(self: SpareLeases, ttl: int, keeper: LeaseKeeper, granted_at: float) -> bool:
    if kept := _keep(self, ttl, keeper, granted_at):
        _spare.add(keeper.lease_id)
    return kept


def _take_noted(self: SpareLeases, ttl: int) -> Spare | None:
    if (spare := _take(self, ttl)) is not None:
        _spare.discard(spare.keeper.lease_id)
    return spare


SpareLeases.keep, SpareLeases.take = _keep_noted, _take_noted
