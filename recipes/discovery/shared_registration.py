"""One instance record for all worker processes of a server.

The workers register the same id, their address, and the record is attached to the lease of whichever wrote it last.
Each worker also keeps a key under its own lease (see :mod:`recipes.discovery.keys`). A worker that exits uses these to
tell a restart of one worker from the end of the server: while a sibling remains it hands the record to that sibling's
lease, so callers see no gap. Only the last worker marks the record as draining, unless it is being replaced.

When the worker that has the record is killed, the record expires with its lease and a sibling writes it again.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from types import MappingProxyType

from recipes._base.instance import Instance, Status
from recipes._base.loggers import get_logger
from recipes.client.client import Client
from recipes.client.retry import Retry
from recipes.client.session import Session, check_ttl
from recipes.client.txn import CreateRevision, Delete, Get, Lease, Operation, Put
from recipes.discovery.health_check import Check, check_of
from recipes.discovery.keys import workers_prefix
from recipes.discovery.registration import Registration, RegistrationState
from recipes.errors import ClientError, is_transient
from recipes.formats import Native

logger = get_logger("recipes.registration.shared")

REPLACEMENT_SECONDS = 30
"""How long a record outlives a worker that is being replaced: the time that gunicorn gives a new one to start."""


class SharedRegistration(Registration):
    """A registration that the worker processes of one server share."""

    @classmethod
    def of(
        cls,
        service: str,
        client: Client,
        address: str,
        *,
        ttl: int | timedelta,
        check: Check | str | None,
        metadata: Mapping[str, str] | None,
        tags: tuple[str, ...],
        weight: float,
        version: str,
    ) -> SharedRegistration:
        """Return an unopened registration; the arguments are those of ``Registry.register``."""
        instance_id = address.rpartition("://")[2].replace("/", "-")
        instance = Instance(
            service, instance_id, address, MappingProxyType(dict(metadata or {})), weight, tags, version
        )
        ttl = check_ttl(ttl)
        return cls(client, instance, ttl, Native(), check_of(check, address, ttl / 3), ttl / 3, wait=False)

    def discard(self) -> None:
        """Drop an unopened registration without a warning."""
        self._state = RegistrationState.CLOSED

    @property
    def _workers(self) -> str:
        return workers_prefix(self._instance.service, self._instance.id)

    def _companion_writes(self, instance: Instance, session: Session) -> list[Operation]:
        return [Put(f"{self._workers}{session.lease_id:x}", "", lease=session)]

    async def leave(self, *, is_replaced: bool = False) -> bool:
        """Stop maintaining the record: hand it to a sibling, or mark it as draining. Retries during an outage.

        Args:
            is_replaced: A new worker is about to start. Without a sibling, the record then waits for it.

        Returns:
            Whether the record stays up.
        """
        await self._stop_maintaining()
        session = self._session
        if session is None:
            return False
        retry = Retry(logger, f"registration of {self._instance}")
        while True:
            try:
                if (stays_up := await self._hand_over_or_drain(session, is_replaced)) is not None:
                    return stays_up
            except ClientError as error:
                if not is_transient(error):  # such as an expired lease; the record then ends with its lease
                    logger.info("registration of %s: %s", self._instance, error)
                    return False
                await retry.backoff(error)

    async def _hand_over_or_drain(self, session: Session, is_replaced: bool) -> bool | None:
        """Make one attempt; return whether the record stays up, or None if a sibling arrived or left in between."""
        own_key = f"{self._workers}{session.lease_id:x}"
        found = await self._client.txn(then=[Delete(own_key), Get(self._workers, prefix=True, limit=1), Get(self._key)])
        sibling, record = found.range(1).first, found.range(2).first
        if sibling is None:
            instance, lease = self.instance, session.lease_id
            if is_replaced:
                lease = await self._client.grant_lease(REPLACEMENT_SECONDS)
            else:
                instance = replace(instance, status=instance.status.at_most(Status.DRAINING))
            when = [CreateRevision(self._workers, prefix=True) == 0]
            put = Put(self._key, self._format.encode(instance, self._ttl) or b"", lease=lease)
        elif record is not None and record.lease_id == session.lease_id:
            when = [CreateRevision(sibling.key) > 0, Lease(self._key) == session.lease_id]
            put = Put(self._key, record.value, lease=sibling.lease_id)
        else:
            return True
        if not await self._client.txn(when=when, then=[put]):
            return None
        return is_replaced or sibling is not None
