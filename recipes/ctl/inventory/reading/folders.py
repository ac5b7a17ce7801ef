"""Lists keys as folders: the direct children of a prefix.

The store has only a flat, ordered key space. A level is read with a skip scan: each key yields a name, and the next
read starts after all keys with that name. A folder costs one small request, whether it has one key or a million.

etcd counts the whole range for every unary response, which takes 0.4 s of CPU per million keys. In a small store that
is harmless, and provides each folder's key count. In a large store only the start of a range stream is read, for which
etcd 3.7 does not count.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.proto.conventions import EVERY_KEY, prefix_end
from recipes.client.client import Client
from recipes.ctl.inventory.reading.scanning import KeyRange
from recipes.errors import ClientError

PAGE_ENTRIES = 100
"""Entries per page of a level."""

REQUEST_KEYS_MAX = 100
"""The maximum number of keys per request. It shrinks to one where there are only large folders."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A key or folder in a level.

    Attributes:
        key: The full key, or the folder's prefix.
        name: The part after the level's prefix.
        keys: The number of keys in a folder, or 0 if not counted.
    """

    key: bytes
    name: bytes
    keys: int = 0

    @property
    def is_folder(self) -> bool:
        """Whether the entry is a prefix of other keys."""
        return self.name.endswith(b"/")


@dataclass(frozen=True, slots=True)
class Level:
    """A page of the direct children of a prefix.

    Attributes:
        below: The prefix.
        entries: The entries, in key order.
        more: The first key of the next page, or b"".
        left: The number of keys from ``more`` on, or 0 if not counted.
        start: The start of this page, or b"" for the first page.
    """

    below: bytes
    entries: tuple[Entry, ...]
    more: bytes = b""
    left: int = 0
    start: bytes = b""

    def reaches(self, entry: bytes) -> bool:
        """Whether the page extends at least to the entry with this key."""
        return not self.more or entry < _entry(self.below, self.more).key


async def read_level(
    client: Client,
    below: bytes,
    *,
    start: bytes = b"",
    limit: int = PAGE_ENTRIES,
    counted: bool = True,
    parts: Sequence[KeyRange] | None = None,
) -> Level:
    """Read one page of a level.

    Args:
        client: The client.
        below: The prefix including its slash, or empty for the root.
        start: The previous page's :attr:`Level.more`.
        limit: The maximum number of entries.
        counted: Whether to count the keys in folders. Meant for small stores.
        parts: Read only these sorted ranges within the prefix. The client must have no namespace.

    Raises:
        CompactedError: The revision was compacted while counting.
    """
    entries: list[Entry] = []
    for first, end in [(below, prefix_end(below))] if parts is None else parts:
        place = max(start, first) or EVERY_KEY
        if _is_past(place, end):
            continue
        # If a folder spans two ranges, its second occurrence is merged into the first, and needs no room on the page.
        repeats = bool(entries) and entries[-1].is_folder and place.startswith(entries[-1].key)
        level = await _read_range(client, below, (place, end), limit - len(entries) + repeats, counted=counted)
        for entry in level.entries:
            if entries and entries[-1].key == entry.key:
                entries[-1] = replace(entry, keys=entries[-1].keys + entry.keys)
            else:
                entries.append(entry)
        if level.more:
            return Level(below, tuple(entries), level.more, level.left if parts is None else 0, start)
    return Level(below, tuple(entries), start=start)


def _is_past(place: bytes, end: bytes) -> bool:
    return end != EVERY_KEY and place >= end


async def _read_range(client: Client, below: bytes, span: KeyRange, limit: int, *, counted: bool) -> Level:
    if not counted and client.rpc.streams_ranges:
        try:
            return await _read(client, below, *span, limit)
        except ClientError as error:
            if error.code != Code.UNIMPLEMENTED:
                raise
            client.rpc.streams_ranges = False
    return await _read_counted(client, below, *span, limit)


async def read_level_with(
    client: Client, below: bytes, entry: bytes, *, counted: bool = True, parts: Sequence[KeyRange] | None = None
) -> Level:
    """Read a page of a level that contains a given entry.

    This is the first page if it has the entry, and otherwise a page that starts shortly before it. The store only reads
    forwards, so that page starts at the name without its last character: ``user-5230`` for ``user-5234``.

    Args:
        client: The client.
        below: The prefix.
        entry: The entry's key, including the slash for a folder.
        counted: As for :func:`read_level`.
        parts: As for :func:`read_level`.
    """
    level = await read_level(client, below, counted=counted, parts=parts)
    if level.reaches(entry):
        return level
    near = entry.removesuffix(b"/")[:-1]
    if near > below:
        level = await read_level(client, below, start=near, counted=counted, parts=parts)
        if level.reaches(entry):
            return level
    return await read_level(client, below, start=entry, counted=counted, parts=parts)


async def _read(client: Client, below: bytes, place: bytes, end: bytes, limit: int) -> Level:
    """Read a level using only the start of each range stream."""
    entries: list[Entry] = []
    namespace = client.namespace
    range_end = prefix_end(namespace) if end == EVERY_KEY else namespace + end
    while not _is_past(place, end):
        stream = await client.rpc.range_stream(
            rpc_pb2.RangeRequest(key=namespace + place, range_end=range_end, keys_only=True)
        )
        try:
            while (part := await stream.recv()) is not None:
                # `is_inside` is True while the latest key belongs to a folder that is already listed.
                is_inside = False
                for kv in part.range_response.kvs:
                    key = kv.key[len(namespace) :]
                    is_inside = key < place
                    if is_inside:
                        continue
                    if len(entries) == limit:
                        return Level(below, tuple(entries), key)
                    entries.append(_entry(below, key))
                    place = _behind(entries[-1])
                if is_inside:
                    break
            else:
                return Level(below, tuple(entries))
        finally:
            stream.cancel()
    return Level(below, tuple(entries))


def _entry(below: bytes, key: bytes) -> Entry:
    name, slash, _ = key[len(below) :].partition(b"/")
    return Entry(below + name + slash, name + slash)


def _behind(entry: Entry) -> bytes:
    """Return the first key that can belong to the next entry."""
    # "0" is the character after "/" in ASCII, so this skips all keys in a folder.
    return entry.key[:-1] + b"0" if entry.is_folder else entry.key + b"\0"


async def _read_counted(client: Client, below: bytes, place: bytes, end: bytes, limit: int) -> Level:
    """Read a level at one revision with unary requests, deriving folder sizes from the responses' counts."""
    entries: list[Entry] = []
    at_once, revision = 8, 0
    # `open_at` is set while the last entry is a folder whose end is not known yet. It is the number of keys from the
    # folder's first key to the end of the range.
    open_at = None
    while True:
        found = await client.range(place, range_end=end, limit=at_once, keys_only=True, revision=revision)
        revision = revision or found.revision
        if open_at is not None:
            entries[-1] = replace(entries[-1], keys=open_at - found.count)
            open_at = None
        before = len(entries)
        for index, item in enumerate(found):
            key = item.raw_key
            if entries and entries[-1].is_folder and key.startswith(entries[-1].key):
                entries[-1] = replace(entries[-1], keys=entries[-1].keys + 1)
                continue
            if len(entries) == limit:
                return Level(below, tuple(entries), key, found.count - index)
            entry = _entry(below, key)
            entries.append(replace(entry, keys=1) if entry.is_folder else entry)
            first = index
        if not found.more:
            return Level(below, tuple(entries))
        if entries[-1].is_folder:
            open_at = found.count - first
        place = _behind(entries[-1])
        if _is_past(place, end):
            # The range ends within the last folder, so all of its remaining keys belong to that folder.
            return Level(below, (*entries[:-1], replace(entries[-1], keys=open_at or 0)))
        # Fetch many keys per request while folders are small, and one at a time while they are large.
        new = len(entries) - before
        at_once = min(REQUEST_KEYS_MAX, at_once * 4) if new > at_once // 2 else max(1, new)
