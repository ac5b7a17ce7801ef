"""How long leases live."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass

from kvserver.proto import rpc_pb2
from recipes.client.client import Client

AT_ONCE = 25
"""Leases that are asked for at the same time: a server handles what arrives together in one step."""


@dataclass(frozen=True, slots=True)
class LeaseLife:
    """How long a lease lives.

    Attributes:
        left: Seconds until it ends if nobody renews it, 0 when it has ended.
        granted: Seconds for which each renewal is good.
    """

    left: int
    granted: int


async def lives_of(client: Client, leases: Iterable[int]) -> dict[int, LeaseLife]:
    """Return how long leases live, by id; 0, which stands for no lease, is left out."""
    limit = asyncio.Semaphore(AT_ONCE)
    ids = [lease for lease in dict.fromkeys(leases) if lease]

    async def ask(lease: int) -> LeaseLife:
        async with limit:
            answer = await client.rpc.lease.time_to_live(rpc_pb2.LeaseTimeToLiveRequest(ID=lease))
        return LeaseLife(max(0, answer.TTL), answer.grantedTTL)

    return dict(zip(ids, await asyncio.gather(*map(ask, ids)), strict=True))
