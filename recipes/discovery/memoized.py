"""Memoizes a value that is computed from a service's instances, so that a pick need not compute it again."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from recipes._base.instance import Instance

T = TypeVar("T")


class Memoized(Generic[T]):
    """Caches a value derived from the instances. A view passes the same tuple until it changes."""

    def __init__(self, derive: Callable[[Sequence[Instance]], T]) -> None:
        self._derive = derive
        self._last: tuple[Sequence[Instance], T] | None = None

    def of(self, instances: Sequence[Instance]) -> T:
        """Return the value for these instances."""
        last = self._last
        may_have_changed = not isinstance(instances, tuple)
        if last is None or last[0] is not instances or may_have_changed:
            last = (instances, self._derive(instances))
            self._last = last
        return last[1]
