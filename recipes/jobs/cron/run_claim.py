"""The leased key that marks a cron run as active.

The lease may be shared with other handlers and outlive the run. A claim left behind on it would make every process
skip the job, so a claim is released explicitly, also when it is unknown whether its txn was applied.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from recipes._core.handlers.redelivery import is_store_full
from recipes._core.leases.session_share import lease_of
from recipes._core.leases.session_source import SessionSource
from recipes.client.cancellation import closing
from recipes.client.session import Attempts, Session
from recipes.client.txn import Compare, Delete, Get, ModRevision, Operation, Put, Value
from recipes.errors import ClientError, LeaseNotFoundError, is_transient


@dataclass(frozen=True, slots=True)
class ClaimTxn:
    """The txn that starts a run, apart from the claim itself.

    Attributes:
        anchor: A key that the txn requires to be unchanged, and the value with which to rewrite it. Rewriting it
            ensures that a delayed request is never applied.
        revision: The anchor's mod revision, or 0 if the key does not exist.
        when: The other conditions.
        then: The operations.
    """

    anchor: Put
    revision: int
    when: Sequence[Compare] = ()
    then: Sequence[Operation] = ()

    @property
    def conditions(self) -> list[Compare]:
        """All conditions."""
        return [ModRevision(self.anchor.key) == self.revision, *self.when]


class RunClaim:
    """One attempt to own a run.

    Args:
        source: The source of ``session``. The claim closes it.
        session: The session that holds the key.
        key: The claim's key.
        owner: The unique name of this process.
        fields: The fields of log records.
    """

    def __init__(
        self, source: SessionSource, session: Session, key: str, owner: str, fields: Mapping[str, object]
    ) -> None:
        self.session = session
        self.key = key
        self._source = source
        self._client = session.client
        self._fields = fields
        # The random suffix distinguishes this claim from that of the next attempt, which may have the same key and
        # lease.
        self._value = f"{owner} {secrets.token_hex(4)}"
        self._may_exist = False
        self._in_flight: ClaimTxn | None = None

    async def acquire(self, txn: ClaimTxn, is_wanted: Callable[[], bool]) -> int:
        """Return the revision at which the claim was created, or 0 if the txn's conditions failed.

        If the response is lost, the txn is retried while ``is_wanted()`` holds. Releasing the claim instead would look
        like a crash to other processes.
        """
        attempts = Attempts(self.session, self.key, extra=self._fields)
        then = [*txn.then, Put(self.key, self._value, lease=self.session)]
        is_in_doubt = False
        self._may_exist = True
        self._in_flight = txn
        while True:
            try:
                result = await self._client.txn(
                    when=txn.conditions, then=then, otherwise=[Get(self.key)], timeout=attempts.timeout
                )
            except LeaseNotFoundError:
                self.session.probe()
                self.note_deleted()
                # Give the session time to notice that its lease is gone. Otherwise the caller would retry with the same
                # session.
                await attempts.backoff()
                return 0
            except ClientError as error:
                if await self._source.recover(error):
                    await attempts.backoff(error)
                    continue
                is_rejected = not await self._may_hold() if is_store_full(error) else not is_transient(error)
                if is_rejected:
                    if not is_in_doubt:
                        self.note_deleted()
                    # If the store is full, the caller may free some space and try again.
                    raise
                is_in_doubt = True
                await attempts.backoff(error)
                if self.session.lost.is_set() or not is_wanted():
                    raise
                continue
            if result:
                self._in_flight = None
                return result.revision
            found = result.range(0).first
            if found is not None and found.value == self._value.encode():
                self._in_flight = None
                return found.create_revision
            if not is_in_doubt:
                self.note_deleted()
            return 0

    async def _may_hold(self) -> bool:
        """Return whether a rejected txn may have been applied, as on etcd the one that exceeds the quota is."""
        try:
            found = await self._client.get(self.key)
        except ClientError:
            return True
        return found is not None and found.value == self._value.encode()

    def note_deleted(self) -> None:
        """Record that the key does not exist and never will, so that :meth:`release` need not delete it."""
        self._may_exist = False

    async def release(self) -> None:
        """Release the claim. If that is not possible now, it is retried in the background while the session lasts."""
        await closing(self._client, self._release())

    async def _release(self) -> None:
        try:
            if lease_of(self.session) is not self.session and not self.session._is_kept(self.key):
                await self._withdraw()
        finally:
            await self._source.close()

    async def _withdraw(self) -> None:
        """Void a txn that may be in flight, and delete the key unless it belongs to a later attempt."""
        attempts = Attempts(self.session, self.key, extra=self._fields)
        while self._may_exist and not self.session.lost.is_set():
            try:
                if (txn := self._in_flight) is not None:
                    await self._client.txn(when=[ModRevision(txn.anchor.key) == txn.revision], then=[txn.anchor])
                await self._client.txn(when=[Value(self.key) == self._value], then=[Delete(self.key)])
                self.note_deleted()
            except ClientError as error:
                if not is_transient(error):
                    # Give up after a permanent error. The claim is still removed later: closing the session source
                    # deletes the claim's key or replaces its lease.
                    return
                await attempts.backoff(error)
