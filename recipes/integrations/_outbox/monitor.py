"""Measures an outbox's backlog, and reports one that no relay drains.

A relay cannot report its own absence, so every process that has the outbox monitors it. To keep an idle database
quiet, a process reads the table only after its start, after it has written or relayed rows, while it sees a backlog,
and while the store has no relay.

A writer may announce its commit before the rows are visible: SQLAlchemy has no event after a connection's commit, and
Django has none without autocommit. A commit can take any time, so an empty table does not prove that the rows were
relayed. The monitor therefore measures again each time that the age of the last announcement has doubled.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from recipes._core.metadata import now_ms
from recipes._core.problems import ProblemReporter
from recipes._runtime.instruments import forget_outbox, report_outbox
from recipes._runtime.kvctl_command import kvctl_command
from recipes._runtime.loggers import get_logger
from recipes.client.lease_clock import now
from recipes.errors import ClientError
from recipes.integrations._outbox.key_choice import KeyChoice
from recipes.integrations._outbox.tables import Database, DatabaseError, Oldest, OutboxTable
from recipes.locks.election import Election
from recipes.service.monitoring.problem_record import ProblemRecord
from recipes.service.runtime import Runtime
from recipes.service.supervisor import LoopSupervisor

logger = get_logger("recipes.outbox")

CHECK_SECONDS = 10.0
"""The time between two measurements."""

IDLE_CHECK_SECONDS = 60.0
"""How often a process that sees no backlog checks that the store has a relay."""

STALLED_SECONDS = 20.0
"""How long the first row may stay in the table before that is a problem. A failover of the relay takes less."""

COUNTED_ROWS_MAX = 10_000
"""Only the relay counts a larger backlog. In an outage, all processes would otherwise keep scanning the table."""


class Monitor:
    """The monitor of one outbox in one process.

    Args:
        name: The table's name.
        subject: What problems and log messages call the outbox.
        is_relay: Returns whether this process is the relay, which reports its own problems.

    Attributes:
        identity: The table's identity, once it is known.
    """

    def __init__(
        self,
        runtime: Runtime,
        database: Database,
        table: OutboxTable,
        keys: KeyChoice,
        name: str,
        subject: str,
        is_relay: Callable[[], bool],
    ) -> None:
        self.identity: str | None = None
        self._runtime = runtime
        self._database = database
        self._table = table
        self._keys = keys
        self._name = name
        self._subject = subject
        self._is_relay = is_relay
        self._problem = ProblemReporter(runtime.client, logger, "outbox_not_relayed", subject)
        self._may_have_rows = True
        self._oldest: Oldest | None = None
        self._oldest_since = math.inf
        self._commit_at = -math.inf
        self._measured_at = 0.0

    @property
    def has_seen_commit(self) -> bool:
        """Whether this process has ever committed rows."""
        return self._commit_at > -math.inf

    def note_commit(self) -> None:
        """Note that this process has committed rows, or is about to. Safe on any thread."""
        self._commit_at = now()

    def note_rows(self) -> None:
        """Note that the table has had rows since the last measurement. Safe on any thread."""
        self._may_have_rows = True

    async def run(self) -> None:
        """Monitor until cancelled."""
        self._may_have_rows = True
        self._oldest = None
        relay_check_at = now() + IDLE_CHECK_SECONDS
        record: ProblemRecord | None = None
        try:
            while True:
                await asyncio.sleep(CHECK_SECONDS)
                self._may_have_rows |= self._is_due_after_commit()
                if not self._may_have_rows and now() >= relay_check_at:
                    relay_check_at = now() + IDLE_CHECK_SECONDS
                    self._may_have_rows |= not await self._has_relay()
                if self._may_have_rows:
                    await self._check()
                record = await self._record_for_unstarted_service(record)
        finally:
            self._problem.discard()
            forget_outbox(self)
            if record is not None:
                await record.close()

    def _is_due_after_commit(self) -> bool:
        """Return whether a measurement is due. The intervals double with the time since the last commit."""
        return now() - self._measured_at >= self._measured_at - self._commit_at

    async def _check(self) -> None:
        self._may_have_rows = False
        self._measured_at = now()
        try:
            oldest, rows = await self._database.call(self._measure)
        except DatabaseError as error:
            # The info level is enough, because the application's writes get this error too, and the relay reports it.
            logger.info("%s: its backlog could not be measured: %s", self._subject, error)
            self._may_have_rows = True
            return
        age_seconds = 0.0 if oldest is None else max(0.0, (now_ms() - oldest.created_ms) / 1000)
        report_outbox(self, f"{self._name} in {self._database.label}", rows, age_seconds)
        if oldest != self._oldest:
            self._oldest = oldest
            self._oldest_since = now()
        self._may_have_rows |= oldest is not None
        if oldest is None or now() - self._oldest_since < STALLED_SECONDS or self._is_relay():
            self._problem.clear()
        else:
            self._problem.report(*await self._diagnose())

    def _measure(self) -> tuple[Oldest | None, int]:
        if (oldest := self._table.oldest()) is None:
            return None, 0
        # Read the identity each time, because it changes if the database is replaced.
        self.identity = self._table.identity()
        return oldest, self._table.count(None if self._is_relay() else COUNTED_ROWS_MAX)

    async def _relay_process(self) -> str | None:
        """Return the host and the process id of the relay, or None if there is none."""
        if self.identity is None:
            return None
        keys = await self._keys.current(self.identity)
        leader = await Election(self._runtime.client, keys.election).leader()
        return None if leader is None else leader.text

    async def _has_relay(self) -> bool:
        try:
            if self.identity is None:
                self.identity = await self._database.call(self._table.identity)
            return self._is_relay() or await self._relay_process() is not None
        except (ClientError, DatabaseError) as error:
            logger.debug("%s: could not check for a relay: %s", self._subject, error)
            return False

    async def _diagnose(self) -> tuple[str, str]:
        """Return the cause of a backlog that does not move, and the remedy."""
        try:
            relay = await self._relay_process()
        except ClientError as error:
            return f"its rows wait, and the store cannot be read: {error}", "restore the access to the cluster"
        if relay is None:
            return (
                "its rows wait, and no process runs its relay",
                "run the service's handlers in some process, with start(), its lifespan or 'kvctl serve MODULE:NAME' "
                "(for django.tasks, 'manage.py kvworker')",
            )
        command = kvctl_command("problems", namespace=self._runtime.client.namespace)
        return (
            f"its relay on {relay} does not store the oldest row",
            f"see that process in `{command}`. If it has no problem, it serves a copy of this database: run "
            f"DELETE FROM {self._name}_id here, and restart this database's processes",
        )

    async def _record_for_unstarted_service(self, record: ProblemRecord | None) -> ProblemRecord | None:
        """Show the problem in ``kvctl`` for a process that only writes, such as a Django web server."""
        runtime = self._runtime
        is_needed = self._problem.is_active and runtime.connection.service_loop is None
        if is_needed:
            supervisor = LoopSupervisor(runtime.client, runtime.name)
            return record or ProblemRecord(runtime.client, runtime.name, runtime.ttl, supervisor)
        if record is not None:
            await record.close()
        return None
