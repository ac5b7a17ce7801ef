"""The blocking proxies of :mod:`recipes.cache`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import cache as source
from recipes.sync.bridge import advance, answering, call, inner_client, run
from recipes.sync.lifecycle import Openable, Reader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import timedelta
    from typing import Self

    from recipes.cache import CacheChange
    from recipes.client.types import KeyValue
    from recipes.sync.client import Client


class Changes(Reader):
    """The differences of a cache, one at a time; an iterator made by :meth:`Cache.changes`."""

    _inner: source.Changes

    def next(self, *, timeout: float | timedelta | None = None) -> CacheChange:
        """Return the next difference.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopIteration: it was closed, or the cache was.
            ClientError: the servers refused to tell more.
        """
        return run(self._inner.next(timeout=timeout))

    def __next__(self) -> CacheChange:
        return advance(self._inner)

    def close(self) -> None:
        """End it; a waiting reader sees its end. May be called again."""
        call(self._inner.close)


class Cache(Openable):
    """All keys below a prefix, in memory; read like a dict from key to key-value.

    Args:
        client: The client.
        prefix: Where the keys are; ``"app"`` and ``"app/"`` both mean the keys below ``app/``, and never ``apple``.
            Empty for all keys of the client's namespace.

    ::

        with Cache(kv, "app") as cache:
            print(cache["app/color"].text, len(cache))
            for change in cache.changes():
                print(change.kind, change.key)
    """

    _inner: source.Cache

    def __init__(self, client: Client, prefix: str | bytes = "") -> None:
        self._inner = call(source.Cache, inner_client(client), prefix)

    @property
    def prefix(self) -> str:
        """Where the keys are; ``"app"`` and ``"app/"`` both mean the keys below ``app/``, and never ``apple``.

        Empty for all keys of the client's namespace.
        """
        return self._inner.prefix

    def __getitem__(self, key: str) -> KeyValue:
        return call(self._inner.__getitem__, key)

    def __contains__(self, key: str) -> bool:
        return call(self._inner.__contains__, key)

    def __iter__(self) -> Iterator[str]:
        return call(self._inner.__iter__)

    def __len__(self) -> int:
        return call(self._inner.__len__)

    def get(self, key: str) -> KeyValue | None:
        """Return a key-value, None when there is no such key."""
        return call(self._inner.get, key)

    def keys(self) -> list[str]:
        """Return all keys in order."""
        return call(self._inner.keys)

    def values(self) -> list[KeyValue]:
        """Return all key-values in the order of their keys."""
        return call(self._inner.values)

    def items(self) -> list[tuple[str, KeyValue]]:
        """Return all keys, each with its key-value, in order."""
        return call(self._inner.items)

    @property
    def revision(self) -> int:
        """The revision of the last change that the cache has seen, or of its listing."""
        return call(lambda: self._inner.revision)

    @property
    def stale_seconds(self) -> float:
        """For how long the cache has been out of touch with the servers; 0 while it is in touch."""
        return call(lambda: self._inner.stale_seconds)

    def changes(self) -> Changes:
        """Return an iterator of what changes from now on; each reader takes its own, and may just drop it."""
        return cast("Changes", self._wrap(call(self._inner.changes)))

    def wait_for(self, condition: Callable[[Cache], bool], *, timeout: float | timedelta | None = None) -> Cache:
        """Wait until a condition holds, looking at each change.

        To read one's own write: ``cache.wait_for(lambda cache: cache.revision >= result.revision)``.

        Args:
            condition: What to wait for.
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it did not come true in time.
            ClientError: the servers refused to tell more.
        """
        return cast("Cache", self._wrap(run(self._inner.wait_for(answering(condition), timeout=timeout))))

    def open(self) -> Self:
        """List the keys and begin to follow.

        Raises:
            ClientError: the servers could not be asked.
        """
        return cast("Self", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """Stop following; what is there stays readable, and readers of changes see their end."""
        run(self._inner.close())


class CacheView(Openable):
    """What a cache holds, seen as something else than keys. Usable while the servers are away.

    Args:
        name: What it is a view of.
        cache: The keys.
    """

    _inner: source.CacheView

    @property
    def stale_seconds(self) -> float:
        """For how long the view has been out of touch with the servers; 0 while it is in touch."""
        return call(lambda: self._inner.stale_seconds)

    def wait_for(self, condition: Callable[[Self], bool], *, timeout: float | timedelta | None = None) -> Self:
        """Wait until a condition holds, looking at each change.

        Args:
            condition: Given the view, returns whether it is as wanted.
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it did not come true in time.
            ClientError: the servers refused to tell more.
        """
        return cast("Self", self._wrap(run(self._inner.wait_for(answering(condition), timeout=timeout))))

    def open(self) -> Self:
        """List what is there and begin to follow.

        Raises:
            ClientError: the servers could not be asked.
        """
        return cast("Self", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """Stop following; what is there stays readable."""
        run(self._inner.close())
