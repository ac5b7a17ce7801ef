"""Decides whether a registration may write its record, if several processes use one ID. The newest process wins.

A process that opens or updates its registration *claims* the ID, and replaces any record. A process that only
re-creates its expired record, for example after it was frozen for longer than its TTL, does not replace the record of a
newer process.
"""

from __future__ import annotations

from collections.abc import Sequence

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.txn import Get, ModRevision, Operation
from recipes.client.types import KeyValue


class RecordClaim:
    """Tracks whether this process may write the record of an instance ID."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._is_new = True
        self._written_at = 0
        self._replaced_lease = 0
        """The lease of the older process whose record this process has replaced, and may replace again."""

    def renew(self) -> None:
        """Make the next write replace any record."""
        self._is_new = True

    async def write(self, key: bytes, lease_id: int, writes: Sequence[Operation]) -> tuple[int, KeyValue | None]:
        """Apply the writes, unless a newer process owns the key.

        Return the revision, and the newer process's record if there is one.
        """
        # The flag is cleared before the write, so that a call of `renew` during the write is not lost.
        is_new = self._is_new
        self._is_new = False
        try:
            return await self._write(key, lease_id, writes, is_new)
        except BaseException:
            self._is_new |= is_new
            raise

    async def _write(
        self, key: bytes, lease_id: int, writes: Sequence[Operation], is_new: bool
    ) -> tuple[int, KeyValue | None]:
        # A new claim writes unconditionally. Otherwise, write only if the key has not been modified since this process
        # last wrote it. The comparison also holds if the key is missing, or if a restore of the store has brought back
        # an older record.
        when = [] if is_new else [ModRevision(key) < self._written_at + 1]
        while True:
            claim = self._client.txn(when=when, then=[Get(key), *writes], otherwise=[Get(key)])
            result = await if_permitted(claim, None)
            if result is None:
                # The role may write the key but not read it, so write without checking whose record is replaced.
                return (await self._client.txn(then=writes)).revision, None
            record = result.range(0).first
            is_foreign = record is not None and record.lease_id not in (0, lease_id)
            if result.succeeded:
                self._written_at = result.revision
                if record is not None and is_foreign:
                    self._replaced_lease = record.lease_id
                return result.revision, None
            assert record is not None, "the condition holds for a missing key"
            if is_foreign and record.lease_id != self._replaced_lease:
                return result.revision, record
            when = [ModRevision(key) < record.mod_revision + 1]
