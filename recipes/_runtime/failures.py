"""Classifies and describes what the application's code has raised, which can be any exception."""

from __future__ import annotations

import asyncio
from typing import Any

EXITS = (KeyboardInterrupt, SystemExit, GeneratorExit)
"""These end the program or close a coroutine, so the library lets them pass."""


def is_interruption(error: BaseException) -> bool:
    """Return whether an exception must end the running task, because it is an exit or the task's own cancellation.

    Any other exception is a failure of the code that raised it. That includes a class that derives only from
    ``BaseException``, and the ``CancelledError`` of something else that the code has awaited.
    """
    if isinstance(error, asyncio.CancelledError):
        task = asyncio.current_task()
        return task is None or task.cancelling() > 0
    return isinstance(error, EXITS)


def is_for_caller(error: BaseException) -> bool:
    """Return whether an exception is designed to pass every ``except Exception`` on its way to a caller.

    Examples are ``gevent.Timeout``, ``GreenletExit``, the outcome of ``pytest.fail``, and what signal handlers raise.
    The library treats one as an ordinary failure only in the background, where there is no caller.
    """
    return not isinstance(error, Exception | asyncio.CancelledError)


def failure_of(task: asyncio.Task[Any]) -> BaseException | None:
    """Return the exception that has ended a task, or None if the task has returned or was itself cancelled."""
    try:
        return task.exception()
    except asyncio.CancelledError as error:
        return None if task.cancelling() else error


def error_text(error: BaseException) -> str:
    """Return ``str(error)``, or a placeholder if that raises."""
    try:
        return str(error)
    except Exception:
        return "<str() failed>"


def describe_error(error: BaseException) -> str:
    """Return an exception's type and text, even if its ``__str__`` raises.

    >>> describe_error(KeyError("id"))
    "KeyError: 'id'"
    """
    return f"{type(error).__name__}: {error_text(error)}"
