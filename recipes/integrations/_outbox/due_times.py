"""When the job in a row is due, on the servers' clock, by which workers decide that.

A delay counts from the writer's call. The writer cannot ask the servers for the time, since it never waits for them,
and its own clock may be wrong. But it shares the database with the relay. So the database stamps each row, and the
relay converts that time to the servers'. Then it does not matter how any of the four clocks is set.
"""

from __future__ import annotations

import time

from recipes.client.client import Client
from recipes.client.server_clock import servers_now
from recipes.integrations._outbox.rows import Envelope, Row
from recipes.integrations._outbox.tables import Database, OutboxTable

ROUNDING_SECONDS = 0.002
"""How far a reading of the database's clock may be off, because it has whole milliseconds."""


class DueTimes:
    """Computes the due times of one table's jobs."""

    def __init__(self, client: Client, database: Database, table: OutboxTable) -> None:
        self._client = client
        self._database = database
        self._table = table
        # This is how many seconds the store's clock is ahead of the database's clock.
        self._servers_ahead = 0.0
        self._is_measured = False

    def begin_batch(self) -> None:
        """Compare the clocks again before the next delay, since one of them may have been set."""
        self._is_measured = False

    async def due_ms(self, row: Row, envelope: Envelope) -> int:
        """Return when a job may run, in Unix milliseconds, or 0 if it may run now.

        Raises:
            DatabaseError: The database's clock could not be read.
        """
        if envelope.at is not None:
            due_at = envelope.at
        elif envelope.delay is not None:
            if not self._is_measured:
                await self._compare_clocks()
            due_at = row.created_ms / 1000 + self._servers_ahead + envelope.delay
        elif envelope.due_at:
            # An older release stored only the due time on its writer's clock. Convert it by assuming that this
            # process's clock agrees with the writer's.
            due_at = await servers_now(self._client) + envelope.due_at - time.time()
        else:
            return 0
        return int(due_at * 1000) if due_at > await servers_now(self._client) else 0

    async def _compare_clocks(self) -> None:
        before = await servers_now(self._client)
        database_now = await self._database.call(self._table.now_ms) / 1000
        after = await servers_now(self._client)
        least = before - database_now - ROUNDING_SECONDS
        most = after - database_now + ROUNDING_SECONDS
        # Change the clock offset only if it lies outside the range that this measurement allows. Delayed jobs run in
        # the order of their due times, so an offset that followed each query's jitter would let one batch overtake the
        # previous one.
        if not least <= self._servers_ahead <= most:
            self._servers_ahead = after - database_now
        self._is_measured = True
