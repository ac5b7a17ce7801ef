"""Chooses the engine for a table that a session's ``binds`` do not name.

A session has a connection, and thus a database transaction, for each of its engines, and commits them one after the
other. That holds even for two variants of one engine. A row must therefore use the very engine of the caller's changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Table, inspect
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, SessionTransaction

from recipes._runtime.loggers import get_logger
from recipes.integrations.sqlalchemy._engines import Binding, address_of
from recipes.integrations.sqlalchemy._flushes import Bind, as_in_flush, binds_of, changed_binds, note_changes

logger = get_logger("recipes.outbox")


class BindChooser:
    """Chooses one of a session's engines for the table of an outbox or an inbox.

    The candidates are the session's engines for the table's database. Among several, it takes the one of the objects
    that the transaction has changed, or else its earlier choice, or else the one of the table's declarative base.
    """

    def __init__(self, binding: Binding) -> None:
        self._binding = binding
        self._chosen: WeakKeyDictionary[SessionTransaction, Bind] = WeakKeyDictionary()
        self._has_warned = False

    def choose(self, session: Session, table: Table) -> Bind:
        """Return the engine or connection that the caller's changes use. Warn if that is not certain."""
        try:
            default = _bind_for_insert(session, table)
        except UnboundExecutionError:
            default = None
        except AssertionError as error:
            if not isinstance(session, ShardedSession):
                raise
            raise TypeError(
                f"session: a ShardedSession cannot choose a shard for the table {table.fullname}; create an "
                f"{self._binding.owner} for each shard, and pass session.connection(bind_arguments={{'shard_id': ...}})"
            ) from error
        binds = binds_of(session)
        is_routed = table in binds or default not in (None, session.bind)
        # Use the default bind if the session has no other binds, routes this table itself, or uses a two-phase commit.
        # A two-phase commit is atomic across all connections, so any connection will do.
        if not binds or is_routed or session.twophase:
            return default or self._binding.engine

        location = location_of(self._binding.engine, table)
        configured = {bind for bind in (default, *binds.values()) if bind is not None}
        candidates = {bind for bind in configured if location_of(bind, table) == location} or configured & {default}
        transaction = session.get_transaction()
        changed = changed_binds(session)
        # If an event listener is calling during a flush and no candidate has changes yet, collect the changes again.
        # The listener may have just changed an object.
        if session._flushing and not candidates & changed:
            note_changes(session)
            changed = changed_binds(session)
        if changed:
            likely = candidates & changed
        elif transaction is not None and transaction in self._chosen:
            return self._chosen[transaction]
        else:
            likely = candidates & _binds_of_base(binds, table) or candidates
        if len(likely) == 1:
            (chosen,) = likely
            if transaction is not None:
                self._chosen[transaction] = chosen
            return chosen

        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "an %s was used in a session with several engines, and its row may commit without your changes: %s",
                self._binding.owner,
                _advice(table),
            )
        return candidates.pop() if len(candidates) == 1 else default or self._binding.engine


def _bind_for_insert(session: Session, table: Table) -> Bind:
    """Ask the session where it sends an insert into a table that has no mapper."""
    try:
        with as_in_flush(session):
            return session.get_bind(clause=table.insert())
    except (AttributeError, KeyError):
        # A custom get_bind may fail in the simulated flush, because a real flush always passes a mapper. Call get_bind
        # again outside a flush, as for a plain statement.
        return session.get_bind(clause=table.insert())


def _advice(table: Table) -> str:
    return (
        f"add metadata.tables[{table.fullname!r}] to the session's binds, with the engine of the models that you "
        "change, or pass session.connection(bind_arguments={'mapper': YourModel})"
    )


def _binds_of_base(binds: Mapping[Any, Bind], table: Table) -> set[Bind]:
    """Return the binds of the declarative base whose metadata has the table."""
    bases = [key for key in binds if isinstance(key, type) and inspect(key, raiseerr=False) is None]
    return {binds[base] for base in bases if vars(base).get("metadata") is table.metadata}


def schema_of(bind: Bind, table: Table) -> str | None:
    """Return the schema in which an engine or a connection finds a table, or None for the default one."""
    schemas = bind.get_execution_options().get("schema_translate_map") or {}
    schema: str | None = schemas.get(table.schema, table.schema)
    return schema


def location_of(bind: Bind, table: Table) -> str:
    """Return the database and the schema in which an engine or a connection finds a table."""
    return location_in(bind, schema_of(bind, table))


def location_in(bind: Bind, schema: str | None) -> str:
    """Return a description of a schema in the database of an engine or a connection, for comparisons and messages."""
    return f"{address_of(bind.engine)} (schema {schema})" if schema else address_of(bind.engine)
