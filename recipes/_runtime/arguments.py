"""Argument validation: errors are raised at the call site and name the argument and the expected value.

Also implements two common arguments: ``timeout=`` (positive seconds, or None for no limit) and ``owner=`` (this
process's identity, stored in keys for operators).
"""

from __future__ import annotations

import asyncio
import getpass
import math
import os
import socket
from collections.abc import Callable, Iterable
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from recipes._runtime.enum_names import check_one_spelling
from recipes.errors import AcquireTimeoutError, WaitTimeoutError

if TYPE_CHECKING:
    from uuid import UUID

C = TypeVar("C")
T = TypeVar("T")

UNIQUE_BYTES = 4
"""Random bytes that make owner names unique within a process."""

ID_BYTES_MAX = 4096
"""The maximum length of an id, which keeps requests small.

A claim request contains one id eight times, and a trim request may contain a hundred ids.
"""


def whole_number(name: str, value: int, *, least: int = 1, most: int | None = None) -> int:
    """Validate and return an integer from ``least`` to ``most``.

    Raises:
        TypeError: the value is not an integer.
        ValueError: the value is out of range.

    >>> whole_number("shards", 8)
    8
    >>> whole_number("shards", 0)
    Traceback (most recent call last):
    ValueError: shards=0: expected an integer of at least 1
    """
    is_integer = isinstance(value, int) and not isinstance(value, bool)
    if is_integer and value >= least and (most is None or value <= most):
        return value
    expected = "expected an integer " + (f"of at least {least}" if most is None else f"from {least} to {most}")
    if not is_integer:
        raise TypeError(f"{name}={value!r}: {expected}")
    raise ValueError(f"{name}={value}: {expected}")


def number(name: str, value: float, *, zero: bool = False, most: float | None = None, unit: str = "") -> float:
    """Validate and return a finite, positive number.

    Args:
        zero: Also accept 0.
        most: The inclusive upper bound.
        unit: The unit, for the error message.

    Raises:
        TypeError: the value is not a number.
        ValueError: the value is out of range.

    >>> number("interval", 0.5, unit="seconds")
    0.5
    >>> number("interval", -1, unit="seconds", zero=True)
    Traceback (most recent call last):
    ValueError: interval=-1: expected seconds, 0 or more
    """
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if is_number:
        is_too_small = value < 0 if zero else value <= 0
        is_too_large = most is not None and value > most
        if math.isfinite(value) and not is_too_small and not is_too_large:
            return value
    expected = f"expected {unit or 'a number'}" + (", 0 or more" if zero else " above 0")
    if most is not None:
        expected += f", at most {most:g}"
    if not is_number:
        raise TypeError(f"{name}={value!r}: {expected}")
    raise ValueError(f"{name}={value}: {expected}")


@overload
def in_seconds(value: float | timedelta) -> float: ...


@overload
def in_seconds(value: None) -> None: ...


def in_seconds(value: float | timedelta | None) -> float | None:
    """Convert a ``timedelta`` to seconds; return other values unchanged and unvalidated."""
    return value.total_seconds() if isinstance(value, timedelta) else value


def duration(name: str, value: float | timedelta, *, zero: bool = False, most: float | None = None) -> float:
    """Return seconds or a ``timedelta`` as seconds, checked as by :func:`number`.

    >>> duration("delay", timedelta(minutes=2))
    120.0
    """
    return number(name, in_seconds(value), zero=zero, most=most, unit="seconds")


def whole_seconds(name: str, value: float | timedelta, *, least: int = 1, most: int | None = None) -> int:
    """Return a whole number or a ``timedelta`` as an integer of seconds, validated by :func:`whole_number`.

    >>> whole_seconds("ttl", timedelta(milliseconds=2500))
    Traceback (most recent call last):
    ValueError: ttl=2.5 s: expected whole seconds
    """
    if isinstance(value, timedelta):
        if value.microseconds:
            raise ValueError(f"{name}={value.total_seconds()} s: expected whole seconds")
        value = int(value.total_seconds())
    elif isinstance(value, float) and value.is_integer():
        value = int(value)
    return whole_number(name, cast(int, value), least=least, most=most)


class _Omitted:
    """A default that signatures show as None, and that can be distinguished from an explicit None."""

    def __repr__(self) -> str:
        return "None"


OMITTED: Any = _Omitted()


class Undeclared(int):
    """A default that can be distinguished from the same number passed explicitly."""


class UndeclaredFlag(Undeclared):
    """A default that signatures and messages show as a ``bool``, which cannot be subclassed."""

    def __repr__(self) -> str:
        return repr(bool(self))


def as_tuple(values: Iterable[T]) -> tuple[T, ...]:
    """Return the elements of a list argument. A string in its place is one element.

    >>> as_tuple(["blue", "green"]), as_tuple("blue"), as_tuple("")
    (('blue', 'green'), ('blue',), ())
    """
    if isinstance(values, str | bytes) and values:
        return (cast(T, values),)
    return tuple(values)


