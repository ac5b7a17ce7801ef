"""An in-memory cache of a key prefix, kept current by a watch, with change notifications.

The cache lists the keys at one revision and watches from there (:mod:`recipes._core.mirror.prefix_mirror`). Reads never
block, even while the cluster is unreachable; ``stale_seconds`` reports how stale they may be.

Changes are coalesced per key. A reader that keeps up sees every change; one that lags sees the difference between the
last value it received and the current one. So a slow reader buffers at most one entry per key and still converges. Use
``Client.watch`` to receive every event.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, Self, TypeAlias
from weakref import ref

from recipes._core.mirror.prefix_mirror import Change, Mirror
from recipes._runtime.arguments import TimeLimit
from recipes._runtime.callables import call_inline
from recipes._runtime.lifecycle import Condition, Openable, Reader, any_thread, optionally_awaited
from recipes.client.client import Client
from recipes.client.internals import outage_note
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.types import KeyValue
from recipes.errors import ClientError

ChangeKind: TypeAlias = Literal["added", "changed", "removed"]


@dataclass(frozen=True, slots=True)
class CacheChange:
    """A change to one cached key.

    Attributes:
        kind: ``added``, ``changed`` or ``removed``.
        item: The current key-value, or the last one if the key was removed.
        previous: The key-value that the reader saw before, or None if the key is new to it.
        revision: The revision at which the cache saw the change.
    """

    kind: ChangeKind
    item: KeyValue
    previous: KeyValue | None
    revision: int

    @property
    def key(self) -> str:
        """The key."""
        return self.item.key


class Changes(Reader):
    """An async iterator of a cache's changes. Created by :meth:`Cache.changes`."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._pending: dict[str, CacheChange] = {}
        self._condition = Condition(
            "two readers share one change iterator, and each would miss changes: give each its own cache.changes()"
        )
        self._closed = False

    def _notify(self, change: CacheChange) -> None:
        before = self._pending.pop(change.key, None)
        if before is not None:
            previous = before.previous
            if change.kind == "removed" and previous is None:
                # The key was added and removed before the reader saw it, so there is nothing to report.
                return
            kind: ChangeKind = "removed" if change.kind == "removed" else "added" if previous is None else "changed"
            change = CacheChange(kind, change.item, previous, change.revision)
        self._pending[change.key] = change
        self._condition.notify_all()

    async def next(self, timeout: float | timedelta | None = None) -> CacheChange:
        """Wait for the next change.

        Args:
            timeout: Seconds to wait. Defaults to no limit.

        Raises:
            TimeoutError: nothing changed within the timeout.
            StopAsyncIteration: the iterator or the cache was closed.
            ClientError: the server rejected the watch.
        """
        async with TimeLimit(
            timeout,
            lambda time: f"nothing changed under {self._cache.prefix!r} in {time}{outage_note(self._cache._client)}",
        ):
            return await self.__anext__()

    async def __anext__(self) -> CacheChange:
        self._cache._mirror.wake()
        while not self._pending:
            if self._closed:
                raise StopAsyncIteration
            await self._condition.wait()
        return self._pending.pop(next(iter(self._pending)))

    @optionally_awaited
    def close(self) -> None:
        """Close the iterator and end any pending iteration. Idempotent."""
        self._closed = True
        self._pending.clear()
        self._cache._readers.discard(ref(self))
        self._condition.notify_all()


