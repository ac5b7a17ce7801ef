"""Where a long-running recipe gets its session: a lease of its own, or the one that a service's handlers share."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Protocol

from recipes.client.cancellation import closing
from recipes.client.client import Client
from recipes.client.lease_clock import SessionState
from recipes.client.session import Attempts, Session
from recipes.client.txn import Delete, Lease
from recipes.errors import ClientError


class SessionSource(Protocol):
    """Provides a live session. Its user never closes that session, only the source."""

    async def live(self) -> Session:
        """Return the current session, or open a new one if it is lost.

        Raises:
            ClientError: The lease could not be granted.
            RuntimeError: The source is closed.
        """

    async def close(self) -> None:
        """Release every key that this user holds. Idempotent, and completes even if cancelled."""


class PrivateSession:
    """A lease for one user. It is granted at first use and after each loss, and revoked on close."""

    def __init__(self, client: Client, ttl: int | timedelta) -> None:
        self.client = client
        self.current = Session(client, ttl=ttl)  # counts as lost until it is opened
        self._opening = asyncio.Lock()
        self._is_closed = False

    async def live(self) -> Session:
        """See :meth:`SessionSource.live`."""
        async with self._opening:
            if self._is_closed:
                raise RuntimeError("the session is closed")
            if self.current.state is SessionState.LOST:
                await self.current.close()
                self.current = await Session(self.client, ttl=self.current.ttl).open()
            return self.current

    async def close(self) -> None:
        """Revoke the lease."""
        self._is_closed = True
        await closing(self.client, self._close())

    async def _close(self) -> None:
        await self.current.close()
        async with self._opening:  # a new session may have been opening
            await self.current.close()


class SharedSession(PrivateSession):
    """The one lease of a service."""

    def share(self, *prefixes: str) -> SessionSource:
        """Return a source for one user, all of whose keys are under ``prefixes``."""
        return _Share(self, prefixes)


class _Share:
    """One user's part of a shared session."""

    def __init__(self, shared: SharedSession, prefixes: tuple[str, ...]) -> None:
        self._shared = shared
        self._prefixes = prefixes
        self._is_closed = False

    async def live(self) -> Session:
        if self._is_closed:
            raise RuntimeError("the session is closed")
        return await self._shared.live()

    async def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            await closing(self._shared.client, self._sweep(self._shared.current))

    async def _sweep(self, session: Session) -> None:
        attempts = Attempts(session, on=lambda error: isinstance(error, ClientError))
        for prefix in self._prefixes:
            while session.state is not SessionState.LOST:
                try:
                    await self._delete_own_keys(session, prefix)
                    break
                except ClientError as error:
                    await attempts.after(error)

    async def _delete_own_keys(self, session: Session, prefix: str) -> None:
        client = self._shared.client
        for item in await client.range(prefix, prefix=True, keys_only=True):
            if item.lease_id == session.lease_id:
                await client.txn(when=[Lease(item.raw_key) == session.lease_id], then=[Delete(item.raw_key)])
