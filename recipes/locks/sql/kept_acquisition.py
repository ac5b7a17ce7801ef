"""An acquisition whose key a Django transaction may keep until its commit, or that reuses an already kept key.

A transaction that takes a kept lock again must not queue behind its own key, so it reuses that key. The same applies if
the transaction keeps a nested lock such as ``orders/1/lines/2`` and then takes ``orders/1``. The kept key is in the
queues of both locks, and holds the outer lock once it is the oldest key in that lock's queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from recipes._core.wait_until import wait_until
from recipes._runtime.django_connections import all_connections, open_transactions
from recipes._runtime.lifecycle import start_detached
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.client.lease_clock import SessionState
from recipes.client.session import Session
from recipes.errors import SessionLostError
from recipes.locks.acquisition import Acquisition, Plan
from recipes.locks.contender import Contender
from recipes.locks.keys import queue_prefix
from recipes.locks.leased_range import oldest_leased
from recipes.locks.sql.django_hooks import hooks_of
from recipes.locks.sql.transaction import (
    KeptKey,
    KeptKeys,
    LockId,
    SharedLease,
    Transaction,
    active,
    local_waiters,
)


@dataclass(frozen=True, slots=True)
class Caller:
    """The Django connections and open transactions of a thread that is about to acquire ``lock``."""

    lock: object
    connections: Sequence[Any]
    transactions: Sequence[Transaction]

    @classmethod
    def on_this_thread(cls, lock: object) -> Caller | None:
        """Return this thread's connections and open transactions.

        Return None if this thread has no open transaction, and no other transaction of the process uses a lock.
        """
        in_transaction = open_transactions()
        if not in_transaction and not active:
            return None
        return cls(lock, all_connections(), [hooks_of(connection).transaction() for connection in in_transaction])


django_caller: ContextVar[Caller | None] = ContextVar("recipes_django_caller", default=None)
"""Passes the calling thread's ``Caller`` to the acquisition on the background loop."""


