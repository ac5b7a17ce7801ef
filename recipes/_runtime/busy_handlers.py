"""Keeps the library's event loops from waiting long for a logging handler that another thread is using.

A handler holds its lock while it emits a record. If it calls a blocking recipe, it waits for the background loop, and
the call's timeout runs on that loop too. If the loop then waited for the lock, the process would freeze. So a loop
waits only briefly, and then postpones the record for that one handler. Each handler gets a loop's records in order.

Handlers always run on the thread that logs, and normally within the logging call. A thread for handlers would reorder
records, lose them at ``os._exit``, and delay the exit if a handler hangs.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import Context, copy_context
from typing import Any, cast
from weakref import WeakValueDictionary

WAIT_SECONDS = 0.05
"""How long a logging call waits for a handler, and how long a loop emits postponed records without a break."""

RETRY_SECONDS = 0.1
"""The interval between attempts to emit a postponed record."""

RETRY_WAIT_SECONDS = 0.01
"""How long a retry waits for the handler's lock. Without any wait, it would never get a lock that is in heavy use."""

END_SECONDS = 1.0
"""How long a loop that is ending waits for its postponed records to be emitted."""

BACKLOG_MAX = 10_000
"""How many records a loop keeps for one handler. Beyond that, it drops the oldest, and warns about that later."""

_STANDARD_HANDLE = logging.Handler.handle


