"""The exceptions of the table. Most of them also mean something to Python, to asyncio or to the library."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator

import pytest

import recipes
from recipes._runtime.lifecycle import ClosedError
from tests.support.waiting import eventually


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise AttributeError("reason")


class UnprintableValueError(UnprintableError, ValueError):
    """Pydantic and the library read the text of a ``ValueError``."""


class DeadlinePassed(BaseException):
    """Passes every ``except Exception``."""


ERRORS: dict[str, Callable[[], BaseException]] = {
    "KeyError": KeyError,  # This ordinary exception is the baseline for the others.
    "StopIteration": StopIteration,
    "StopAsyncIteration": StopAsyncIteration,
    "CancelledError": asyncio.CancelledError,
    "TimeoutError": TimeoutError,
    "ExceptionGroup": lambda: ExceptionGroup("steps", [StopAsyncIteration(), TimeoutError()]),
    "UnavailableError": lambda: recipes.UnavailableError("another cluster is unreachable"),
    "CompactedError": lambda: recipes.CompactedError(1),
    "SessionLostError": lambda: recipes.SessionLostError("another session was lost"),
    "ClosedError": lambda: ClosedError("another client is closed"),
    "UnprintableError": UnprintableError,
    "UnprintableValueError": UnprintableValueError,
    "DeadlinePassed": DeadlinePassed,
}


def subject_of(name: str) -> str:
    """Return what to call the recipe or function that raises a fault, in a test that runs all faults concurrently."""
    return f"raises_{name}_"


def is_logged_for(name: str, caplog: pytest.LogCaptureFixture) -> bool:
    """Return whether a warning names the subject of a fault. A cron job logs a lost session only by its text."""
    warnings = "\n".join(record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING)
    return subject_of(name) in warnings or (name == "SessionLostError" and str(ERRORS[name]()) in warnings)


class Faults:
    """Makes the application's code fail. Iterating arms each fault in turn, and yields its name.

    Attributes:
        is_armed: Whether :meth:`trigger` raises.
        raised: How often the current fault was raised.
    """

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self.is_armed = False
        self.raised = 0
        self._caplog = caplog
        self._name = ""

    def __iter__(self) -> Iterator[str]:
        for name in ERRORS:
            print("fault:", name)
            self._name = name
            self._caplog.clear()
            self.raised = 0
            self.is_armed = True
            yield name
            self.is_armed = False
            assert self.raised, "the test did not reach the application's code"
            assert [record for record in self._caplog.records if record.name == "recipes.background"] == []

    @property
    def is_for_caller(self) -> bool:
        """Whether the current fault must reach a caller that waits for the application's code."""
        return ERRORS[self._name] is DeadlinePassed

    def trigger(self, condition: object = True) -> None:
        """Raise the current fault if it is armed and the condition holds."""
        if condition and self.is_armed:
            self.raised += 1
            raise ERRORS[self._name]()

    def trigger_once(self) -> None:
        """Raise the current fault, unless it was raised before."""
        self.trigger(not self.raised)

    def is_logged(self, text: str = "") -> bool:
        """Return whether the current fault was raised, and the library has since logged a warning with this text."""
        return self.raised > 0 and any(
            record.name.startswith("recipes") and record.levelno >= logging.WARNING and text in record.getMessage()
            for record in self._caplog.records
        )

    async def logged(self, text: str = "") -> None:
        """Wait until :meth:`is_logged` is true."""
        await eventually(lambda: self.is_logged(text))
