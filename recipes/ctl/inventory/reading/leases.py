"""Bulk lookup of lease TTLs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass

from kvserver.proto import rpc_pb2
from recipes.client.client import Client

REQUESTS_CONCURRENT_MAX = 25
"""Concurrent requests. A server handles requests that arrive together in one batch."""


@dataclass(frozen=True, slots=True)
class LeaseTtl:
    """The TTL of a lease.

    Attributes:
        left: The remaining TTL in seconds, or 0 if the lease has expired.
        granted: The granted TTL in seconds.
    """

    left: int
    granted: int


async def lease_ttls(client: Client, leases: Iterable[int]) -> dict[int, LeaseTtl]:
    """Return the TTLs of leases by ID, skipping 0, which means no lease."""
    limit = asyncio.Semaphore(REQUESTS_CONCURRENT_MAX)
    ids = [lease for lease in dict.fromkeys(leases) if lease]

    async def ask(lease: int) -> LeaseTtl:
        async with limit:
            answer = await client.rpc.lease.time_to_live(rpc_pb2.LeaseTimeToLiveRequest(ID=lease))
        return LeaseTtl(max(0, answer.TTL), answer.grantedTTL)

    return dict(zip(ids, await asyncio.gather(*map(ask, ids)), strict=True))