class BusyHandlers:
    """The records that one of the library's loops has postponed. It is that loop's attribute ``busy_handlers``.

    Args:
        logger: Where to warn about dropped records.
        release: Releases a handler's lock.

    Attributes:
        running: How many handlers are running on the loop. A handler can itself cause a record.
    """

    def __init__(self, logger: logging.Logger, release: Callable[[Any], None]) -> None:
        self.logger = logger
        self.release = release
        self.running = 0
        # The keys are the handlers' ids. A backlog that has records is kept alive by its timer.
        self._backlogs: WeakValueDictionary[int, _Backlog] = WeakValueDictionary()

    def backlog_of(self, handler: logging.Handler) -> _Backlog:
        """Return the object through which the loop calls a handler."""
        return self._backlogs.setdefault(id(handler), _Backlog(self, handler))

    async def flush(self) -> None:
        """Give the postponed records a last chance, before the loop ends. They still have to be emitted on the loop."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + END_SECONDS
        backlogs = list(self._backlogs.values())
        while any(backlog.records for backlog in backlogs) and loop.time() < deadline:
            for backlog in backlogs:
                backlog.drain(RETRY_WAIT_SECONDS)


class _Backlog:
    """Stands in for a handler on one loop, and keeps the records that the handler has yet to get."""

    def __init__(self, busy: BusyHandlers, handler: logging.Handler) -> None:
        self.records: deque[tuple[Context, logging.LogRecord]] = deque()
        self._busy = busy
        self._handler = handler
        self._has_standard_handle = getattr(handler.handle, "__func__", None) is _STANDARD_HANDLE
        self._dropped = 0
        self._retry: asyncio.TimerHandle | None = None

    @property
    def level(self) -> int:
        return self._handler.level

    def handle(self, record: logging.LogRecord) -> None:
        """Pass a record to the handler, now or once the handler is free."""
        if self._has_standard_handle:
            # As in `logging.Handler.handle`, run the filters without the handler's lock, because a filter may wait for
            # a thread that is logging.
            try:
                result = self._handler.filter(record)
            except Exception:
                self._handler.handleError(record)
                return
            if not result:
                return
            if isinstance(result, logging.LogRecord):
                record = result
        wait_seconds = 0 if self.records else WAIT_SECONDS
        if len(self.records) >= BACKLOG_MAX:
            self.records.popleft()
            self._dropped += 1
        self.records.append((copy_context(), record))
        self.drain(wait_seconds)

    def drain(self, wait_seconds: float) -> None:
        """Emit records until the handler is busy or has had its share of the loop's time. The others follow later."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + WAIT_SECONDS
        delay = 0.0
        try:
            # On Python 3.13, an interrupt at the end of a loop with a condition would bypass the `finally` clause.
            while True:
                if not self.records or loop.time() >= deadline:
                    break
                if not self._emit_oldest(wait_seconds):
                    delay = RETRY_SECONDS
                    break
        finally:
            if not self.records:
                self._end()
            elif self._retry is None:
                self._retry = loop.call_later(delay, self._try_again)

    def _try_again(self) -> None:
        self._retry = None
        self.drain(RETRY_WAIT_SECONDS)

    def _emit_oldest(self, wait_seconds: float) -> bool:
        """Emit one record, unless another thread keeps the handler's lock. Return whether the handler was free."""
        lock: Any = getattr(self._handler, "lock", None)
        # The handler takes its lock again, so the lock can be taken in advance only if it is reentrant, as by default.
        is_reentrant = hasattr(lock, "_is_owned")
        if is_reentrant and not lock.acquire(timeout=wait_seconds):
            return False
        self._busy.running += 1
        try:
            # Check again that a record is waiting. A finalizer may have logged in the meantime, and that call would
            # have emitted all waiting records.
            if self.records:
                context, record = self.records.popleft()
                context.run(self._emit, record)
        finally:
            self._busy.running -= 1
            if is_reentrant:
                self._busy.release(lock)
        return True

    def _emit(self, record: logging.LogRecord) -> None:
        try:
            if self._has_standard_handle:
                self._handler.acquire()
                try:
                    self._handler.emit(record)
                finally:
                    self._handler.release()
            else:
                self._handler.handle(record)
        except Exception:
            # Catch a handler's error, such as a refused blocking call, because it must not abort the code that logs.
            # That code may be renewing a lease.
            self._handler.handleError(record)

    def _end(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None
        if dropped := self._dropped:
            self._dropped = 0
            self._busy.logger.warning(
                "the logging handler %r missed %d records, because another thread kept it busy; put it behind a "
                "QueueHandler",
                self._handler,
                dropped,
            )


class _Diversion:
    """A logger's first filter. On the library's loops, it handles each record itself, through :func:`without_waiting`.

    It has no effect on any other thread, so it also suits a logger that the application shares, such as asyncio's.
    """

    def __init__(self, source: logging.Logger) -> None:
        self._source = source

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the logger still has to handle the record."""
        stand_in = without_waiting(self._source)
        if stand_in is self._source:
            return True
        filters = self._source.filters
        # Keep only the filters after this one, because any that were inserted before it have already run.
        stand_in.filters = filters[filters.index(self) + 1 :]
        # The next lines repeat the end of `Logger.handle` instead of calling that method. On Python 3.13.4 and 3.13.5,
        # a nested call of `Logger.handle` would drop the record.
        if result := stand_in.filter(record):
            stand_in.callHandlers(result if isinstance(result, logging.LogRecord) else record)
        return False


def protect(source: logging.Logger) -> None:
    """Keep the library's loops from waiting for the handlers of a logger's records. Idempotent."""
    if source.filters == other_filters(source.filters):
        source.filters.insert(0, _Diversion(source))


def other_filters(filters: list[Any]) -> list[Any]:
    """Return a logger's filters without the one that :func:`protect` adds."""
    return [one for one in filters if not isinstance(one, _Diversion)]


def without_waiting(source: logging.Logger) -> logging.Logger:
    """On the library's loops, return a copy of a logger that postpones records for busy handlers; elsewhere, itself.

    The copy's ``callHandlers`` is still that of the logger's class, which error trackers patch.
    """
    busy = _of_running_loop()
    if busy is None:
        return source
    backlogs = [busy.backlog_of(handler) for handler in _handlers_of(source)]
    stand_in = object.__new__(type(source))
    vars(stand_in).update(vars(source), handlers=backlogs, propagate=False)
    return stand_in


def _handlers_of(source: logging.Logger | None) -> Iterator[logging.Handler]:
    while source is not None:
        yield from source.handlers
        source = source.parent if source.propagate else None


def _of_running_loop() -> BusyHandlers | None:
    return cast("BusyHandlers | None", getattr(asyncio._get_running_loop(), "busy_handlers", None))


def is_in_log_handler() -> bool:
    """Return whether the caller is a logging handler on one of the library's loops, and so must not wait for a call."""
    busy = _of_running_loop()
    return busy is not None and busy.running > 0
