"""Software transactional memory: a function reads and writes keys as if it were alone, and runs again if it was not.

Reads are remembered with their revisions, writes are kept back; at the end one txn writes everything if nothing that
matters was changed meanwhile. The isolation level says what matters; the levels are those of etcd's Go package:

- ``"serializable-snapshot"``: all reads are of one revision; fails when a key changed since that was read *or* is
  written;
- ``"serializable"``: all reads are of one revision; fails when a key changed that was read;
- ``"repeatable-reads"``: reads are of the present, a key read twice gives the same; fails when a key changed that was
  read;
- ``"read-committed"``: likewise, but never fails: the last writer wins.

Servers allow 128 operations in a txn, unless told otherwise: so many keys may be read, and so many written.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Literal, TypeAlias, TypeVar, get_args

from recipes._base.arguments import check_client, check_timeout
from recipes._base.callables import check_function, perform
from recipes._base.serialization import Storable, to_value
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.client.txn import Compare, Delete, Get, ModRevision, Put
from recipes.client.types import KeyValue, LeaseLike
from recipes.errors import ClientError, CompactedError, WaitTimeoutError

Isolation: TypeAlias = Literal["serializable-snapshot", "serializable", "repeatable-reads", "read-committed"]
"""What a transaction is protected from."""

BACKOFF_SECONDS_MIN = 0.001
BACKOFF_SECONDS_MAX = 0.25
"""After a lost race the next attempt begins after a pause drawn from 0 to these; the bound doubles with each."""

T = TypeVar("T")


class Transaction:
    """What the function of :meth:`STM.run` reads and writes with.

    Attributes:
        revision: The revision of the first read, 0 before it.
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
        """Return a key's value, None when there is no such key. Own writes are seen."""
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
        """Write a key at the end, if the transaction succeeds."""
        self._writes[to_bytes(key)] = Put(key, to_value(value), lease)

    def delete(self, key: str | bytes) -> None:
        """Delete a key at the end, if the transaction succeeds."""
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
        """Write, if nothing that matters was changed; otherwise return the next attempt, which knows what was read."""
        if not self._writes and (self._one_revision or len(self._reads) < 2):
            return None  # what was read was true at one moment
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
    """Runs transactions.

    Args:
        client: The client.
        isolation: What they are protected from; see :mod:`recipes.primitives.stm`.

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
            raise ValueError(f"isolation={isolation!r}: give one of {', '.join(get_args(Isolation))}")
        self._isolation: Isolation = isolation

    async def run(
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | timedelta | None = None
    ) -> T:
        """Run a function until it has run undisturbed.

        Args:
            function: Reads and writes through its argument alone, since it may run several times.
            timeout: Seconds to try; for ever when None.

        Returns:
            What the function returned in the run that counts.

        Raises:
            TimeoutError: others were always faster; nothing was written.
            OutcomeUnknownError: the answer to the final write was lost. Have the function write a key that tells, and
                read it first, if it must not happen twice.
            ClientError: the servers refused.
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
                raise WaitTimeoutError(f"the transaction did not end in {timeout:g} s, {attempts} attempts") from None
            if following is None:
                return result
            transaction = following
            pause = random.random() * min(BACKOFF_SECONDS_MAX, BACKOFF_SECONDS_MIN * 2 ** min(attempts, 16))
            if deadline is not None and now() + pause >= deadline:
                raise WaitTimeoutError(f"the transaction lost {attempts} races against others in {timeout:g} s")
            await asyncio.sleep(pause)

    def __repr__(self) -> str:
        return f"STM({self._client!r}, isolation={self._isolation!r})"


def _left(deadline: float | None) -> float | None:
    return None if deadline is None else max(0.001, deadline - now())
