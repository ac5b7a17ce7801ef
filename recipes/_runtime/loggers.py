"""The library's loggers. Every module gets its logger here, so that no log call has to escape its arguments.

Ids, names, keys and error texts come from users. In a record, their line breaks and control characters are escaped, so
they can neither forge a log line nor control a terminal. Records without such characters are left as they are.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterator, Mapping
from functools import cache
from numbers import Number
from typing import Any

from kvserver.system.textfile import readable
from kvserver.system.tracebacks import format_traceback
from recipes._runtime.busy_handlers import other_filters, protect, without_waiting

_EXTRA = 8
"""The position of ``extra`` among the arguments of ``Logger.makeRecord``."""


_FOREIGN_NAMES = ("asyncio", "hpack.hpack", "hpack.table", "kvserver.security.expiry", "kvserver.wire.client")
"""The loggers of the other packages whose code runs on the library's loops."""


for _name in _FOREIGN_NAMES:
    protect(logging.getLogger(_name))


def get_logger(name: str) -> logging.Logger:
    """Return the standard logger of a name, set up to escape the text in its records.

    Its ``extra`` fields yield to those that the application's record factory sets. ``logging`` raises ``KeyError`` for
    such a collision, which would stop a worker. On the library's loops, it does not wait long for a busy handler.
    """
    logger = logging.getLogger(name)

    def make_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        fields: Mapping[str, object] = {}
        # `Logger._log` passes all arguments by position, so `extra` is in `args`.
        if len(args) > _EXTRA:
            fields = args[_EXTRA] or {}
            args = (*args[:_EXTRA], None, *args[_EXTRA + 1 :])
        record = type(logger).makeRecord(logger, *args, **kwargs)
        for key, value in fields.items():
            vars(record).setdefault(key, readable(value) if isinstance(value, str) else value)
        _escape_message(record)
        _escape_traceback(record)
        return record

    vars(logger)["makeRecord"] = make_record
    protect(logger)
    return logger


@cache
def for_recipe(logger: logging.Logger, recipe: str) -> logging.Logger:
    """Return a view of a logger whose records also belong to a recipe's logger.

    This is for code that several recipes share, and for the parts of ``Service`` that serve one recipe.

    Args:
        logger: The records keep its name, and its own level, filters and handlers come first.
        recipe: The recipe's package, such as ``"jobs"``, or ``""`` for none.
    """
    if not recipe:
        return logger
    # The view keeps the methods of a class that the application has installed with ``logging.setLoggerClass``.
    view: type[_RecipeView] = type("RecipeView", (_RecipeView, type(logger)), {})
    return view(logger, logging.getLogger(f"recipes.{recipe}"))


class _RecipeView(logging.Logger):
    """A view of a logger that also has a recipe's logger among its ancestors, directly below ``recipes``.

    A logger has one parent, but a record may belong to two, such as ``recipes.functions`` and ``recipes.jobs``.
    """

    __slots__ = ("_recipe",)

    def __init__(self, logger: logging.Logger, recipe: logging.Logger) -> None:
        # The view shares the logger's attribute dict, so that later changes to the logger apply to the view too.
        self.__dict__ = vars(logger)
        self._recipe = recipe

    @property
    def filters(self) -> list[Any]:  # type: ignore[override]
        """The application's filters. The library's own would pass the record to the logger instead of this view."""
        return other_filters(vars(self)["filters"])

    def _lineage(self) -> Iterator[logging.Logger]:
        """Yield the loggers that a record passes before it reaches ``recipes``."""
        logger: logging.Logger | None = self
        while logger is not None and logger is not self._recipe.parent:
            yield logger
            logger = logger.parent
        yield self._recipe

    def getEffectiveLevel(self) -> int:  # noqa: N802
        return next((one.level for one in self._lineage() if one.level), self._recipe.getEffectiveLevel())

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        """Bypass the logger's cache, since the result differs between its views."""
        return not self.disabled and level > self.manager.disable and level >= self.getEffectiveLevel()

    def callHandlers(self, record: logging.LogRecord) -> None:  # noqa: N802
        """Call each handler once, in one call of the standard method, which error trackers patch."""
        merged = logging.Logger(self.name)
        merged.parent = self._recipe.parent
        for logger in self._lineage():
            merged.handlers += [handler for handler in logger.handlers if handler not in merged.handlers]
            if not logger.propagate:
                merged.propagate = False
                break
        without_waiting(merged).callHandlers(record)


def _escape_message(record: logging.LogRecord) -> None:
    try:
        message = record.getMessage()
    except Exception:
        # An argument's `__str__` has raised. The logging handler will get the same error, and report it.
        return
    if message.isprintable():
        return
    # Escape the template and the arguments separately, because error trackers group records by their template.
    if isinstance(record.args, tuple):
        record.msg = readable(str(record.msg))
        record.args = tuple(value if isinstance(value, Number) else _Escaped(value) for value in record.args)
    else:
        record.msg = readable(message)
        record.args = ()


def _escape_traceback(record: logging.LogRecord) -> None:
    """Set the text that formatters print for the exception. ``exc_info`` stays intact for error trackers."""
    error = record.exc_info[1] if record.exc_info else None
    if error is None:
        return
    escaped = format_traceback(error)
    if escaped + "\n" != "".join(traceback.format_exception(error)):
        record.exc_text = escaped


class _Escaped:
    """An argument of a log message that is escaped under both ``%s`` and ``%r``."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __str__(self) -> str:
        return readable(str(self._value))

    def __repr__(self) -> str:
        return readable(repr(self._value))
