"""What a candidate for the relay does when its service stops: relay the rows that are left, or warn about them.

It runs after the handlers have finished, so it includes their rows. The process has left the election by then, and may
never have won it. It needs no leadership, because a transfer stores each row once even beside another one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from recipes._runtime.loggers import get_logger
from recipes.client.lease_clock import SessionState, now
from recipes.errors import ClientError
from recipes.integrations._outbox.keys import OutboxKeys
from recipes.integrations._outbox.tables import Database, DatabaseError, MissingTableError, OutboxTable
from recipes.integrations._outbox.transfer import SupersededError, Transfer
from recipes.service.runtime import Runtime

logger = get_logger("recipes.outbox")

T = TypeVar("T")

STEP_SECONDS_MAX = 5.0
"""How long the stop waits for one step. An outage of the store or the database must not use up the drain period."""


class LastPass:
    """One stop of one outbox.

    Args:
        subject: What log messages call the outbox.
        find_keys: Returns the table's keys.
        open_transfer: Returns a transfer for these keys, once the store has claimed the table.
    """

    def __init__(
        self,
        runtime: Runtime,
        database: Database,
        table: OutboxTable,
        subject: str,
        find_keys: Callable[[], Awaitable[OutboxKeys]],
        open_transfer: Callable[[OutboxKeys], Awaitable[Transfer]],
    ) -> None:
        self._runtime = runtime
        self._database = database
        self._table = table
        self._subject = subject
        self._find_keys = find_keys
        self._open_transfer = open_transfer
        self._left: int | None = None

    async def run(self, deadline: float, *, has_written: bool) -> None:
        """Relay until a time on the monotonic clock, unless another candidate remains. Warn if rows are left.

        Args:
            has_written: Whether this process has committed rows. If so, it also warns if it cannot count them.
        """
        cause = "the stop was cut short"
        try:
            cause = await self._relay(deadline)
        except MissingTableError:
            # A missing table needs no warning, because a test may drop its tables before it stops the service.
            cause = ""
        except (ClientError, DatabaseError) as error:
            cause = str(error)
        except TimeoutError:
            cause = f"the store or the database has not responded for {STEP_SECONDS_MAX:g} s"
        finally:
            if cause and self._left is None and not has_written:
                logger.info("%s: its rows were not counted at the stop: %s", self._subject, cause)
            elif cause:
                logger.warning(
                    "%s: the service stops with rows left in the table (%s): %s; they wait for the next relay",
                    self._subject,
                    "number unknown" if self._left is None else f"up to {self._left}",
                    cause,
                )

    async def _relay(self, deadline: float) -> str:
        """Return why rows are left without a relay, or "" if none is."""
        self._left = await self._count()
        if not self._left:
            return ""
        keys = await _briefly(self._find_keys())
        if await _briefly(self._has_successor(keys)):
            return ""
        transfer = await _briefly(self._open_transfer(keys))

        # Relay only as many rows as the table had at the start. Other processes may keep writing, so it may never
        # become empty.
        unread = self._left
        while unread > 0:
            if now() >= deadline:
                self._left = await self._count()
                return "the drain period is over" if self._left else ""
            # A process that starts or stops at the same time may be relaying too. If so, try again.
            with suppress(SupersededError):
                read = await _briefly(transfer.step())
                if not read:
                    break
                unread -= read

        if (hold := transfer.held.oldest()) is None:
            return ""
        self._left = await self._count()
        return hold.cause

    async def _count(self) -> int:
        return await _briefly(self._database.call(self._table.count, None))

    async def _has_successor(self, keys: OutboxKeys) -> bool:
        """Return whether another process is a candidate. The key of this one may not have been deleted yet."""
        candidates = await self._runtime.client.range(f"{keys.election}/", prefix=True, keys_only=True)
        leases = {candidate.lease_id for candidate in candidates}
        session = self._runtime.host.shared_session
        if session is not None and session.current.state is not SessionState.LOST:
            leases.discard(session.current.lease_id)
        return bool(leases)


async def _briefly(step: Awaitable[T]) -> T:
    async with asyncio.timeout(STEP_SECONDS_MAX):
        return await step
