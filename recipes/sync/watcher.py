"""The blocking proxies of :mod:`recipes.client.watcher`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes.client import watcher as source
from recipes.sync.bridge import advance, call, enter, run
from recipes.sync.lifecycle import Reader

if TYPE_CHECKING:
    from datetime import timedelta
    from typing import Self

    from recipes.client.types import WatchEvent


class Watcher(Reader):
    """Events of a key or range, one at a time: an iterator, made by ``Client.watch``.

    It runs from the moment it is made. Close it, or use ``with``, when you stop before its end; dropping it has
    the same effect. It ends only by :meth:`close` or an error; outages are waited out.

    ::

        with kv.watch("app/", prefix=True) as events:
            for event in events:
                print(event.key, event.value)
    """

    _inner: source.Watcher

    def started(self) -> int:
        """Wait until the watch runs, and return the revision above which every event will be delivered.

        Raises:
            CompactedError: its start was compacted.
            ClientError: the server refused the watch, or it was closed.
            ForkedError: the watch was opened before this process was forked.
        """
        return run(self._inner.started())

    @property
    def interrupted(self) -> bool:
        """Whether the connection is down at present; events come when it is back."""
        return call(lambda: self._inner.interrupted)

    def next(self, timeout: float | timedelta | None = None) -> WatchEvent:
        """Return the next event.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time; the watch goes on.
            CompactedError: events were missed because history was compacted; read anew and watch from there.
            ForkedError: the watch was opened before this process was forked.
            StopIteration: the watcher was closed.
        """
        return run(self._inner.next(timeout))

    def __next__(self) -> WatchEvent:
        return advance(self._inner)

    def rest(self, revision: int) -> list[WatchEvent]:
        """Return the events of a revision that were not read yet, without waiting: they arrive together."""
        return call(self._inner.rest, revision)

    def close(self) -> None:
        """End the watch; a reader waiting for an event sees its end. May be called again."""
        call(self._inner.close)

    def __enter__(self) -> Self:
        return cast("Self", self._wrap(enter(self._inner)))
