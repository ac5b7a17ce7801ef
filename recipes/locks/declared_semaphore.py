"""The semaphore behind a service's ``limit=``, which may change with each deploy.

It shares the queue of :class:`~recipes.locks.semaphore.Semaphore`, but neither reads nor writes the stored size. Each
contender holds once fewer than its own limit precede it. That is also true of the newest holder, so the holders never
exceed the largest limit in use.

A limit of 1 is a mutex, which waits for every older key under the name, permits included. In return, a permit waits for
the older keys of the mutex.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack

from kvserver.proto import rpc_pb2
from recipes.client.client import Client
from recipes.client.retry import is_outage
from recipes.client.session import Attempts, Session
from recipes.errors import ClientError
from recipes.locks.contender import Contender
from recipes.locks.countdown import Countdown
from recipes.locks.keys import PERMITS, limit_suffix, mutex_range, queue_of, queue_prefix
from recipes.locks.leased_range import compare_leases, leased_keys
from recipes.locks.semaphore import Semaphore
from recipes.locks.wait_rules import Blocker, Permits


class DeclaredSemaphore(Semaphore):
    """A semaphore whose clients need not agree on the number of permits, and which excludes the lock of its name."""

    def _contenders(self, session: Session) -> Sequence[Contender]:
        return [_Permit(self._client, queue_prefix(self.name), session, self._owner, self.permits)]


class _OwnLimit(Permits):
    """The wait rule of one contender. It first tries to join on the condition that the mutex is unused."""

    def __init__(self, base: bytes, limit: int) -> None:
        super().__init__(queue_prefix(base + PERMITS.encode()), limit)
        self._base = base
        self.may_follow_mutex = False

    def add_terms(self, request: rpc_pb2.TxnRequest, namespace: bytes) -> None:
        if not self.may_follow_mutex:
            compare_leases(request, *mutex_range(namespace + self._base), leased=False)

    async def settle(self, client: Client, timeout: float) -> None:
        self.may_follow_mutex = True


class _Permit(Contender):
    """A contender that also waits for the mutex whose keys have the prefix ``base``."""

    _turn: _OwnLimit

    def __init__(self, client: Client, base: bytes, session: Session, owner: str | bytes, limit: int) -> None:
        rule = _OwnLimit(base, limit)
        super().__init__(client, base + PERMITS.encode(), session, owner, rule, suffix=limit_suffix(limit))
        self._base = base

    async def enter(self, seconds: float | None = None) -> bool:
        return await super().enter(seconds) and not self._turn.may_follow_mutex

    async def enter_if_free(self) -> bool:
        if not await super().enter_if_free():
            return False
        if self._turn.may_follow_mutex and await self._older_mutex_key(Attempts(self._session).timeout):
            await self.leave()
            return False
        return True

    async def _wait(self, countdown: Countdown) -> bool:
        counted = await super()._wait(countdown)
        if self._turn.may_follow_mutex:
            await self._wait_for_mutex()
        return counted

    async def _wait_for_mutex(self) -> None:
        attempts = Attempts(self._session, self.key, on=is_outage, extra=self._fields)
        while True:
            try:
                _, revision = await self._read(self._guarded([]), attempts.timeout)
                key = await self._older_mutex_key(attempts.timeout)
            except ClientError as error:
                await attempts.after(error)
                continue
            if key is None:
                return
            self._follow(revision, is_waiting=True)
            with ExitStack() as watches:
                await self._until_gone(Blocker(key), revision, watches)

    async def _older_mutex_key(self, timeout: float) -> bytes | None:
        """Return the nearest one. The keys of locks with longer names do not count."""
        for item in reversed(await leased_keys(self._client, self._base, timeout=timeout)):
            is_mutex = queue_of(item.raw_key, item.lease_id) == self._base.removesuffix(b"/")
            if is_mutex and item.create_revision < self.token:
                return item.raw_key
        return None
