"""Leases for keys that are to be deleted by themselves some time after they were written."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import TypeVar

from recipes._base.arguments import duration
from recipes.client.client import Client
from recipes.client.clock import now
from recipes.client.forking import tell_after_fork
from recipes.client.txn import Put
from recipes.client.types import LeaseLike
from recipes.errors import ClientError, LeaseNotFoundError

logger = logging.getLogger(__name__)

T = TypeVar("T")

SHARES = 10
"""A lease serves what is written within this part of the time, which may stay longer by so much."""

KEEP_SECONDS_MAX = 10 * 365 * 86_400.0
"""The longest time to keep something; a longer one is a mistake in the unit."""


class Expiry:
    """Keeps what one process writes for a certain time, at least.

    Args:
        client: The client.
        seconds: How long; for ever when None.
    """

    def __init__(self, client: Client, seconds: float | timedelta | None) -> None:
        self._client = client
        self._share = self._ttl = 0
        if seconds is not None:
            seconds = duration("keep", seconds, most=KEEP_SECONDS_MAX)
            self._share = math.ceil(seconds / SHARES)
            self._ttl = math.ceil(seconds) + self._share
        self._lease_id = 0
        self._until = 0.0
        self._making = asyncio.Lock()
        tell_after_fork(self)

    def after_fork(self) -> None:
        """Share the lease with the parent, and wait for none of its tasks."""
        self._making = asyncio.Lock()

    async def write(self, puts: Sequence[Put], commit: Callable[[Sequence[Put]], Awaitable[T]]) -> T:
        """Write what is to go when the time has passed; return what ``commit`` returns.

        Args:
            puts: What to write.
            commit: Writes ``puts`` when they have a lease. Called again if the servers no longer have that lease: the
                store began anew, or somebody revoked it. Called without a lease if none could be had; the log says so.
        """
        while self._ttl and puts:
            attached = await self.attached(puts)
            try:
                return await commit(attached)
            except LeaseNotFoundError:
                if not await self._lacks(attached[0].lease):
                    raise
        return await commit(puts)

    async def _lacks(self, lease: LeaseLike | None) -> bool:
        """Return whether a lease is gone, and use another one from now on if it is."""
        if lease is None:
            return False
        try:
            await self._client.lease_ttl(lease)
        except LeaseNotFoundError:
            if lease == self._lease_id:
                self._until = 0.0
            return True
        return False

    async def attached(self, puts: Sequence[Put]) -> Sequence[Put]:
        """Return puts with the present lease; if the servers no longer have that, :meth:`write` gets another."""
        if not (self._ttl and puts):
            return puts
        async with self._making:
            if now() >= self._until:
                try:
                    self._lease_id = await self._client.grant_lease(self._ttl)
                except ClientError as error:
                    logger.warning("%s stays until it is deleted: no lease for it: %s", puts[0].key, error)
                    return puts
                self._until = now() + self._share
            return [replace(put, lease=self._lease_id) for put in puts]
