"""Stores a record about this process for operators, such as its handlers, its problems or its settings' version.

Nothing depends on such a record, so no failure to write it reaches the application. An outage is retried with backoff.
A rejection, usually for an old role that lacks the prefix, is logged once with its remedy, and retried rarely.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from recipes._core.leases.session_source import SessionSource
from recipes._runtime.lifecycle import first_of
from recipes.client.client import Client
from recipes.client.retry import Retry
from recipes.client.session import Session
from recipes.errors import ClientError, LeaseNotFoundError, is_transient

RETRY_SECONDS_MAX = 30.0
"""The longest backoff. On a full store every process of a fleet retries its records."""

DENIED_SECONDS_MIN = 15.0
DENIED_SECONDS_MAX = 600.0
"""Bounds of the backoff after a rejection. A read-only role may be intended, and must not load the cluster."""


class RecordWriter:
    """Writes one record whenever it is out of date.

    Args:
        what: The subject of log messages.
        on_denied: Logs the first rejection in a row, and its remedy.
    """

    def __init__(
        self, client: Client, logger: logging.Logger, what: str, on_denied: Callable[[ClientError], None]
    ) -> None:
        self._client = client
        self._retry = Retry(logger, what, max_backoff=RETRY_SECONDS_MAX)
        self._on_denied = on_denied
        self._denied_seconds = 0.0

    async def maintain(
        self,
        sessions: SessionSource | None,
        write: Callable[[Session | None], Awaitable[None]],
        wait_for_change: Callable[[], Awaitable[object]],
        pace: Callable[[], Awaitable[object]] | None = None,
    ) -> None:
        """Write the record now, after each change and after each loss of its lease, until cancelled.

        Args:
            sessions: Provides the lease whose end deletes the record, or None for a record without one.
            write: Stores the current state with that lease.
            wait_for_change: Returns once the state differs from that of the last ``write``.
            pace: Awaited before each write but the first, to limit their rate.
        """
        while True:
            session = None
            try:
                session = None if sessions is None else await sessions.live()
                await write(session)
            except ClientError as error:
                if await _can_retry(error, sessions, session):
                    await self._retry.backoff(error)
                    continue
                self._note_denial(error)
            except RuntimeError:
                # A closed channel means that the process is exiting, so the error is expected.
                if self._client._core.channel.closed:
                    return
                raise
            else:
                self._denied_seconds = 0.0
            self._retry.reset()
            lost = [] if session is None else [session.lost.wait()]
            due = [asyncio.sleep(self._denied_seconds)] if self._denied_seconds else []
            await first_of(wait_for_change(), *lost, *due)
            if pace is not None:
                await pace()

    def _note_denial(self, error: ClientError) -> None:
        if not self._denied_seconds:
            self._on_denied(error)
        self._denied_seconds = min(max(2 * self._denied_seconds, DENIED_SECONDS_MIN), DENIED_SECONDS_MAX)


async def _can_retry(error: ClientError, sessions: SessionSource | None, session: Session | None) -> bool:
    """Return whether a write may succeed soon. Another user of a shared lease may have caused its rejection."""
    if isinstance(error, LeaseNotFoundError):
        if session is not None:
            session.probe()
        return True
    return is_transient(error) or (sessions is not None and await sessions.recover(error))
