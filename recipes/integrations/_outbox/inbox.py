"""An inbox in one process: the ids of its claims, and the deletion of those that have expired."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeAlias

from recipes import Delivery, Job, sync
from recipes._base.arguments import duration
from recipes._base.loggers import get_logger
from recipes._base.wrapper import Wrapper
from recipes._core.metadata import now_ms
from recipes._core.problems import ProblemReporter
from recipes.client.key_ranges import to_text
from recipes.client.shared_lease import KEEP_SECONDS_MAX
from recipes.integrations._outbox.background import BackgroundWork
from recipes.integrations._outbox.rows import digest
from recipes.integrations._outbox.tables import Database, DatabaseError
from recipes.service.base import BaseService

logger = get_logger("recipes.inbox")

Claimable: TypeAlias = Delivery | Job | sync.Delivery | sync.Job

KEEP_CLAIMS = timedelta(days=30)
"""Longer than a service keeps dead letters by default, so that a retried one is still recognised."""

EXPIRY_INTERVAL_SECONDS = 600.0
"""The longest time between two deletions of expired claims by one process."""

EXPIRED_ROWS_MAX = 500
"""How many claims one transaction deletes. It must be short, since SQLite has one writer."""

EXPIRY_PAUSE_SECONDS = 0.05
"""Lets the application's transactions run between two deletions."""


class InboxCore:
    """What the inboxes of SQLAlchemy and Django have in common.

    Args:
        delete_expired: Given a time in Unix milliseconds and a limit, deletes claims that expired before that time.
            Returns how many it found.
        name: The table's name.
        keep: How long a claim is kept.
    """

    def __init__(
        self,
        service: BaseService[Any],
        database: Database,
        delete_expired: Callable[[int, int], int],
        name: str,
        keep: float | timedelta,
    ) -> None:
        runtime = service._runtime
        self._keep_ms = int(duration("keep", keep, most=KEEP_SECONDS_MAX) * 1000)
        self._namespace = to_text(runtime.client.namespace)
        self._database = database
        self._delete_expired = delete_expired
        self._problem = ProblemReporter(
            runtime.client, logger, "inbox_not_expiring", f"inbox {name!r} in {database.label}"
        )
        self._background = BackgroundWork(runtime, database, self._expire)

    def claim_row(self, item: Claimable) -> dict[str, Any]:
        """Return the columns of the claim for a delivery or a job. Its ``id`` is a digest, which fits every index."""
        inner = Wrapper.unwrap(item)
        if isinstance(inner, Job):
            parts = ("queue", inner._store.name, inner.id)
        elif isinstance(inner, Delivery):
            parts = ("group", f"{inner.message.topic}/{inner.group}", inner.message.id)
        else:
            raise TypeError(
                f"claim() takes the handler's Delivery or Job, not {type(item).__name__}: add a parameter with one of "
                "those annotations to the handler"
            )
        self._background.notify()
        return {"id": digest(self._namespace, *parts), "expires_ms": now_ms() + self._keep_ms}

    async def _expire(self, claimed: asyncio.Event) -> None:
        await claimed.wait()  # a process that handles nothing leaves this to those that do
        try:
            while True:
                await asyncio.sleep(random.uniform(0, EXPIRY_INTERVAL_SECONDS))
                try:
                    await self._delete_all_expired()
                except DatabaseError as error:
                    self._problem.report(
                        f"its expired claims cannot be deleted: {error}", "let the database user delete from the table"
                    )
                else:
                    self._problem.clear()
        finally:
            self._problem.discard()

    async def _delete_all_expired(self) -> None:
        while True:
            if await self._database.call(self._delete_expired, now_ms(), EXPIRED_ROWS_MAX) < EXPIRED_ROWS_MAX:
                return
            await asyncio.sleep(EXPIRY_PAUSE_SECONDS)
