"""Keys kept in memory: current, readable without asking a server; readers can follow what changes.

The cache lists at a revision and follows from there (:mod:`recipes._core.prefix_mirror`). Reading it never blocks, also
while the servers are away; ``stale_seconds`` says how old it may be.

Changes are told as differences: a reader that keeps up sees every change, and one that lags sees, for each key, the
difference between what it was told last and what is there now. So a slow reader holds one entry a key at most, and
still ends at the truth. Whoever needs each single event watches with ``Client.watch``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, Self, TypeAlias
from weakref import ref

from recipes._base.arguments import TimeLimit
from recipes._base.callables import ask
from recipes._base.lifecycle import Condition, Openable, Reader
from recipes._core.prefix_mirror import Change, Mirror
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.types import KeyValue
from recipes.errors import ClientError

ChangeKind: TypeAlias = Literal["added", "changed", "removed"]


@dataclass(frozen=True, slots=True)
class CacheChange:
    """One difference.

    Attributes:
        kind: What happened.
        item: The key as it is now, or was last.
        previous: What the reader was told before, None when the key is new to it.
        revision: The revision at which the cache saw it.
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
    """The differences of a cache, one at a time; an async iterator made by :meth:`Cache.changes`."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._pending: dict[str, CacheChange] = {}
        self._condition = Condition(
            "two readers share the same changes, and each would miss some: give each its own cache.changes()"
        )
        self._closed = False

    def _tell(self, change: CacheChange) -> None:
        before = self._pending.pop(change.key, None)
        if before is not None:
            previous = before.previous
            if change.kind == "removed" and previous is None:
                return  # it came and went unseen
            kind: ChangeKind = "removed" if change.kind == "removed" else "added" if previous is None else "changed"
            change = CacheChange(kind, change.item, previous, change.revision)
        self._pending[change.key] = change
        self._condition.notify_all()

    async def next(self, *, timeout: float | timedelta | None = None) -> CacheChange:
        """Return the next difference.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopAsyncIteration: it was closed, or the cache was.
            ClientError: the servers refused to tell more.
        """
        async with TimeLimit(timeout, lambda time: f"nothing changed below {self._cache.prefix!r} in {time}"):
            return await self.__anext__()

    async def __anext__(self) -> CacheChange:
        self._cache._mirror.wake()
        while not self._pending:
            if self._closed:
                raise StopAsyncIteration
            await self._condition.wait()
        return self._pending.pop(next(iter(self._pending)))

    def close(self) -> None:
        """End it; a waiting reader sees its end. May be called again."""
        self._closed = True
        self._pending.clear()
        self._cache._readers.discard(ref(self))
        self._condition.notify_all()


class Cache(Openable):
    """All keys below a prefix, in memory; read like a dict from key to key-value.

    Args:
        client: The client.
        prefix: Where the keys are; ``"app"`` and ``"app/"`` both mean the keys below ``app/``, and never ``apple``.
            Empty for all keys of the client's namespace.

    ::

        async with Cache(kv, "app") as cache:
            print(cache["app/color"].text, len(cache))
            async for change in cache.changes():
                print(change.kind, change.key)
    """

    def __init__(self, client: Client, prefix: str | bytes = "") -> None:
        raw = to_bytes(prefix)
        self.prefix = to_text(raw if not raw or raw.endswith(b"/") else raw + b"/")
        self._cut = len(client.namespace)
        self._known: dict[str, KeyValue] = {}
        self._readers: set[ref[Changes]] = set()  # weak: a loop over changes() that is left by break closes nothing
        self._condition = Condition()
        self._mirror = Mirror(client, to_bytes(self.prefix), on_change=self._changed, on_failed=self._failed)

    # reading

    @property
    def _items(self) -> dict[str, KeyValue]:
        self._mirror.check_begun()
        return self._known

    def __getitem__(self, key: str) -> KeyValue:
        return self._items[key]

    def __contains__(self, key: str) -> bool:
        return key in self._items

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._items))

    def __len__(self) -> int:
        return len(self._items)

    def get(self, key: str) -> KeyValue | None:
        """Return a key-value, None when there is no such key."""
        return self._items.get(key)

    def keys(self) -> list[str]:
        """Return all keys in order."""
        return list(self)

    def values(self) -> list[KeyValue]:
        """Return all key-values in the order of their keys."""
        return [self._items[key] for key in self]

    def items(self) -> list[tuple[str, KeyValue]]:
        """Return all keys, each with its key-value, in order."""
        return [(key, self._items[key]) for key in self]

    @property
    def revision(self) -> int:
        """The revision of the last change that the cache has seen, or of its listing."""
        return self._mirror.revision

    @property
    def stale_seconds(self) -> float:
        """For how long the cache has been out of touch with the servers; 0 while it is in touch."""
        return self._mirror.stale_seconds

    def changes(self) -> Changes:
        """Return an async iterator of what changes from now on; each reader takes its own, and may just drop it."""
        reader = Changes(self)
        if self._condition.error is not None:
            reader._condition.end(self._condition.error)
        self._readers.add(ref(reader, self._readers.discard))
        return reader

    async def wait_for(self, condition: Callable[[Cache], bool], *, timeout: float | timedelta | None = None) -> Cache:
        """Wait until a condition holds, looking at each change.

        To read one's own write: ``await cache.wait_for(lambda cache: cache.revision >= result.revision)``.

        Args:
            condition: What to wait for.
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it did not come true in time.
            ClientError: the servers refused to tell more.
        """
        self._mirror.wake()
        await self._condition.wait_for(
            lambda: ask(condition, self), timeout, lambda time: f"{self!r}: the condition did not come true in {time}"
        )
        return self

    # following

    def _changed(self, changes: list[Change]) -> None:
        for change in changes:
            key = to_text(change.key[self._cut :])
            previous = self._known.get(key)
            kind: ChangeKind
            if change.new is not None:
                item = self._known[key] = KeyValue(change.new, self._cut)
                kind = "added" if previous is None else "changed"
            elif previous is not None:
                item = self._known.pop(key)
                kind = "removed"
            else:
                continue
            for reader in self._present_readers():
                reader._tell(CacheChange(kind, item, previous, change.revision))
        self._condition.notify_all()

    def _present_readers(self) -> Iterator[Changes]:
        for reference in tuple(self._readers):  # other threads may drop theirs meanwhile
            reader = reference()
            if reader is not None:
                yield reader

    def _failed(self, error: ClientError) -> None:
        for reader in self._present_readers():
            reader._condition.end(error)
        self._condition.end(error)

    # life

    async def open(self) -> Self:
        """List the keys and begin to follow.

        Raises:
            ClientError: the servers could not be asked.
        """
        await self._mirror.start()
        return self

    async def close(self) -> None:
        """Stop following; what is there stays readable, and readers of changes see their end."""
        for reader in self._present_readers():
            reader.close()
        await self._mirror.close()

    def __repr__(self) -> str:
        return f"Cache({self.prefix!r}, {len(self._known)} keys, revision={self.revision})"


class CacheView(Openable):
    """What a cache holds, seen as something else than keys. Usable while the servers are away.

    Args:
        name: What it is a view of.
        cache: The keys.
    """

    def __init__(self, name: str, cache: Cache) -> None:
        self._name = name
        self._cache = cache

    @property
    def stale_seconds(self) -> float:
        """For how long the view has been out of touch with the servers; 0 while it is in touch."""
        return self._cache.stale_seconds

    async def wait_for(self, condition: Callable[[Self], bool], *, timeout: float | timedelta | None = None) -> Self:
        """Wait until a condition holds, looking at each change.

        Args:
            condition: Given the view, returns whether it is as wanted.
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it did not come true in time.
            ClientError: the servers refused to tell more.
        """
        await self._cache.wait_for(lambda _: ask(condition, self), timeout=timeout)
        return self

    async def open(self) -> Self:
        """List what is there and begin to follow.

        Raises:
            ClientError: the servers could not be asked.
        """
        await self._cache.open()
        return self

    async def close(self) -> None:
        """Stop following; what is there stays readable."""
        await self._cache.close()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self._cache!r})"
