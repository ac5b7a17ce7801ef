"""State that a forked child must not share with its parent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from recipes._runtime.event_loops.forking import keep, notice_fork, register_after_fork

T = TypeVar("T")


class PerProcess(Generic[T]):
    """Holds the result of ``create()``, and replaces it in a forked child. ``create`` must do no I/O."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._value = create()
        register_after_fork(self)

    def after_fork(self) -> None:
        """Replace the parent's value, whose queued messages and tasks are not the child's."""
        keep(self._value)
        self._value = self._create()

    def get(self) -> T:
        """Return this process's value."""
        notice_fork()
        return self._value
