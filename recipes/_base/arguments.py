"""Checks of arguments: a wrong one is refused where it is given, with its name and what to give instead.

Also what two arguments mean everywhere: ``timeout=``, seconds above 0, for ever when None, with a sentence for when
they have passed; and ``owner=``, who this process is, written into keys for people who look at them.
"""

from __future__ import annotations

import asyncio
import getpass
import math
import os
import socket
from collections.abc import Callable
from datetime import timedelta
from types import TracebackType
from typing import TypeVar, overload

from recipes.errors import AcquireTimeoutError, WaitTimeoutError

C = TypeVar("C")

UNIQUE_BYTES = 4
"""Random bytes that tell apart what one process makes."""


def whole_number(name: str, value: int, *, least: int = 1, most: int | None = None) -> int:
    """Return ``value`` if it is a whole number from ``least`` to ``most``.

    Raises:
        TypeError: it is no whole number.
        ValueError: it is too small or too large.

    >>> whole_number("shards", 8)
    8
    >>> whole_number("shards", 0)
    Traceback (most recent call last):
    ValueError: shards=0: give a whole number from 1 on
    """
    expected = f"give a whole number from {least} " + ("on" if most is None else f"to {most}")
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{name}={value!r}: {expected}")
    if value < least or (most is not None and value > most):
        raise ValueError(f"{name}={value}: {expected}")
    return value


def number(name: str, value: float, *, zero: bool = False, most: float | None = None, unit: str = "") -> float:
    """Return ``value`` if it is a finite number above 0 (with ``zero`` also 0), and at most ``most``.

    Args:
        name: The argument's name.
        value: What was given.
        zero: Whether 0 will do.
        most: The largest that will do.
        unit: What it counts, for the message.

    Raises:
        TypeError: it is no number.
        ValueError: it is out of range.

    >>> number("interval", 0.5, unit="seconds")
    0.5
    >>> number("interval", -1, unit="seconds", zero=True)
    Traceback (most recent call last):
    ValueError: interval=-1: give seconds, 0 or more
    """
    expected = f"give {unit or 'a number'}" + (", 0 or more" if zero else " above 0")
    if most is not None:
        expected += f", at most {most:g}"
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise TypeError(f"{name}={value!r}: {expected}")
    if not math.isfinite(value) or value < 0 or (value == 0 and not zero) or (most is not None and value > most):
        raise ValueError(f"{name}={value}: {expected}")
    return value


@overload
def in_seconds(value: float | timedelta) -> float: ...


@overload
def in_seconds(value: None) -> None: ...


def in_seconds(value: float | timedelta | None) -> float | None:
    """Return a ``timedelta`` as seconds, and anything else as it is, unchecked."""
    return value.total_seconds() if isinstance(value, timedelta) else value


def duration(name: str, value: float | timedelta, *, zero: bool = False, most: float | None = None) -> float:
    """Return seconds or a ``timedelta`` as seconds, checked as by :func:`number`.

    >>> duration("delay", timedelta(minutes=2))
    120.0
    """
    return number(name, in_seconds(value), zero=zero, most=most, unit="seconds")


def whole_seconds(name: str, value: int | timedelta, *, least: int = 1, most: int | None = None) -> int:
    """Return whole seconds or a ``timedelta`` as seconds, checked as by :func:`whole_number`.

    >>> whole_seconds("ttl", timedelta(milliseconds=2500))
    Traceback (most recent call last):
    ValueError: ttl=2.5 s: give whole seconds
    """
    if isinstance(value, timedelta):
        if value.microseconds:
            raise ValueError(f"{name}={value.total_seconds()} s: give whole seconds")
        value = int(value.total_seconds())
    return whole_number(name, value, least=least, most=most)


def plain_name(what: str, name: str) -> str:
    """Return ``name`` if it can be one part of a key: text, not empty, without slashes.

    Names without slashes never lie below one another, so "mail" and "mail/urgent" cannot be mixed up.

    Raises:
        TypeError: it is no text.
        ValueError: it is empty or has a slash.

    >>> plain_name("queue", "mail/urgent")
    Traceback (most recent call last):
    ValueError: queue name 'mail/urgent': give a name without slashes
    """
    if not isinstance(name, str):
        raise TypeError(f"{what} name {name!r}: give text")
    if not name or "/" in name:
        raise ValueError(f"{what} name {name!r}: give a name without slashes")
    return name


def check_client(client: C) -> C:
    """Return the client if it is one.

    Raises:
        TypeError: it is something else, such as a name.

    >>> check_client("jobs/nightly")
    Traceback (most recent call last):
    TypeError: client='jobs/nightly': give the client first, then the name: Lock(kv, "name")
    """
    if isinstance(getattr(client, "namespace", None), bytes) and hasattr(client, "_core"):
        return client
    if hasattr(client, "_inner"):
        raise TypeError(f"client={client!r}: this one blocks: take the recipe from recipes.sync too")
    raise TypeError(f'client={client!r}: give the client first, then the name: Lock(kv, "name")')


def check_timeout(timeout: float | timedelta | None) -> float | None:
    """Return a number of seconds to wait if it is one.

    Raises:
        TypeError: it is no number.
        ValueError: it is not above 0.

    >>> check_timeout(0)
    Traceback (most recent call last):
    ValueError: timeout=0: give seconds above 0
    """
    return None if timeout is None else duration("timeout", timeout)


class TimeLimit:
    """Limits the body's time: ``async with TimeLimit(timeout, lambda time: f"nothing came in {time}"):``.

    Timeouts that the body itself raises, such as the deadline of a call, pass through.

    Args:
        timeout: Seconds; no limit when None.
        sentence: Given the time as text, returns what to say when it has passed.
        error: What to raise then.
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
        except TimeoutError:  # only its own: the body's errors are not raised here
            raise self._error(self._sentence(f"{self._timeout:g} s")) from None


def author() -> str:
    """Return who runs this process: ``user@host``."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError, ImportError):  # a container without a passwd file, Windows without USERNAME
        user = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    return f"{user}@{socket.gethostname()}"


def default_owner() -> str:
    """Return who this process is: ``host:pid``."""
    return f"{socket.gethostname()}:{os.getpid()}"


def unique_owner(owner: str | None = None) -> str:
    """Return a name that nobody else has, which begins with ``owner``, by default :func:`default_owner`."""
    return f"{default_owner() if owner is None else owner}-{os.urandom(UNIQUE_BYTES).hex()}"
