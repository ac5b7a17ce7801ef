"""Lists keys as folders: the direct children of a prefix.

The store has only a flat, ordered key space. A level is read with a skip scan: each key yields a name, and the next
read starts after all keys with that name. A folder costs one small request, whether it has one key or a million.

etcd counts the whole range for every unary response, which takes 0.4 s of CPU per million keys. In a small store that
is harmless, and provides each folder's key count. In a large store only the start of a range stream is read, for which
etcd 3.7 does not count.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.proto.conventions import EVERY_KEY, prefix_end
from recipes.client.client import Client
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
        is_range: Whether this is a prefix even though it does not end in a slash.
    """

    key: bytes
    name: bytes
    keys: int = 0
    is_range: bool = False

    @property
    def is_folder(self) -> bool:
        """Whether the entry is a prefix of other keys."""
        return self.is_range or self.name.endswith(b"/")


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
    client: Client, below: bytes, *, start: bytes = b"", limit: int = PAGE_ENTRIES, counted: bool = True
) -> Level:
    """Read one page of a level.

    Args:
        client: The client.
        below: The prefix including its slash, or empty for the root.
        start: The previous page's :attr:`Level.more`.
        limit: The maximum number of entries.
        counted: Whether to count the keys in folders. Meant for small stores.

    Raises:
        CompactedError: The revision was compacted while counting.
    """
    place = max(start, below) or EVERY_KEY
    if not counted and client.rpc.streams_ranges:
        try:
            return replace(await _read(client, below, place, limit), start=start)
        except ClientError as error:
            if error.code != Code.UNIMPLEMENTED:
                raise
            client.rpc.streams_ranges = False
    return replace(await _read_counted(client, below, place, limit), start=start)


async def read_level_with(client: Client, below: bytes, entry: bytes, *, counted: bool = True) -> Level:
    """Read a page of a level that contains a given entry.

    This is the first page if it has the entry, and otherwise a page that starts shortly before it. The store only reads
    forwards, so that page starts at the name without its last character: ``user-5230`` for ``user-5234``.

    Args:
        client: The client.
        below: The prefix.
        entry: The entry's key, including the slash for a folder.
        counted: As for :func:`read_level`.
    """
    level = await read_level(client, below, counted=counted)
    if level.reaches(entry):
        return level
    near = entry.removesuffix(b"/")[:-1]
    if near > below:
        level = await read_level(client, below, start=near, counted=counted)
        if level.reaches(entry):
            return level
    return await read_level(client, below, start=entry, counted=counted)


async def _read(client: Client, below: bytes, place: bytes, limit: int) -> Level:
    """Read a level using only the start of each range stream."""
    entries: list[Entry] = []
    namespace = client.namespace
    end = prefix_end(namespace + below)
    while True:
        stream = await client.rpc.range_stream(
            rpc_pb2.RangeRequest(key=namespace + place, range_end=end, keys_only=True)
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


def _entry(below: bytes, key: bytes) -> Entry:
    name, slash, _ = key[len(below) :].partition(b"/")
    return Entry(below + name + slash, name + slash)


def _behind(entry: Entry) -> bytes:
    """Return the first key that can belong to the next entry."""
    # "0" is the character after "/" in ASCII, so this skips all keys in a folder.
    return entry.key[:-1] + b"0" if entry.is_folder else entry.key + b"\0"


async def _read_counted(client: Client, below: bytes, place: bytes, limit: int) -> Level:
    """Read a level at one revision with unary requests, deriving folder sizes from the responses' counts."""
    entries: list[Entry] = []
    at_once, revision = 8, 0
    # `open_at` is set while the last entry is a folder whose end is not known yet. It is the number of keys from the
    # folder's first key to the end of the range.
    open_at = None
    end = prefix_end(below)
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
        # Fetch many keys per request while folders are small, and one at a time while they are large.
        new = len(entries) - before
        at_once = min(REQUEST_KEYS_MAX, at_once * 4) if new > at_once // 2 else max(1, new)
