"""The outbox for SQLAlchemy."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, ParamSpec
from uuid import UUID
from weakref import WeakSet

from sqlalchemy import Connection, Engine, MetaData, event
from sqlalchemy.ext.asyncio import AsyncEngine

from recipes.integrations._outbox.outbox import OutboxCore
from recipes.integrations._outbox.rows import Row, job_id_of, job_row, message_row
from recipes.integrations.sqlalchemy._engines import Binding, table_name
from recipes.integrations.sqlalchemy._tables import OutboxTables
from recipes.integrations.sqlalchemy._transactions import AsyncTransaction, Transaction, TransactionFinder
from recipes.pubsub.arguments import Publishable
from recipes.service.base import BaseService
from recipes.service.handlers.declaration_record import DEFAULT_POOL
from recipes.service.tasks.task import Task

P = ParamSpec("P")


class _Writer:
    """Inserts rows in the caller's transaction, for both kinds of outbox."""

    def __init__(self, binding: Binding, service: BaseService[Any], metadata: MetaData, table: str, pool: str) -> None:
        self._binding = binding
        self.transactions = TransactionFinder(binding)
        self._tables = OutboxTables(binding, metadata, table_name(table))
        self._core = OutboxCore(
            service, binding.database, self._tables, self._tables.table.fullname, pool, binding.function
        )
        self._observed: WeakSet[Connection] = WeakSet()

    def insert(self, row: Row, transaction: Transaction) -> None:
        connection = self.transactions.connection_of(transaction, self._tables.table)
        self._tables.insert(connection, row)
        monitor = self._core.monitor
        if monitor.identity is None:
            monitor.identity = self._tables.read_identity(connection)
        if connection not in self._observed:
            self._observed.add(connection)
            # The event precedes the commit, and a connection has none after it. The relay allows for that.
            event.listen(connection, "commit", lambda _: self._core.on_commit())


class Outbox:
    """Publishes messages and enqueues tasks as part of a database transaction.

    A call inserts a row, so it takes effect if and only if the transaction commits, and never waits for the cluster.
    The outbox declares a relay, which runs with the service's handlers and moves the committed rows to the store.

    Args:
        service: The service, blocking or async.
        engine: The database. The relay uses one connection from its pool. If an application factory creates the engine,
            pass a function that returns it, such as ``lambda: db.engine``. The function is called at each use, on any
            thread. Where it raises, the engine that it last returned applies.
        metadata: The outbox adds its two tables to this, so that ``create_all`` and Alembic create them.
        table: The name of the table for the rows. The other table's name is this one followed by ``_id``.
        pool: Only processes that run this pool are candidates for the relay.

    ::

        outbox = Outbox(svc, engine, metadata=Base.metadata)

        with Session(engine) as session, session.begin():
            session.add(Order(id=7))
            outbox.publish(session, "orders", OrderPlaced(id=7), key=7)
            outbox.enqueue(session, send_receipt, 7)
    """

    def __init__(
        self,
        service: BaseService[Any],
        engine: Engine | Callable[[], Engine | None],
        *,
        metadata: MetaData,
        table: str = "recipes_outbox",
        pool: str = DEFAULT_POOL,
    ) -> None:
        self._service = service
        self._writer = _Writer(Binding("Outbox", service, engine, is_async=False), service, metadata, table, pool)

    def publish(
        self,
        session: Transaction,
        topic: str,
        value: Publishable,
        *,
        key: str | int | UUID | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> str:
        """Publish a message when the transaction commits, and return the ``publish_id`` that consumers will see.

        The session's pending changes are flushed first. For the other arguments and the errors that they cause, see
        :meth:`recipes.Topic.publish`.

        Args:
            session: The ``Session`` or ``Connection`` of the transaction.
        """
        row = message_row(self._service, topic, value, key, headers)
        self._writer.insert(row, session)
        return row.id

    def enqueue(self, session: Transaction, task: Task[P, Any, Any], /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Enqueue a call of a task when the transaction commits, and return its job id.

        The session's pending changes are flushed first. The arguments are validated now, as by ``task.enqueue``.

        Args:
            session: The ``Session`` or ``Connection`` of the transaction.
            task: A task, or the result of its ``options()`` without ``debounce``. A delay counts from this call.
        """
        row = job_row(self._service, task, args, kwargs)
        self._writer.insert(row, session)
        return job_id_of(row)


class AsyncOutbox:
    """Like :class:`Outbox`, for an ``AsyncEngine`` and an async service. The relay runs on the service's event loop."""

    def __init__(
        self,
        service: BaseService[Any],
        engine: AsyncEngine | Callable[[], AsyncEngine | None],
        *,
        metadata: MetaData,
        table: str = "recipes_outbox",
        pool: str = DEFAULT_POOL,
    ) -> None:
        self._service = service
        binding = Binding("AsyncOutbox", service, engine, is_async=True)
        self._writer = _Writer(binding, service, metadata, table, pool)

    async def publish(
        self,
        session: AsyncTransaction,
        topic: str,
        value: Publishable,
        *,
        key: str | int | UUID | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> str:
        """Publish a message when the transaction commits; see :meth:`Outbox.publish`."""
        row = message_row(self._service, topic, value, key, headers)
        await self._writer.transactions.run_in(session, partial(self._writer.insert, row))
        return row.id

    async def enqueue(
        self, session: AsyncTransaction, task: Task[P, Any, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> str:
        """Enqueue a call of a task when the transaction commits; see :meth:`Outbox.enqueue`."""
        row = job_row(self._service, task, args, kwargs)
        await self._writer.transactions.run_in(session, partial(self._writer.insert, row))
        return job_id_of(row)