class Cache(Openable):
    """An in-memory copy of all keys under a prefix. Reads like a dict from key to key-value.

    Args:
        client: The client.
        prefix: The key prefix. ``"app"`` and ``"app/"`` both match the keys under ``app/``, but not ``apple``. Defaults
            to the client's whole namespace.

    ::

        async with Cache(kv, "app") as cache:
            print(cache["app/color"].text, len(cache))
            async for change in cache.changes():
                print(change.kind, change.key)
    """

    def __init__(self, client: Client, prefix: str | bytes = "") -> None:
        raw = to_bytes(prefix)
        self.prefix = to_text(raw if not raw or raw.endswith(b"/") else raw + b"/")
        self._client = client
        self._cut = len(client.namespace)
        # A value is None only while the key's deletion is being applied.
        self._known: dict[str, KeyValue | None] = {}
        self._count = 0
        # The references are weak, because breaking out of an `async for` loop does not close its reader.
        self._readers: set[ref[Changes]] = set()
        self._condition = Condition()
        self._mirror = Mirror(
            client,
            to_bytes(self.prefix),
            on_change=self._changed,
            on_failed=self._failed,
            on_watching=self._watching,
            subject=f"the view of {self.prefix!r}",
            reported_as=("cache", ""),
            recipe="primitives",
        )

    # Reading the cache

    @any_thread
    def __getitem__(self, key: str) -> KeyValue:
        item = self.get(key)
        if item is None:
            raise KeyError(key)
        return item

    @any_thread
    def __contains__(self, key: str) -> bool:
        return self.get(key) is not None

    @any_thread
    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    @any_thread
    def __len__(self) -> int:
        self._mirror.check_started()
        return self._count

    @any_thread
    def get(self, key: str) -> KeyValue | None:
        """Return a key-value, or None if the key does not exist."""
        self._mirror.check_started()
        return self._known.get(key)

    @any_thread
    def keys(self) -> list[str]:
        """Return all keys in order."""
        return [key for key, _ in self.items()]

    @any_thread
    def values(self) -> list[KeyValue]:
        """Return all key-values, sorted by key."""
        return [item for _, item in self.items()]

    @any_thread
    def items(self) -> list[tuple[str, KeyValue]]:
        """Return all ``(key, key-value)`` pairs, sorted by key."""
        self._mirror.check_started()
        known = self._known.copy()
        return [(key, item) for key in sorted(known) if (item := known[key]) is not None]

    @property
    def revision(self) -> int:
        """The revision of the last change that the cache has seen, or of its initial listing."""
        return self._mirror.published_revision

    @property
    def stale_seconds(self) -> float:
        """Seconds since the cache lost contact with the cluster, or 0 while it is connected."""
        return self._mirror.stale_seconds

    def changes(self) -> Changes:
        """Return an async iterator of future changes. Each reader needs its own; closing it is optional."""
        reader = Changes(self)
        if self._condition.error is not None:
            reader._condition.end(self._condition.error)
        self._readers.add(ref(reader, self._readers.discard))
        return reader

    async def wait_for(self, condition: Callable[[Cache], bool], *, timeout: float | timedelta | None = None) -> Cache:
        """Wait until a condition holds, re-evaluating it after each change.

        To read your own write: ``await cache.wait_for(lambda cache: cache.revision >= result.revision)``.

        Args:
            condition: A predicate that receives the cache.
            timeout: Seconds to wait. Defaults to no limit.

        Raises:
            TimeoutError: the condition was not met within the timeout.
            ClientError: the server rejected the watch.
            RuntimeError: the cache was closed before the condition was met, and there is no timeout.
        """
        self._mirror.wake()
        await self._condition.wait_for(
            lambda: call_inline(condition, self),
            timeout,
            lambda time: f"{self!r}: condition not met in {time}{outage_note(self._client)}",
        )
        return self

    # Applying the changes from the watch

    def _changed(self, changes: list[Change]) -> None:
        updates: dict[str, KeyValue | None] = {}
        for change in changes:
            key = to_text(change.key[self._cut :])
            previous = updates.get(key, self._known.get(key))
            kind: ChangeKind
            if change.new is not None:
                item = updates[key] = KeyValue(change.new, self._cut)
                kind = "added" if previous is None else "changed"
            elif previous is not None:
                item = previous
                updates[key] = None
                kind = "removed"
            else:
                # The key may still be in `_known` as None, if a fork interrupted its deletion. Delete it again.
                updates[key] = None
                continue
            for reader in self._present_readers():
                reader._notify(CacheChange(kind, item, previous, change.revision))
        self._publish(updates)
        self._condition.notify_all()

    def _publish(self, updates: dict[str, KeyValue | None]) -> None:
        """Apply puts and deletions by one atomic call, so that another thread never sees a part of a txn."""
        self._known.update(updates)
        for key, item in updates.items():
            if item is None:
                del self._known[key]
        self._count = len(self._known)

    def _present_readers(self) -> Iterator[Changes]:
        # Iterate over a copy, because other threads may drop readers concurrently.
        for reference in tuple(self._readers):
            reader = reference()
            if reader is not None:
                yield reader

    def _watching(self) -> None:
        self._condition.resume()

    def _failed(self, error: ClientError) -> None:
        for reader in self._present_readers():
            reader._condition.end(error)
        self._condition.end(error)

    # Opening and closing the cache

    async def open(self) -> Self:
        """Load the keys and start watching.

        Raises:
            ClientError: the request was rejected or the cluster is unreachable.
        """
        await self._mirror.start()
        return self

    async def close(self) -> None:
        """Stop watching and end all change iterators. The cached keys stay readable."""
        for reader in self._present_readers():
            reader.close()
        self._condition.close(repr(self))
        await self._mirror.close()

    def __repr__(self) -> str:
        return f"Cache({self.prefix!r}, {self._count} keys, revision={self._mirror.revision})"


class CacheView(Openable):
    """Base class for typed views of a cache. A view stays readable while the cluster is unreachable.

    Args:
        name: The name of the viewed resource.
        cache: The underlying cache.
    """

    def __init__(self, name: str, cache: Cache) -> None:
        self._name = name
        self._cache = cache

    @property
    def stale_seconds(self) -> float:
        """Seconds since the view lost contact with the cluster, or 0 while it is connected."""
        return self._cache.stale_seconds

    async def wait_for(self, condition: Callable[[Self], bool], *, timeout: float | timedelta | None = None) -> Self:
        """Wait until a condition holds, re-evaluating it after each change.

        Args:
            condition: A predicate that receives the view.
            timeout: Seconds to wait. Defaults to no limit.

        Raises:
            TimeoutError: the condition was not met within the timeout.
            ClientError: the server rejected the watch.
        """
        await self._cache.wait_for(lambda _: call_inline(condition, self), timeout=timeout)
        return self

    async def open(self) -> Self:
        """Load the current state and start watching.

        Raises:
            ClientError: the request was rejected or the cluster is unreachable.
        """
        await self._cache.open()
        return self

    async def close(self) -> None:
        """Stop watching. The view stays readable."""
        await self._cache.close()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self._cache!r})"