def plain_name(what: str, name: str, *, rejects_enum: bool = True) -> str:
    """Validate and return a key segment: a non-empty string without slashes.

    Such names cannot nest, so the keys of "mail" never overlap those of "mail/urgent".

    Args:
        rejects_enum: Whether to reject an enum member whose ``str()`` differs from its value. Pass False if the keys
            always use the value.

    Raises:
        TypeError: the name is not a string.
        ValueError: the name is empty or contains a slash.

    >>> plain_name("queue", "mail/urgent")
    Traceback (most recent call last):
    ValueError: queue name 'mail/urgent': expected a name without slashes
    """
    if not isinstance(name, str):
        raise TypeError(f"{what} name {name!r}: expected a string")
    if not name or "/" in name:
        raise ValueError(f"{what} name {name!r}: expected a name without slashes")
    if type(name) is not str and rejects_enum:
        check_one_spelling(f"{what} name", name)
    return name


def id_text(id: str | int | UUID) -> str:
    """Validate the id of a message or a job and return it as text, so that 7 and "7" are the same id.

    Raises:
        TypeError: the id has another type.
        ValueError: the id is empty, contains a slash or is too long.

    >>> id_text(7)
    '7'
    """
    if isinstance(id, str):
        if not id or "/" in id:
            raise ValueError(f"id={id!r}: expected a name without slashes")
        if len(id.encode("utf-8", "surrogateescape")) > ID_BYTES_MAX:
            raise ValueError(f"id={id[:40]!r}...: must be at most {ID_BYTES_MAX} bytes; hash a longer id")
        return id
    # The import is local, because kvctl loads this module at every start and should start quickly.
    from uuid import UUID

    if isinstance(id, bool) or not isinstance(id, int | UUID):
        raise TypeError(f"id: expected a str, an int or a UUID, not {type(id).__name__}; convert it with str()")
    return str(id)


def check_client(client: C) -> C:
    """Validate and return an asynchronous client.

    Raises:
        TypeError: the argument is something else, such as a name.

    >>> check_client("jobs/nightly")
    Traceback (most recent call last):
    TypeError: client='jobs/nightly': pass the client first, then the name: Lock(kv, "name")
    """
    if hasattr(client, "rpc"):
        return client
    if hasattr(client, "_inner"):
        raise TypeError(f"client={client!r} is a blocking client: import the recipe from recipes.sync too")
    raise TypeError(f'client={client!r}: pass the client first, then the name: Lock(kv, "name")')


def check_timeout(timeout: float | timedelta | None) -> float | None:
    """Validate an optional timeout and return it in seconds.

    Raises:
        TypeError: the timeout is not a number.
        ValueError: the timeout is not positive.

    >>> check_timeout(0)
    Traceback (most recent call last):
    ValueError: timeout=0: expected seconds above 0
    """
    return None if timeout is None else duration("timeout", timeout)


class TimeLimit:
    """A timeout with a custom error: ``async with TimeLimit(timeout, lambda time: f"no event in {time}"):``.

    Timeouts raised by the body itself, such as a request deadline, propagate unchanged.

    Args:
        timeout: Seconds, or None for no limit.
        sentence: Builds the error message from the formatted timeout.
        error: The exception class to raise.
    """

    __slots__ = ("_error", "_limit", "_sentence", "_timeout")

    def __init__(
        self,
        timeout: float | timedelta | None,
        sentence: Callable[[str], str],
        error: type[WaitTimeoutError | AcquireTimeoutError] = WaitTimeoutError,
    ) -> None:
        self._timeout = check_timeout(timeout)
        self._limit = asyncio.timeout(self._timeout)
        self._sentence = sentence
        self._error = error

    async def __aenter__(self) -> None:
        await self._limit.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self._limit.__aexit__(kind, error, traceback)
        except TimeoutError:
            # Replace the TimeoutError with a descriptive error. The TimeoutError always means that this time limit
            # expired, because `__aexit__` does not re-raise the body's errors.
            raise self._error(self._sentence(f"{self._timeout:g} s")) from None


def author() -> str:
    """Return the user running this process, as ``user@host``."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError, ImportError):
        # The user has no name in a container without a passwd entry, or on Windows without USERNAME.
        user = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    return f"{user}@{socket.gethostname()}"


def default_owner() -> str:
    """Return this process's identity, as ``host:pid``."""
    return f"{socket.gethostname()}:{os.getpid()}"


def unique_owner(owner: str | None = None) -> str:
    """Return a unique name that starts with ``owner``, which defaults to :func:`default_owner`."""
    return f"{default_owner() if owner is None else owner}-{os.urandom(UNIQUE_BYTES).hex()}"
