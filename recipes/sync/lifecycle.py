"""The blocking proxies of :mod:`recipes._base.lifecycle`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes._base import lifecycle as source
from recipes.sync.bridge import BlockingProxy, call, enter, leave, run

if TYPE_CHECKING:
    from types import TracebackType
    from typing import Self


class Openable(BlockingProxy):
    """Something that works between :meth:`open` and :meth:`close`; ``with`` calls both."""

    _inner: source.Openable

    def open(self) -> Self:
        """Begin; return the object itself."""
        return cast("Self", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """End it."""
        run(self._inner.close())

    def __enter__(self) -> Self:
        return cast("Self", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)


class Reader(BlockingProxy):
    """An iterator that needs no opening; ``with`` calls :meth:`close` at the end."""

    _inner: source.Reader

    def close(self) -> None:
        """End it; a waiting reader sees its end. May be called again."""
        call(self._inner.close)

    def __iter__(self) -> Self:
        return self

    def __enter__(self) -> Self:
        return cast("Self", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
