"""Leases for keys that expire a fixed time after they were written.

One lease serves everything written within a tenth of that time, and lives that much longer. Its id is a hash of the
namespace, the user, the retention and the current time slot, so all objects and processes arrive at the same lease
without a key to coordinate them. The wall clock only picks the id. How long the lease may be used is derived from the
TTL that the server reports, so a wrong clock cannot make a key expire early.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import timedelta
from hashlib import blake2b
from typing import TYPE_CHECKING, Protocol
from weakref import WeakKeyDictionary

from kvserver.errors import Code, LeaseExistsError
from recipes._runtime.arguments import in_seconds
from recipes._runtime.event_loops.loop_bypass import on_calling_thread, to_loop
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.client.retry import AttemptTimeout
from recipes.client.types import LeaseLike
from recipes.errors import ClientError, DeadlineExceededError, LeaseNotFoundError, OutcomeUnknownError

if TYPE_CHECKING:
    from recipes.client.core import Core

SLOTS = 10
"""Time slots per retention period. Keys written in one slot share a lease and may live up to one slot longer."""

KEEP_SECONDS_MAX = 10 * 365 * 86_400.0
"""The maximum retention. A larger value is almost certainly in the wrong unit."""

REPORT_SECONDS = 0.1
"""Extra time beyond the timeout, so that a request that times out can raise its own error, which names the cause."""

CACHED_LEASES = 1024
"""Size of each client's lease cache. A miss costs one request."""


class LeaseClient(Protocol):
    """The part of a client that is needed here. The client itself builds on this module."""

    @property
    def _core(self) -> Core: ...

    @property
    def namespace(self) -> bytes: ...

    async def grant_lease(self, ttl: int, *, lease_id: int, timeout: float | timedelta | None) -> int: ...

    async def lease_ttl(self, lease: LeaseLike, *, timeout: float | timedelta | None = None) -> int: ...


@dataclass(slots=True)
class _CachedLease:
    """The current lease of one scope, shared by all objects of a client."""

    id: int = 0
    until: float = 0.0
    salt: str = ""
    """Makes the lease private to this client."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)


_caches: WeakKeyDictionary[Core, dict[str, _CachedLease]] = WeakKeyDictionary()


class SharedLease:
    """A shared lease for keys that are written now and kept for at least ``seconds``.

    Args:
        seconds: The retention.
        scope: Only callers with the same scope share a lease.
    """

    def __init__(self, client: LeaseClient, seconds: float, scope: str = "") -> None:
        self._client = client
        self._seconds = math.ceil(seconds)
        self._slot_seconds = math.ceil(seconds / SLOTS)
        self._scope = repr((client.namespace, client._core.config.user, scope, self._seconds))

    def _cached(self) -> _CachedLease:
        cache = _caches.setdefault(self._client._core, {})
        cached = cache.get(self._scope)
        # The cached entry belongs to one event loop, so a forked child, which has another loop, needs a new one.
        if cached is None or cached.loop is not asyncio.get_running_loop():
            if len(cache) >= CACHED_LEASES:
                del cache[next(iter(cache))]
            cached = _CachedLease()
            cache[self._scope] = cached
        return cached

    async def get(
        self, *, prepare: Callable[[int], Awaitable[None]] | None = None, timeout: float | timedelta | None = None
    ) -> int:
        """Return the lease's id.

        Args:
            prepare: Called with each new lease before this client uses it.
            timeout: Deadline of each request in seconds.
        """
        if on_calling_thread():
            known = _caches.get(self._client._core, {}).get(self._scope)
            if known is not None and now() < known.until and (lease_id := known.id):
                return lease_id
            await to_loop()
        cached = self._cached()
        async with cached.lock:
            if now() >= cached.until:
                lease_id, until = await self._find(cached.salt, timeout)
                if prepare is not None:
                    await prepare(lease_id)
                cached.id = lease_id
                cached.until = until
            return cached.id

    async def get_within(self, seconds: float) -> int:
        """Like :meth:`get`, with a limit for the whole call. In an outage, callers would wait for each other in turn.

        Raises:
            ClientError: no lease was granted in time.
        """
        cached = self._cached()
        if now() < cached.until:
            return cached.id
        try:
            async with asyncio.timeout(seconds + REPORT_SECONDS) as limit:
                return await self.get(timeout=seconds)
        except TimeoutError:
            if not limit.expired():
                raise
            raise DeadlineExceededError(
                f"no lease was granted in {seconds:.1f} s" + self._client._core.channel.outage_note
            ) from None

    async def verified(
        self, *, prepare: Callable[[int], Awaitable[None]] | None = None, timeout: float | timedelta | None = None
    ) -> int:
        """Like :meth:`get`, but check that the lease exists: for callers that never learn that a write was rejected."""
        while True:
            lease_id = await self.get(prepare=prepare, timeout=timeout)
            try:
                await self._client.lease_ttl(lease_id, timeout=timeout)
            except LeaseNotFoundError:
                self.drop(lease_id)
            else:
                return lease_id

    async def _find(self, salt: str, timeout: float | timedelta | None) -> tuple[int, float]:
        """Return the first lease from the current slot on that has enough TTL, and the deadline for using it."""
        slot = int(time.time() // self._slot_seconds)
        seconds = self._client._core.config.timeout_seconds if timeout is None else in_seconds(timeout)
        began = now()
        while True:
            digest = blake2b(to_bytes(f"{self._scope}{salt}{slot}"), digest_size=8).digest()
            lease_id = (int.from_bytes(digest, "big") >> 2) + 1
            asked_at = now()
            try:
                ttl = await self._client.lease_ttl(lease_id, timeout=timeout)
            except LeaseNotFoundError:
                # Add one second, because servers round the remaining TTL down.
                ttl = self._seconds + self._slot_seconds + 1
                try:
                    await self._client.grant_lease(ttl, lease_id=lease_id, timeout=AttemptTimeout(seconds))
                except OutcomeUnknownError:
                    if now() - began >= seconds:
                        raise
                    # The next lookup shows whether the lease was granted.
                    continue
                except ClientError as error:
                    if error.message != LeaseExistsError.message:
                        raise
                    # Another process has granted this lease first, so look it up again.
                    continue
            if ttl > self._seconds:
                return lease_id, asked_at + min(ttl - self._seconds, self._slot_seconds)
            slot += 1

    def drop(self, lease: LeaseLike) -> None:
        """Stop using a lease that no longer exists."""
        if (cached := self._cached()).id == lease:
            cached.until = 0.0

    async def replace(self, lease: LeaseLike, error: ClientError) -> bool:
        """Return whether a lease may have caused a write's error, and switch to another lease if so."""
        # If the write was denied, switch to a private lease. Using a lease requires write access to all of its keys, so
        # another client's key on the shared lease may have caused the denial.
        if error.code == Code.PERMISSION_DENIED:
            return self._unshare(lease)
        if isinstance(error, LeaseNotFoundError):
            try:
                await self._client.lease_ttl(lease)
            except LeaseNotFoundError:
                self.drop(lease)
                return True
        return False

    def _unshare(self, lease: LeaseLike) -> bool:
        """Stop sharing with other clients; return whether ``lease`` is thereby replaced."""
        cached = self._cached()
        if not cached.salt:
            cached.salt = secrets.token_hex(8)
            # Forget the lease, so that the next `get` grants one whose ID derives from the new salt.
            cached.id = 0
            cached.until = 0.0
        return cached.id != lease
