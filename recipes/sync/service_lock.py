"""``svc.lock`` of the blocking service. The bridge releases it wherever an interrupt arrives."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, NoReturn, TypeVar, cast

from recipes._core.with_statement import watched
from recipes.service.declarations.service_lock import BaseServiceLock, LockEntry
from recipes.sync.bridge import entering, leave, wrap

if TYPE_CHECKING:
    from recipes.sync.locks.fencing import Held

T = TypeVar("T")


class ServiceLock(BaseServiceLock):
    """The lock of a blocking service, for a ``with`` statement."""

    def __enter__(self) -> Held:
        entry = LockEntry(self._spec, self._entered)
        undoable = entering(self, entry)
        try:
            held = wrap(undoable.run())
            entry.call.begin(held)
            return cast("Held", held)
        except BaseException:
            undoable.abandon()
            raise

    @watched
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._callers_entry(), kind, error, traceback)

    def run(self, body: Callable[[object], T]) -> T:
        """Call ``body(held)`` on this thread."""
        with self as held:
            return body(held)

    if not TYPE_CHECKING:  # a type checker should still reject it

        def __aenter__(self, *_: object) -> NoReturn:
            raise TypeError(f"this service is blocking: write `with {self!r}`, or import Service from recipes")

        __aexit__ = __aenter__