class KeptAcquisition(Acquisition):
    """An acquisition for a blocking caller that uses Django.

    Args:
        names: The locks' names, in acquisition order.
        is_exclusive: Whether a transaction may keep its keys. A read lock's keys are not kept, as they protect no
            write.
    """

    def __init__(
        self,
        client: Client,
        shared: Session | None,
        ttl: int,
        *,
        caller: Caller,
        names: Sequence[bytes],
        is_exclusive: bool,
    ) -> None:
        super().__init__(client, shared, ttl)
        self.marker: Contender | None = None
        self._caller = caller
        self.locks: Sequence[LockId] = [LockId.of(client, name) for name in names]
        self.is_exclusive = is_exclusive
        self._reused: dict[LockId, KeptKey] = {}
        self._turns: list[asyncio.Lock] = []
        self._interruption: asyncio.Timeout | None = None
        self._shared_lease: SharedLease | None = None
        self._refusal = ""

    @property
    def holders(self) -> Sequence[Contender]:
        own = iter(self.contenders)
        return [self._reused[lock].contender if lock in self._reused else next(own) for lock in self.locks]

    def interrupt(self) -> None:
        """See :class:`~recipes.locks.sql.transaction.Holder`."""
        if self._interruption is not None and not self._interruption.expired():
            self._interruption.reschedule(0)

    def refuse(self, reason: str) -> None:
        """See :class:`~recipes.locks.sql.transaction.Holder`."""
        self._refusal = reason
        self.interrupt()

    def reconsider(self) -> None:
        """See :class:`~recipes.locks.sql.transaction.Holder`."""
        if any(self._own_key(lock) for lock in self.locks if lock not in self._reused):
            self.interrupt()

    def _own_key(self, lock: LockId) -> KeptKey | None:
        return next(filter(None, (transaction.kept_key(lock) for transaction in self._caller.transactions)), None)

    async def take(self, plan: Plan) -> bool:
        for transaction in self._caller.transactions:
            transaction.holders.add(self)
            transaction.waiters.add(self)
            active.add(self)
            self._join_shared_lease(transaction)
        while (is_taken := await self._attempt(plan)) is None:
            if self._refusal:
                raise SessionLostError(self._refusal)
            self._drop_reused()
            await self._start_over()
        if not is_taken:
            with self._leaving():
                return False
        for key in self._reused.values():
            key.keys.blocks.add(self)
        for transaction in self._caller.transactions:
            transaction.begin_block(self)
        return True

    async def _attempt(self, plan: Plan) -> bool | None:
        """Acquire the locks as ``take`` does, or return None if the acquisition must start over."""
        for transaction in self._caller.transactions:
            transaction.check()
        local_waiters.add(self)
        try:
            async with asyncio.timeout(None) as self._interruption:
                if not await self._reuse_kept_keys(waits=plan.waits):
                    return False
                if len(self._reused) == len(self.locks):
                    self._own = None
                    self.session = self._reused[self.locks[0]].contender.session
                    return True
                missing = plan._replace(contenders=lambda session: self._missing(plan.contenders(session)))
                return await super().take(missing)
        except TimeoutError:
            if self._interruption is None or not self._interruption.expired():
                raise
            return None
        finally:
            self._interruption = None
            local_waiters.remove(self)

    def _missing(self, contenders: Sequence[Contender]) -> list[Contender]:
        return [contender for lock, contender in zip(self.locks, contenders, strict=True) if lock not in self._reused]

    async def _reuse_kept_keys(self, *, waits: bool) -> bool:
        """Reuse the keys that the caller's transactions keep. Return False if a non-blocking call would block."""
        for lock in self.locks:
            if (key := self._own_key(lock)) is None:
                continue
            self._reused[lock] = key
            key.keys.users.add(self)
            if self.is_exclusive and not await self._take_turn(lock, key, waits=waits):
                return False
            is_outer_lock = to_text(lock.name) != key.contender.lock_name
            if is_outer_lock and not await self._wait_until_oldest(lock, key, waits=waits):
                return False
        return True

    async def _take_turn(self, lock: LockId, key: KeptKey, *, waits: bool) -> bool:
        """Wait until no other block of this process uses the kept lock. A non-waiting call returns False instead."""
        turn = key.keys.turns.setdefault(lock, asyncio.Lock())
        if turn.locked():
            self.behind = key.contender
            if not waits:
                return False
        await turn.acquire()
        self._turns.append(turn)
        return True

    async def _wait_until_oldest(self, lock: LockId, key: KeptKey, *, waits: bool) -> bool:
        """Wait until the kept key is first in the outer lock's queue. A non-blocking call returns False instead."""
        client = key.keys.client
        prefix = queue_prefix(lock.name)

        async def poll() -> tuple[bool | None, bytes, int]:
            revision = (await client.range(prefix)).revision
            oldest = await oldest_leased(client, prefix)
            if oldest is None or oldest.create_revision >= key.contender.token:
                return True, b"", revision
            return None, oldest.raw_key, revision

        if (await poll())[0]:
            return True
        # Put a marker key into the outer lock's queue, so that the transactions that block this wait can see that there
        # is a waiter.
        marker = key.contender.sibling(lock.name)
        self.behind = marker
        if not waits:
            return False
        self.marker = marker
        what = f"lock {marker.lock_name!r} is held"
        try:
            await marker.enter()
            await wait_until(client, poll, deletes=True, timeout=None, what=what, recipe="locks")
        finally:
            self.marker = None
            marker.stop_following()
            _in_background(client, marker.leave())
        return True

    async def abandon(self) -> None:
        with self._leaving():
            await super().abandon()

    async def release(self) -> bool | None:
        """End the block. If it has written in a transaction that is still open, that transaction keeps the keys."""
        own = KeptKeys(lambda: _in_background(self._client, self._release_keys()), self._client, self.contenders)
        for transaction in self._caller.transactions:
            if not self.is_exclusive or not transaction.has_write_of(self):
                continue
            for key in self._reused.values():
                transaction.keep(key.keys)
            if self.contenders:
                transaction.keep(own)
                self._offer_lease(transaction)
        if not own.users:
            return await self._release_keys()
        self._end()
        for contender in self.contenders:
            contender.is_in_block = False
        return None

    async def leave(self) -> bool:
        with self._leaving():
            return await super().leave()

    async def _release_keys(self) -> bool | None:
        with self._leaving():
            return await super().release()

    @contextmanager
    def _leaving(self) -> Iterator[None]:
        """Wrap code that deletes this acquisition's keys, and stop using the shared lease only after that code."""
        self._end()
        try:
            yield
        finally:
            if self._shared_lease is not None:
                self._shared_lease.drop(self)

    def _join_shared_lease(self, transaction: Transaction) -> None:
        """Use the transaction's shared lease instead of a separate one, unless its renewal is overdue."""
        lease = transaction.shared_leases.get((self._client, self.session.ttl))
        if self._own is not None and lease is not None and lease.session.state is SessionState.CONNECTED:
            self._own = None
            self._shared_lease = lease
            self.session = lease.session
            lease.users.add(self)

    def _offer_lease(self, transaction: Transaction) -> None:
        """If the transaction keeps many acquisitions, share this one's lease with all later ones."""
        if self._own is not None and transaction.needs_shared_lease:
            self._own = None
            session = self.session
            self._shared_lease = SharedLease(lambda: _in_background(session.client, session.close()), session)
            self._shared_lease.users.add(self)
            transaction.shared_leases[self._client, self.session.ttl] = self._shared_lease

    def _end(self) -> None:
        """Remove this acquisition from its transactions' waiters and open blocks. Idempotent."""
        active.discard(self)
        for transaction in self._caller.transactions:
            transaction.remove(self)
        self._drop_reused()

    def _drop_reused(self) -> None:
        while self._turns:
            self._turns.pop().release()
        while self._reused:
            _, key = self._reused.popitem()
            key.keys.blocks.discard(self)
            key.keys.drop(self)


def _in_background(client: Client, work: Coroutine[object, object, object]) -> asyncio.Task[object]:
    """Start a cleanup task, which the client waits for before it closes."""
    task = start_detached(work, log_failure=False)
    client._core.unfinished.adopt(task)
    return task
