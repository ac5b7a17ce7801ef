"""The engine of an outbox or an inbox that was declared before its engine exists, as with an application factory.

The application's function is called at each use: by a caller that writes, by the thread that starts the relay, and by
background work. Flask-SQLAlchemy's ``db.engine`` needs an application context, which background work does not have. So
where the function raises, its last result applies.

A factory that runs again may choose another database. A relay was elected for one database's table, so it keeps that
database until it has stopped, and then campaigns for the new one.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from sqlalchemy import Engine

from recipes._runtime.callables import check_plain, function_name
from recipes._runtime.event_loops.cross_thread import post_unless_closed
from recipes._runtime.event_loops.forking import Origin, register_after_fork
from recipes._runtime.failures import error_text
from recipes._runtime.lifecycle import first_of
from recipes._runtime.loggers import get_logger
from recipes.integrations._outbox.tables import NoEngineError
from recipes.integrations.sqlalchemy._pools import replace_inherited_pool

logger = get_logger("recipes.outbox")


@dataclass
class _RelayRun:
    """One run of the relay, on one database.

    Attributes:
        end: Ends the run. Safe on any thread.
        engines: The first of these is the run's engine. It is a list so that threads agree on that without a lock.
    """

    end: Callable[[], None]
    engines: list[Engine] = field(default_factory=list)


class EngineFunction:
    """Calls the function that returns the engine. Its operations include those of ``ChangingDatabase``.

    Args:
        check: Validates a result, and returns its blocking engine.
        label_of: Returns what distinguishes an engine from those of other databases.

    Attributes:
        name: What messages call the function.
    """

    def __init__(
        self, function: Callable[[], object], check: Callable[[object], Engine], label_of: Callable[[Engine], str]
    ) -> None:
        self._function = check_plain("engine", function)
        self._check = check
        self._label_of = label_of
        self.name = _qualified_name(function)
        self._origin = Origin()
        self._latest: Engine | None = None
        self._run: _RelayRun | None = None
        self._listeners: list[Callable[[], None]] = []
        self._has_warned = False
        register_after_fork(self)

    def after_fork(self) -> None:
        """Leave the relay and the pool's connections to the parent."""
        self._run = None
        if self._latest is not None:
            replace_inherited_pool(self._latest)

    def engine(self) -> Engine:
        """Return the current engine.

        Raises:
            NoEngineError: The function has none yet.
        """
        engine = self._call()
        # `is_parent` is true if this object was created before a fork. Replace the engine's inherited connection pool
        # in that case, because the parent may have used this engine directly, without calling the engine function.
        if self._origin.is_parent:
            replace_inherited_pool(engine)
        previous = self._latest
        self._latest = engine
        if previous is not None and not self._is_same_database(previous, engine):
            self._note_change(previous, engine)
        return engine

    def background_engine(self) -> Engine:
        """Like :meth:`engine`, but stay with the database of a relay that has not stopped yet."""
        # Read `_run` before the engine, so that a relay run that starts in between is not given an outdated engine.
        run = self._run
        engine = self.engine()
        if run is None:
            return engine
        if not run.engines:
            run.engines.append(engine)
        return engine if self._is_same_database(run.engines[0], engine) else run.engines[0]

    def refresh(self) -> None:
        # Ignore a missing engine, because one of the service's resources may still create it. If none does, the relay
        # reports that.
        with suppress(NoEngineError):
            self.engine()

    def on_change(self, listener: Callable[[], None]) -> None:
        self._listeners.append(listener)

    @property
    def is_relay_behind(self) -> bool:
        run = self._run
        if run is None or not run.engines or self._latest is None:
            return False
        return not self._is_same_database(run.engines[0], self._latest)

    async def run_relay(self, relay: Callable[[], Awaitable[None]]) -> None:
        while True:
            changed = asyncio.Event()
            self._run = _RelayRun(partial(post_unless_closed, asyncio.get_running_loop(), changed.set))
            try:
                await first_of(relay(), changed.wait())
            finally:
                self._run = None
            if not changed.is_set():
                return

    def _call(self) -> Engine:
        try:
            result = self._function()
        except Exception as error:
            if self._latest is not None:
                logger.debug("%s raised %s, so its last engine applies", self.name, type(error).__name__)
                return self._latest
            first_line = error_text(error).strip().partition("\n")[0]
            raise NoEngineError(
                f"the engine function {self.name} raised {type(error).__name__} ({first_line})",
                "call the outbox or inbox, and start the service, where the function works, which for Flask is inside "
                "'with app.app_context()'",
            ) from error
        if result is None:
            raise NoEngineError(
                f"the engine function {self.name} returned None",
                "create the engine in this process, for example by calling the application's factory",
            )
        engine = self._check(result)
        # If the engine is new, call the function again to check that it does not create a connection pool at each call.
        # Two engines share a pool if they have the same dialect object, because each pool has its own.
        is_known = self._latest is not None and engine.dialect is self._latest.dialect
        if not is_known and self._check(self._function()).dialect is not engine.dialect:
            raise ValueError(
                f"the engine function {self.name} creates an engine at each call, and so would open a connection for "
                "each query: decorate a function that calls create_engine with functools.cache"
            )
        return engine

    def _is_same_database(self, one: Engine, other: Engine) -> bool:
        return one is other or self._label_of(one) == self._label_of(other)

    def _note_change(self, previous: Engine, engine: Engine) -> None:
        for listener in self._listeners:
            listener()
        if (run := self._run) is None:
            return
        run.end()
        if run.engines and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "the running relay leaves %s and its remaining rows, because %s now returns %s: if the application "
                "uses both databases, create an outbox for each",
                self._label_of(previous),
                self.name,
                self._label_of(engine),
            )


def _qualified_name(function: Callable[[], object]) -> str:
    """Return a function's module and name, without the arguments of a partial, which may contain credentials."""
    module = inspect.getmodule(function.func if isinstance(function, partial) else function)
    return function_name(function) if module is None else f"{module.__name__}.{function_name(function)}"
