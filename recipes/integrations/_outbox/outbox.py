"""An outbox in one process: declares its relay, and notifies the elected one of this process's commits."""

from __future__ import annotations

import asyncio
from typing import Any

from recipes._base.lifecycle import first_of
from recipes._base.loggers import get_logger
from recipes.errors import ClientError
from recipes.integrations._outbox.background import BackgroundWork
from recipes.integrations._outbox.keys import OutboxKeys, outbox_base
from recipes.integrations._outbox.monitor import Monitor
from recipes.integrations._outbox.relay import Relay
from recipes.integrations._outbox.tables import Database, OutboxTable
from recipes.service.base import BaseService
from recipes.service.handlers.declaration_record import Declaration
from recipes.service.handlers.workload import pool_name

logger = get_logger("recipes.outbox")

WAKE_INTERVAL_SECONDS = 0.02
"""The shortest time between two wake-ups from one process. The commits in between share the next one."""


class OutboxCore:
    """What the outboxes of SQLAlchemy and Django have in common.

    Args:
        name: The table's name.
        pool: The pool whose processes are candidates for the relay.

    Attributes:
        monitor: Knows the table's identity. A writer reads that in its own transaction while it is None.
    """

    def __init__(self, service: BaseService[Any], database: Database, table: OutboxTable, name: str, pool: str) -> None:
        runtime = service._runtime
        subject = f"outbox {name!r} in {database.label}"
        self._client = runtime.client
        self._name = name
        self._subject = subject
        self._relay = Relay(service, database, table, name, subject, lambda: self.monitor.note_rows())
        self.monitor = Monitor(runtime, database, table, name, subject, lambda: self._relay.is_leading)
        runtime.declare(
            Declaration(
                kind="relay",
                name=outbox_base(name),
                group=database.label,
                function=self._relay.run,
                invoke=None,
                run=self._relay.run,
                relay_now=self._relay.relay_now,
                pool=pool_name(pool),
            )
        )
        self._background = BackgroundWork(runtime, database, self._run)

    def on_commit(self) -> None:
        """Notify the relay that this process commits rows. It never waits, and is safe on any thread."""
        self.monitor.note_commit()
        self._relay.wake()
        self._background.notify()

    async def _run(self, committed: asyncio.Event) -> None:
        await first_of(self._wake_other_relay(committed), self.monitor.run())

    async def _wake_other_relay(self, committed: asyncio.Event) -> None:
        while True:
            await committed.wait()
            committed.clear()
            identity = self.monitor.identity
            if identity is None or self._relay.is_leading:  # without an identity, no relay has ever run
                continue
            try:
                await self._client.put(OutboxKeys.of(self._name, identity).wake, "")
            except ClientError as error:  # the relay's next poll finds the rows
                logger.debug("%s: could not wake its relay: %s", self._subject, error)
            await asyncio.sleep(WAKE_INTERVAL_SECONDS)


def check_service(service: object) -> None:
    """Raise ``TypeError`` unless the first argument of an outbox or an inbox is a service."""
    if not isinstance(service, BaseService):
        raise TypeError(f"service: expected a Service as the first argument, not {type(service).__name__}")
