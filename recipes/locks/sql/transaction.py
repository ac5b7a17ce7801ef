"""The locks that one database transaction keeps until its commit, and the limit on how long others wait for them.

Everything here runs on the background loop, except for :meth:`Transaction.note_write`.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from kvserver.errors import Code
from recipes._runtime.event_loops.forking import after_fork_in_child
from recipes._runtime.event_loops.loop_shutdown import start_later
from recipes._runtime.lifecycle import ClosedError, start_detached
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.client.session import Session
from recipes.client.types import KeyValue
from recipes.errors import ClientError, SessionLostError
from recipes.locks.acquisition import CONCURRENT_KEYS_MAX
from recipes.locks.contender import Contender
from recipes.locks.keys import READERS, WRITERS, queue_of, queue_prefix
from recipes.locks.leased_range import leased_keys
from recipes.locks.sql.block import tick

logger = get_logger(__name__)

WAIT_SECONDS_MAX = 10.0
"""The longest wait for a lock whose block has ended, but that an open transaction still keeps."""

POLL_SECONDS = 1.0
"""The mean time between two searches for waiters. It has jitter, so that usually only one side of a deadlock fails."""

OWN_LEASES_MAX = 10
"""How many of a transaction's kept acquisitions have a lease of their own.

All later ones share a single lease, because every lease has to be renewed until the commit.
"""


def _poll_seconds() -> float:
    return POLL_SECONDS * random.uniform(0.5, 1.5)


class LockId(NamedTuple):
    """Identifies a lock across clients. The ``name`` of a read-write lock is that of its writers' queue."""

    store: object
    name: bytes

    @classmethod
    def of(cls, client: Client, name: str | bytes) -> LockId:
        """Return the id of a lock that a client uses."""
        return cls((client._core.config.endpoints, client.namespace), to_bytes(name))

    def with_parents(self) -> Iterator[LockId]:
        """Yield the locks that wait for this one, outermost first: ``a`` and ``a/b`` both wait for ``a/b``."""
        segments = self.name.split(b"/")
        for count in range(1, len(segments) + 1):
            if name := b"/".join(segments[:count]):
                yield LockId(self.store, name)


class Holder(Protocol):
    """An acquisition that a transaction may keep, as the transaction sees it.

    Attributes:
        contenders: Its own entries in the locks' queues.
        marker: An extra queue entry that makes its wait visible while it waits with a kept key.
        locks: Its locks.
        is_exclusive: Whether it excludes all other holders of those locks.
    """

    contenders: list[Contender]
    marker: Contender | None
    locks: Sequence[LockId]
    is_exclusive: bool

    def interrupt(self) -> None:
        """Make the acquisition start over, if it is waiting."""

    def refuse(self, reason: str) -> None:
        """Make the acquisition raise ``SessionLostError``, if it is waiting."""

    def reconsider(self) -> None:
        """Make the acquisition start over, if it is waiting for a key that its own transaction keeps."""


def _excluded_by(holder: Holder) -> list[LockId]:
    return [outer for lock in holder.locks for outer in lock.with_parents()] if holder.is_exclusive else []


@dataclass(eq=False)
class Shared:
    """A resource that is released when its last user has dropped it.

    Attributes:
        release: Starts the release.
    """

    release: Callable[[], asyncio.Task[object]]
    users: set[object] = field(default_factory=set, kw_only=True)

    def drop(self, user: object) -> asyncio.Task[object] | None:
        """Remove a user. After the last one, return the task that releases the resource."""
        if user not in self.users:
            return None
        self.users.remove(user)
        return None if self.users else self.release()


@dataclass(eq=False)
class KeptKeys(Shared):
    """The keys of one acquisition, kept after its block for as long as transactions or later acquisitions use them.

    Attributes:
        blocks: The later acquisitions whose blocks are using the keys now.
        turns: Lets one acquisition at a time use the keys for a lock.
    """

    client: Client
    contenders: Sequence[Contender]
    blocks: set[object] = field(default_factory=set)
    turns: dict[LockId, asyncio.Lock] = field(default_factory=dict)


@dataclass(eq=False)
class SharedLease(Shared):
    """The lease that a transaction's acquisitions share after the first :data:`OWN_LEASES_MAX`.

    Its users are the acquisitions that may have keys on it. It can outlast the transaction, because such an
    acquisition's block may still be open.
    """

    session: Session


class KeptKey(NamedTuple):
    """One lock that a transaction keeps."""

    keys: KeptKeys
    contender: Contender


active: set[object] = set()
"""The acquisitions and transactions of this process that hold a lock that is kept, or may be kept later."""

local_waiters: set[Holder] = set()
"""This process's waiting acquisitions. A transaction that blocks one for too long makes it raise an error."""

after_fork_in_child(active.clear)
after_fork_in_child(local_waiters.clear)


