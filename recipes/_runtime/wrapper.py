"""Lets packages below :mod:`recipes.sync` accept its blocking objects without importing it."""

from __future__ import annotations

from typing import Protocol, TypeVar

T_co = TypeVar("T_co", covariant=True)


class Blocking(Protocol[T_co]):
    """The type of the object in ``recipes.sync`` that wraps an asynchronous one, such as ``Blocking[Client]``."""

    @property
    def _inner(self) -> T_co: ...


class Wrapper:
    """The base class of those objects."""

    _inner: object

    @staticmethod
    def unwrap(value: object) -> object:
        """Return the asynchronous object behind a blocking one. Any other value is returned unchanged."""
        return value._inner if isinstance(value, Wrapper) else value


def inner_of(blocking: Blocking[T_co]) -> T_co:
    """Return the asynchronous object behind one that is known to be blocking."""
    return blocking._inner
