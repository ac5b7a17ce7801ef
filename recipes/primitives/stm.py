"""Software transactional memory: a function reads and writes keys optimistically, and is retried on conflict.

Reads are recorded with their revisions, and writes are buffered. One txn commits the writes if there is no conflict.
The isolation levels, those of etcd's Go package, define a conflict:

- ``"serializable-snapshot"``: all reads use one revision; conflicts if a key that was read *or* written has changed;
- ``"serializable"``: all reads use one revision; conflicts if a key that was read has changed;
- ``"repeatable-reads"``: each key is read once, at the latest revision; conflicts if a key that was read has changed;
- ``"read-committed"``: the same reads, but never conflicts: the last writer wins.

By default servers allow 128 operations per txn, which limits both the keys read and the keys written.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Literal, TypeAlias, TypeVar, get_args

from recipes._runtime.arguments import check_client, check_timeout
from recipes._runtime.callables import check_function, perform
from recipes._runtime.serialization import Storable, to_value
from recipes.client.client import Client
from recipes.client.internals import outage_note
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.client.retry import conflict_backoff_seconds
from recipes.client.txn import Compare, Delete, Get, ModRevision, Put
from recipes.client.types import KeyValue, LeaseLike
from recipes.errors import ClientError, CompactedError, WaitTimeoutError

Isolation: TypeAlias = Literal["serializable-snapshot", "serializable", "repeatable-reads", "read-committed"]
"""The isolation level of a transaction."""

BACKOFF_SECONDS_MIN = 0.001
BACKOFF_SECONDS_MAX = 0.25
"""Bounds of the exponential backoff with full jitter after a conflict."""

T = TypeVar("T")


class Transaction:
    """The handle through which the function passed to :meth:`STM.run` reads and writes.

    Attributes:
        revision: The revision of the first read, or 0 before any read.
    """

    def __init__(self, client: Client, isolation: Isolation) -> None:
        self._client = client
        self._isolation = isolation
        self._known: dict[bytes, KeyValue | None] = {}
        self._reads: dict[bytes, KeyValue | None] = {}
        self._writes: dict[bytes, Put | Delete] = {}
        self._outdated = False
        self.revision = 0

    async def get(self, key: str | bytes) -> bytes | None:
        """Return a key's value, or None if it does not exist. The transaction's own writes are visible."""
        raw = to_bytes(key)
        write = self._writes.get(raw)
        if write is not None:
            return to_value(write.value) if isinstance(write, Put) else None
        if raw not in self._reads:
            self._reads[raw] = self._known[raw] if raw in self._known else await self._read(raw)
        item = self._reads[raw]
        return None if item is None else item.value

    async def _read(self, key: bytes) -> KeyValue | None:
        try:
            found = await self._client.range(key, revision=self.revision if self._one_revision else 0)
        except CompactedError:
            self._outdated = True
            raise
        self.revision = self.revision or found.revision
        return found.first

    def put(self, key: str | bytes, value: Storable, *, lease: LeaseLike | None = None) -> None:
        """Write a key when the transaction commits."""
        self._writes[to_bytes(key)] = Put(key, to_value(value), lease)

    def delete(self, key: str | bytes) -> None:
        """Delete a key when the transaction commits."""
        self._writes[to_bytes(key)] = Delete(key)

    @property
    def _one_revision(self) -> bool:
        return self._isolation in ("serializable-snapshot", "serializable")

    def _conditions(self) -> list[Compare]:
        if self._isolation == "read-committed":
            return []
        conditions = [
            ModRevision(key) == (0 if item is None else item.mod_revision) for key, item in self._reads.items()
        ]
        if self._isolation == "serializable-snapshot" and self.revision:
            conditions += [ModRevision(key) < self.revision + 1 for key in self._writes if key not in self._reads]
        return conditions

    async def _commit(self, timeout: float | timedelta | None) -> Transaction | None:
        """Commit and return None. On conflict, return the next attempt with its reads prefetched."""
        if not self._writes and (self._one_revision or len(self._reads) < 2):
            # Nothing was written, and the reads form a consistent snapshot, so no commit is needed.
            return None
        result = await self._client.txn(
            when=self._conditions(),
            then=list(self._writes.values()),
            otherwise=[Get(key) for key in self._reads],
            timeout=timeout,
        )
        if result.succeeded:
            return None
        following = Transaction(self._client, self._isolation)
        following.revision = result.revision
        following._known = {key: result.range(index).first for index, key in enumerate(self._reads)}
        return following


class STM:
    """Software transactional memory: runs functions as optimistic transactions.

    Args:
        client: The client.
        isolation: The isolation level; see :mod:`recipes.primitives.stm`.

    ::

        async def transfer(tx: Transaction) -> int:
            ada, bob = int(await tx.get("ada") or 0), int(await tx.get("bob") or 0)
            tx.put("ada", str(ada - 5))
            tx.put("bob", str(bob + 5))
            return ada - 5

        left = await STM(kv).run(transfer)
    """

    def __init__(self, client: Client, *, isolation: Isolation = "serializable-snapshot") -> None:
        self._client = check_client(client)
        if isolation not in get_args(Isolation):
            raise ValueError(f"isolation={isolation!r}: expected one of {', '.join(get_args(Isolation))}")
        self._isolation: Isolation = isolation

    async def run(
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | timedelta | None = None
    ) -> T:
        """Run a function as a transaction, retrying until it commits without a conflict.

        Args:
            function: Must read and write only through its argument, because it may run several times.
            timeout: Deadline in seconds. Defaults to no limit.

        Returns:
            The function's result from the attempt that committed.

        Raises:
            TimeoutError: no attempt committed within the timeout; nothing was written.
            OutcomeUnknownError: the response to the commit was lost. If the transaction must not be applied twice, have
                the function check and write a marker key.
            ClientError: the server rejected a request.
        """
        check_function("function", function)
        timeout = check_timeout(timeout)
        deadline = None if timeout is None else now() + timeout
        transaction = Transaction(self._client, self._isolation)
        attempts = 0
        while True:
            attempts += 1
            try:
                async with asyncio.timeout(_left(deadline)):
                    result = await perform(function, transaction)
                following = await transaction._commit(_left(deadline))
            except CompactedError:
                if not transaction._outdated:
                    raise
                following = Transaction(self._client, self._isolation)
            except TimeoutError as error:
                if deadline is None or now() < deadline or isinstance(error, ClientError):
                    raise
                raise WaitTimeoutError(
                    f"the transaction did not finish in {timeout:g} s, after {attempts} attempts"
                    + outage_note(self._client)
                ) from None
            if following is None:
                return result
            transaction = following
            delay = conflict_backoff_seconds(BACKOFF_SECONDS_MIN, attempts, BACKOFF_SECONDS_MAX)
            if deadline is not None and now() + delay >= deadline:
                raise WaitTimeoutError(f"the transaction had {attempts} conflicts in {timeout:g} s")
            await asyncio.sleep(delay)

    def __repr__(self) -> str:
        return f"STM({self._client!r}, isolation={self._isolation!r})"


def _left(deadline: float | None) -> float | None:
    return None if deadline is None else max(0.001, deadline - now())