class Transaction:
    """The locks of a connection's open transaction.

    If there are still holders when the transaction ends, the connection's next transaction reuses this object.

    Attributes:
        holders: The acquisitions that have begun in the transaction, and are waiting or in their blocks.
        waiters: The holders that are not in their blocks yet.
        blocks: The holders that are in their blocks, each with the tick at which its block began.
        shared_leases: The leases for its further acquisitions, by client and TTL.
        pid: The process to which it belongs.
    """

    def __init__(self) -> None:
        self.holders: set[Holder] = set()
        self.waiters: set[Holder] = set()
        self.blocks: dict[object, int] = {}
        self.shared_leases: dict[tuple[Client, int], SharedLease] = {}
        self.pid = os.getpid()
        self._kept: dict[KeptKeys, None] = {}
        self._oldest_keys: dict[LockId, KeptKey] = {}
        """For each lock, the oldest kept key that blocks it. The key belongs to that lock or to a nested one."""
        self._excluded: Counter[LockId] = Counter()
        """For each lock, the number of open blocks that hold it, or a nested lock that it waits for."""
        self._written_at = 0
        self._failure = ""
        self._is_ending = False
        self._watcher: asyncio.TimerHandle | asyncio.Task[None] | None = None

    @property
    def has_locks(self) -> bool:
        """Whether any lock has to be checked or released when the transaction ends."""
        return bool(self._kept or self.holders or self._failure)

    @property
    def keeps_locks(self) -> bool:
        """Whether the transaction keeps a lock whose block has already ended."""
        return bool(self._kept)

    @property
    def needs_shared_lease(self) -> bool:
        """Whether the transaction keeps so many acquisitions that further ones should share a lease."""
        return len(self._kept) > OWN_LEASES_MAX

    def check(self) -> None:
        """Raise ``SessionLostError`` if the transaction had to release its locks early, and so cannot commit."""
        if self._failure:
            raise SessionLostError(self._failure)

    def begin_block(self, holder: Holder) -> None:
        """Record that a holder has acquired its locks."""
        self.waiters.discard(holder)
        self.blocks[holder] = tick()
        self._excluded.update(_excluded_by(holder))

    def remove(self, holder: Holder) -> None:
        """Record that a holder has ended its block or its wait. Idempotent."""
        self.holders.discard(holder)
        self.waiters.discard(holder)
        if self.blocks.pop(holder, None) is not None:
            for lock in _excluded_by(holder):
                self._excluded[lock] -= 1
                if not self._excluded[lock]:
                    del self._excluded[lock]
        for waiter in self.waiters:
            waiter.reconsider()

    def note_write(self) -> None:
        """Record a write for all open blocks. Runs on the connection's thread, before the write."""
        self.check()
        self._written_at = tick()

    def has_write_of(self, holder: Holder) -> bool:
        """Return whether the transaction has written since a holder's block began."""
        return self.blocks.get(holder, math.inf) < self._written_at

    def keep(self, keys: KeptKeys) -> None:
        """Keep some keys until the transaction ends."""
        if self._is_ending or self._failure or keys in self._kept:
            return
        self._kept[keys] = None
        keys.users.add(self)
        active.add(self)
        for contender in keys.contenders:
            for lock in LockId.of(keys.client, contender.lock_name).with_parents():
                known = self._oldest_keys.get(lock)
                if known is None or contender.token < known.contender.token:
                    self._oldest_keys[lock] = KeptKey(keys, contender)
        # Start the task that searches for waiters only after a delay. Most transactions end sooner, and so never need
        # that task.
        self._watcher = self._watcher or start_later(_poll_seconds(), self._start_watching)

    def kept_key(self, lock: LockId) -> KeptKey | None:
        """Return the kept key with which to take a lock again, or None if an open block holds the lock."""
        return None if lock in self._excluded else self._oldest_keys.get(lock)

    def begin_commit(self) -> None:
        """Raise ``SessionLostError`` if a kept lock was lost. From now on, no lock is released early for a waiter."""
        self.check()
        self._is_ending = True
        for keys in self._kept:
            for contender in keys.contenders:
                if not contender.is_held:
                    raise SessionLostError(
                        f"lock {contender.lock_name!r} was lost before the transaction that wrote under it could "
                        "commit, so that was rolled back; keep the lock's client and session open until the commit"
                    )

    async def end(self) -> None:
        """Release the locks, because the transaction has been committed or rolled back."""
        self._is_ending = False
        self._failure = ""
        self._written_at = 0
        if self._watcher is not None:
            self._watcher.cancel()
            self._watcher = None
        await self._release()

    async def _release(self) -> None:
        kept = list(self._kept)
        self._kept.clear()
        self._oldest_keys.clear()
        self.shared_leases.clear()
        active.discard(self)
        # Shield the releases from cancellation only if there are several batches, because a cancellation would skip the
        # later batches. A single batch needs no shield, because each of its releases runs in its own task.
        dropping = self._drop(kept)
        await (asyncio.shield(start_detached(dropping)) if len(kept) > CONCURRENT_KEYS_MAX else dropping)

    async def _drop(self, kept: Sequence[KeptKeys]) -> None:
        for start in range(0, len(kept), CONCURRENT_KEYS_MAX):
            releases = [keys.drop(self) for keys in kept[start : start + CONCURRENT_KEYS_MAX]]
            if running := [release for release in releases if release is not None]:
                await asyncio.wait(running)

    def _start_watching(self) -> None:
        self._watcher = start_detached(self._watch_waiters(), name="recipes-kept locks")

    async def _watch_waiters(self) -> None:
        """End the wait of each waiter that the kept locks have blocked for too long."""
        blocked_since: dict[bytes, float] = {}
        while True:
            blocked = await self._blocked_waiters()
            if self._is_ending:
                return
            blocked_since = {waiter.raw_key: blocked_since.get(waiter.raw_key, now()) for waiter, _ in blocked}
            for waiter, key in blocked:
                if now() - blocked_since[waiter.raw_key] < WAIT_SECONDS_MAX:
                    continue
                if not self._refuse(waiter, key):
                    await self._give_up(key, waiter)
                    return
                # The refused waiter leaves `local_waiters` before its key is deleted. If a later search still finds
                # that key, it must not count as an overdue waiter of another process.
                blocked_since[waiter.raw_key] = math.inf
            await asyncio.sleep(_poll_seconds())

    def _refuse(self, waiter: KeyValue, key: KeptKey) -> bool:
        """Make a waiter of this process raise an error. Return False if the waiter is not in ``local_waiters``.

        Giving the lock to the waiter instead could deadlock. The waiter's write would wait for this transaction, and
        this transaction may be waiting for the waiter.
        """
        for holder in local_waiters:
            if any(contender.key == waiter.raw_key for contender in holder.contenders):
                holder.refuse(
                    f"lock {key.contender.lock_name!r} was not acquired: another transaction has written under it, and "
                    f"was still open after {WAIT_SECONDS_MAX:g} s; take several locks in one order, or begin that "
                    "transaction inside the lock"
                )
                return True
        return False

    async def _give_up(self, key: KeptKey, waiter: KeyValue) -> None:
        self._failure = (
            f"lock {key.contender.lock_name!r} was released, because {waiter.value.decode(errors='replace')} had "
            f"waited {WAIT_SECONDS_MAX:g} s for the transaction that wrote under it, which therefore cannot commit; "
            "take several locks in one order, or begin the transaction inside the lock"
        )
        for holder in self.holders:
            holder.interrupt()
        await self._release()

    async def _blocked_waiters(self) -> list[tuple[KeyValue, KeptKey]]:
        """Return the waiters that this transaction blocks, each with the kept key that blocks it.

        A waiter is left out while an open block is still using that key.
        """
        # Read only the outermost locks' prefixes, which include the keys of all waiters.
        found = await self._leased_keys({next(lock.with_parents()) for lock in self._oldest_keys})
        own = {contender.key for keys in self._kept for contender in keys.contenders}
        own |= {entry.key for holder in self.holders for entry in (*holder.contenders, holder.marker) if entry}
        blocked = []
        for store, item in found:
            if item.raw_key in own:
                continue
            name = queue_of(item.raw_key, item.lease_id) or b""
            base, _, side = name.rpartition(b"/")
            lock = LockId(store, base + b"/" + WRITERS.encode() if side == READERS.encode() else name)
            key = self._oldest_keys.get(lock)
            if key is not None and not key.keys.blocks and item.create_revision > key.contender.token:
                blocked.append((item, key))
        return blocked

    async def _leased_keys(self, locks: Iterable[LockId]) -> list[tuple[object, KeyValue]]:
        """Return the leased keys in the queues of these locks, each with its store.

        If the role may not read a lock's prefix, read the prefixes of its nested kept locks instead.
        """
        found: list[tuple[object, KeyValue]] = []
        for lock in locks:
            if (key := self._oldest_keys.get(lock)) is None:
                continue
            try:
                items = await leased_keys(key.keys.client, queue_prefix(lock.name))
                found += [(lock.store, item) for item in items]
            except (ClientError, ClosedError) as error:
                logger.debug("the waiters for lock %r could not be read: %s", lock.name, error)
                if isinstance(error, ClientError) and error.code == Code.PERMISSION_DENIED:
                    children = [one for one in self._oldest_keys if one.name.rpartition(b"/")[0] == lock.name]
                    found += await self._leased_keys(children)
        return found
