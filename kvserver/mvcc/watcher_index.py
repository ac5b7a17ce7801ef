"""The watcher index: finds the groups of watchers that match a key.

Watchers of the same key or range form a group. An event is encoded once per group and delivered to each member.
Single-key groups are stored in a dict. Prefix groups are stored in a second dict, which is probed once per watched
prefix length. All other ranges are stored in :class:`RangeIndex`.

Iteration follows insertion order, never hash order.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import takewhile
from typing import Generic, Protocol, TypeVar

from kvserver.limits import WATCH_REMEMBERED_KEYS as REMEMBERED_KEYS
from kvserver.mvcc.records import key_of


class Watching(Protocol):
    """The watcher attributes that the index uses.

    Attributes:
        key: The first watched key.
        end: The range end: b"" for a single key, None for an unbounded range.
        variant: The event variant flags. Events are encoded once per variant.
    """

    key: bytes
    end: bytes | None
    variant: int


WatcherT = TypeVar("WatcherT", bound=Watching)


class Group(Generic[WatcherT]):
    """The watchers of one key or range. ``end`` is b"" for a single key and None for an unbounded range."""

    __slots__ = ("end", "records", "revisions", "start", "watchers")

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.start = start
        self.end = end
        # The watchers are grouped by variant, which encodes their event filters and options. The inner dicts are
        # ordered sets.
        self.watchers: dict[int, dict[WatcherT, None]] = {}
        # These are the records awaiting delivery, and their revisions. They are two parallel lists, because many tuples
        # would burden the garbage collector.
        self.records: list[bytes] = []
        self.revisions: list[int] = []

    def add(self, watcher: WatcherT) -> None:
        """Add a watcher."""
        self.watchers.setdefault(watcher.variant, {})[watcher] = None

    def remove(self, watcher: WatcherT) -> None:
        """Remove a watcher."""
        members = self.watchers[watcher.variant]
        del members[watcher]
        if not members:
            del self.watchers[watcher.variant]


BLOCK_RANGES = 128
"""The number of ranges in a block after a split."""


class _Block(Generic[WatcherT]):
    """Ranges with consecutive starts, and the largest of their ends."""

    __slots__ = ("ends", "groups", "largest_end", "starts")

    def __init__(self, starts: list[tuple[bytes, bytes]], groups: list[Group[WatcherT]]) -> None:
        self.starts = starts
        self.groups = groups
        self.largest_end = b""
        self.measure()

    def measure(self) -> None:
        self.largest_end = max(end for _, end in self.starts)


class RangeIndex(Generic[WatcherT]):
    """An interval index that finds the ranges containing a key.

    Bounded ranges are sorted by start and stored in blocks. A lookup skips blocks whose largest end is not above the
    key, and checks only ranges that start at or before the key. Unbounded ranges are sorted by start, so the matches
    form a prefix of the list. With 10,000 disjoint ranges, a lookup takes about 10 us, or 0.1 us if cached.
    """

    __slots__ = ("_blocks", "_firsts", "_memory", "_open_groups", "_open_starts")

    def __init__(self) -> None:
        self._blocks: list[_Block[WatcherT]] = []
        self._firsts: list[tuple[bytes, bytes]] = []
        self._open_starts: list[bytes] = []
        self._open_groups: list[Group[WatcherT]] = []
        self._memory: dict[bytes, list[Group[WatcherT]]] = {}

    def __len__(self) -> int:
        return len(self._blocks) + len(self._open_groups)

    def add(self, group: Group[WatcherT]) -> None:
        """Insert a group whose range is not in the index."""
        self._memory.clear()
        if group.end is None:
            place = bisect_left(self._open_starts, group.start)
            self._open_starts.insert(place, group.start)
            self._open_groups.insert(place, group)
            return
        item = (group.start, group.end)
        if not self._blocks:
            self._blocks.append(_Block([item], [group]))
            self._firsts.append(item)
            return
        position = max(0, bisect_right(self._firsts, item) - 1)
        block = self._blocks[position]
        place = bisect_left(block.starts, item)
        block.starts.insert(place, item)
        block.groups.insert(place, group)
        if group.end > block.largest_end:
            block.largest_end = group.end
        if place == 0:
            self._firsts[position] = item
        if len(block.starts) > 2 * BLOCK_RANGES:
            upper = _Block(block.starts[BLOCK_RANGES:], block.groups[BLOCK_RANGES:])
            del block.starts[BLOCK_RANGES:]
            del block.groups[BLOCK_RANGES:]
            block.measure()
            self._blocks.insert(position + 1, upper)
            self._firsts.insert(position + 1, upper.starts[0])

    def remove(self, group: Group[WatcherT]) -> None:
        """Remove a group that is in the index."""
        self._memory.clear()
        if group.end is None:
            place = bisect_left(self._open_starts, group.start)
            del self._open_starts[place]
            del self._open_groups[place]
            return
        item = (group.start, group.end)
        position = bisect_right(self._firsts, item) - 1
        block = self._blocks[position]
        place = bisect_left(block.starts, item)
        del block.starts[place]
        del block.groups[place]
        if not block.starts:
            del self._blocks[position]
            del self._firsts[position]
            return
        self._firsts[position] = block.starts[0]
        if group.end == block.largest_end:
            block.measure()

    def find(self, key: bytes) -> list[Group[WatcherT]]:
        """Return the groups whose range contains ``key``, ordered by start."""
        found = self._memory.get(key)
        if found is not None:
            return found
        found = self._open_groups[: bisect_right(self._open_starts, key)]
        # This bound sorts after every range that starts at or before `key`, and before every range that starts later.
        bound = (key + b"\0", b"")
        last = bisect_left(self._firsts, bound)
        for block in [block for block in self._blocks[:last] if block.largest_end > key]:
            place = bisect_left(block.starts, bound)
            found += [group for (_, end), group in zip(block.starts[:place], block.groups, strict=False) if end > key]
        if len(self._memory) >= REMEMBERED_KEYS:
            self._memory.clear()
        self._memory[key] = found
        return found


FEW_RANGES = 8
"""With at most this many ranges, a batch of records is matched range by range."""

PREFIX_BYTES_MAX = 64
"""The longest prefix stored in the prefix dict. Bounds the number of probes per key."""


def is_prefix(start: bytes, end: bytes | None) -> bool:
    """Return whether [start, end) is exactly the keys with the prefix ``start``."""
    return (
        end is not None
        and 0 < len(start) == len(end) <= PREFIX_BYTES_MAX
        and start[-1] + 1 == end[-1]
        and start[:-1] == end[:-1]
    )


class WatcherIndex(Generic[WatcherT]):
    """An index of all watcher groups, by key, prefix and range."""

    __slots__ = ("_keys", "_lengths", "_prefixes", "_ranges", "_spans", "count")

    def __init__(self) -> None:
        self._keys: dict[bytes, Group[WatcherT]] = {}
        self._prefixes: dict[bytes, Group[WatcherT]] = {}
        self._lengths: dict[int, int] = {}  # prefix length -> number of prefixes
        self._spans: dict[tuple[bytes, bytes | None], Group[WatcherT]] = {}
        self._ranges: RangeIndex[WatcherT] = RangeIndex()
        self.count = 0

    def add(self, watcher: WatcherT) -> None:
        """Insert a watcher."""
        self.count += 1
        if watcher.end == b"":
            group = self._keys.get(watcher.key)
            if group is None:
                group = Group(watcher.key, b"")
                self._keys[watcher.key] = group
        else:
            span = (watcher.key, watcher.end)
            group = self._spans.get(span)
            if group is None:
                group = Group(watcher.key, watcher.end)
                self._spans[span] = group
                if is_prefix(watcher.key, watcher.end):
                    length = len(watcher.key)
                    self._prefixes[watcher.key] = group
                    self._lengths[length] = self._lengths.get(length, 0) + 1
                else:
                    self._ranges.add(group)
        group.add(watcher)

    def remove(self, watcher: WatcherT) -> None:
        """Remove a watcher."""
        self.count -= 1
        if watcher.end == b"":
            group = self._keys[watcher.key]
            group.remove(watcher)
            if not group.watchers:
                del self._keys[watcher.key]
        else:
            span = (watcher.key, watcher.end)
            group = self._spans[span]
            group.remove(watcher)
            if not group.watchers:
                del self._spans[span]
                if is_prefix(watcher.key, watcher.end):
                    length = len(watcher.key)
                    del self._prefixes[watcher.key]
                    self._lengths[length] -= 1
                    if not self._lengths[length]:
                        del self._lengths[length]
                else:
                    self._ranges.remove(group)

    @property
    def lookup_cost(self) -> int:
        """The approximate cost of :meth:`find` in microseconds."""
        return 1 + len(self._lengths) // 4 + (6 if len(self._ranges) else 0)

    def groups(self) -> Iterator[Group[WatcherT]]:
        """Yield all groups. Watchers must not be added or removed during iteration."""
        yield from self._keys.values()
        yield from self._spans.values()

    def common_prefix(self) -> bytes:
        """Return a prefix that the bounds of all groups share, and so all watched keys. Requires a watcher."""
        bounds = [*self._keys, *(bound or b"" for span in self._spans for bound in span)]
        low = min(bounds)[:PREFIX_BYTES_MAX]
        high = max(bounds)
        return bytes(byte for byte, _ in takewhile(lambda pair: pair[0] == pair[1], zip(low, high, strict=False)))

    def share(self, records: list[bytes]) -> dict[Group[WatcherT], list[bytes]]:
        """Return the matching records for each group.

        With few ranges, matching each range against all records is faster than looking up each record.
        """
        keys = list(map(key_of, records))
        shares: dict[Group[WatcherT], list[bytes]] = {}
        if len(self._spans) > FEW_RANGES:
            for key, record in zip(keys, records, strict=True):
                for group in self.find(key):
                    shares.setdefault(group, []).append(record)
            return shares
        if self._keys:
            for key, record in zip(keys, records, strict=True):
                if key in self._keys:
                    shares.setdefault(self._keys[key], []).append(record)
        first = min(keys)
        last = max(keys)
        for (start, end), group in self._spans.items():
            if start <= first and (end is None or last < end):
                shares[group] = records
            elif start <= last and (end is None or first < end):
                pairs = zip(keys, records, strict=True)
                theirs = [record for key, record in pairs if start <= key and (end is None or key < end)]
                if theirs:
                    shares[group] = theirs
        return shares

    def find(self, key: bytes) -> list[Group[WatcherT]]:
        """Return the groups that watch ``key``."""
        group = self._keys.get(key)
        found = [group] if group is not None else []
        if self._spans:
            prefixes = self._prefixes
            for length in self._lengths:
                group = prefixes.get(key[:length])
                if group is not None and length <= len(key):
                    found.append(group)
            if len(self._ranges):
                found += self._ranges.find(key)
        return found
