"""The bucket ``key``: every kept version of every key, by revision. What its elements are says ``mvcc.elements``."""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, repeat
from operator import add, itemgetter, sub
from typing import NamedTuple, cast

from google.protobuf.message import DecodeError

from kvserver.bbolt.pages import LEAF, LEAF_ELEMENT, PAGE_HEADER, DatabaseError, pages_for
from kvserver.bbolt.reader import Batch
from kvserver.bbolt.writer import LEAF_BYTES, Leaf
from kvserver.mvcc.elements import DELETED, DELETION_KEY_BYTES, PUT_KEY_BYTES, REVISION
from kvserver.mvcc.records import TOMBSTONE, body_of, key_field, parse_key_value
from kvserver.mvcc.revision_log import CHUNK_ENTRIES, Entry
from kvserver.mvcc.versions import Versions
from kvserver.proto.kv_pb2 import KeyValue

_MAIN = struct.Struct(">q")
_REST = struct.Struct(">sq")
_FIRST_CHANGE = _REST.pack(b"_", 0)
_first_byte = itemgetter(0)
_behind = {size: itemgetter(slice(size, None)) for size in (2, 3)}


class Run(NamedTuple):
    """Consecutive records, which make one leaf."""

    mains: Sequence[int]
    subs: Sequence[int] | None
    """None if all are 0."""
    records: Sequence[bytes]
    size: int
    """The leaf's size in bytes at most; records know it only with their frames."""
    raised_revisions: Sequence[int]
    """Where the store was raised to a revision, by whatever restored it."""

    @property
    def first_key(self) -> bytes:
        """Its first key."""
        key = REVISION.pack(self.mains[0], b"_", self.subs[0] if self.subs else 0)
        return key + DELETED if self.records[0][0] == TOMBSTONE else key

    def page(self, page_id: int) -> bytes:
        """Return the page. Hot: every record of a backup passes here while the node serves."""
        records = self.records
        count = len(records)
        if self.subs is None:
            numbers = array("q", self.mains)
            if sys.byteorder == "little":
                numbers.byteswap()
            mains: Sequence[bytes] = struct.unpack("8s" * count, numbers.tobytes())
            rests = [_FIRST_CHANGE] * count
        else:
            mains = list(map(_MAIN.pack, self.mains))
            rests = list(map(_REST.pack, repeat(b"_"), self.subs))
        sizes = list(map(len, records))
        frame = 2 if max(sizes) <= 0x81 else 3 if min(sizes) > 0x82 and max(sizes) <= 0x4002 else 0
        values = list(map(_behind[frame], records)) if frame else list(map(body_of, records))
        kinds = bytes(map(_first_byte, records))
        place = kinds.find(TOMBSTONE)
        while place >= 0:
            rests[place] += DELETED
            values[place] = key_field(values[place])
            place = kinds.find(TOMBSTONE, place + 1)
        for revision in self.raised_revisions:
            if self.mains[0] <= revision <= self.mains[-1]:
                values[bisect_left(self.mains, revision)] = b""
        key_sizes = [8 + size for size in map(len, rests)] if TOMBSTONE in kinds else [PUT_KEY_BYTES] * count
        value_sizes = list(map(len, values))
        ends = accumulate(map(add, key_sizes, value_sizes), initial=LEAF_ELEMENT.size * count)
        elements = [0] * (4 * count)
        elements[1::4] = map(sub, ends, range(0, LEAF_ELEMENT.size * count, LEAF_ELEMENT.size))
        elements[2::4] = key_sizes
        elements[3::4] = value_sizes
        parts = [b""] * (3 * count)
        parts[::3] = mains
        parts[1::3] = rests
        parts[2::3] = values
        header = PAGE_HEADER.pack(page_id, LEAF, count, pages_for(self.size) - 1)
        return b"".join((header, struct.pack(f"<{4 * count}I", *elements), *parts))


class KeyBucket:
    """The history of a store as it was when this was made, whatever becomes of the store.

    Args:
        store: the store.
    """

    name = b"key"

    def __init__(self, store: Versions) -> None:
        self._revision = store.revision
        self._chunks = store.log.view(0, store.revision + 1)
        self._raised_revisions = store.raised_revisions

    def leaves(self) -> Iterator[Leaf | None]:
        """Yield its leaves in order; None where a step would take long without one."""
        mains: list[int] = []
        subs: list[int] = []
        records: list[bytes] = []
        filled = 0
        for part_mains, part_subs, part in self._parts():
            ends = list(accumulate(map(len, part), initial=0))
            start = 0
            while start < len(part):
                stop = bisect_right(ends, ends[start] + LEAF_BYTES - filled) - 1
                if stop > start or not records:
                    stop = max(stop, start + 1)  # a large record has a leaf of its own
                    mains += part_mains[start:stop]
                    subs += part_subs[start:stop] if part_subs else repeat(0, stop - start)
                    records += part[start:stop]
                    filled += ends[stop] - ends[start]
                    start = stop
                if start < len(part):
                    yield self._run(mains, subs, records, filled)
                    mains, subs, records, filled = [], [], [], 0
            yield None
        if records:
            yield self._run(mains, subs, records, filled)

    def _run(self, mains: list[int], subs: list[int], records: list[bytes], record_bytes: int) -> Run:
        # Of a record two bytes or more are its frame, and a deletion's has a revision that the leaf has not.
        size = PAGE_HEADER.size + record_bytes + len(records) * (LEAF_ELEMENT.size + PUT_KEY_BYTES - 2)
        return Run(mains, subs if any(subs) else None, records, size, self._raised_revisions)

    def _parts(self) -> Iterator[tuple[Sequence[int], Sequence[int] | None, Sequence[bytes]]]:
        """Yield the records, some at a time: main revisions, sub revisions unless all are 0, and records."""
        for chunk in self._chunks:
            entries = chunk.entries[: chunk.place(self._revision + 1)]
            if set(map(type, entries)) == {bytes}:
                mains = (
                    range(chunk.first, chunk.first + len(entries))
                    if chunk.mains is None
                    else chunk.mains[: len(entries)]
                )
                yield mains, None, cast(Sequence[bytes], entries)
            else:
                yield from _separated(chunk.items(0, self._revision + 1))


def _separated(items: Iterator[tuple[int, Entry]]) -> Iterator[tuple[list[int], list[int], list[bytes]]]:
    """Yield the records of revisions, of which some have several, as :meth:`KeyBucket._parts` does."""
    mains: list[int] = []
    subs: list[int] = []
    records: list[bytes] = []
    for main, entry in items:
        for sub_revision, record in enumerate((entry,) if isinstance(entry, bytes) else entry):
            if record is None:
                continue
            mains.append(main)
            subs.append(sub_revision)
            records.append(record)
            if len(records) == CHUNK_ENTRIES:
                yield mains, subs, records
                mains, subs, records = [], [], []
    if records:
        yield mains, subs, records


def check_elements(batch: Batch) -> None:
    """Check that the elements can be those of the bucket, as far as their sizes tell.

    Raises:
        DatabaseError: they cannot.
    """
    usual = array("I", [PUT_KEY_BYTES]) * len(batch.key_sizes)
    if batch.key_sizes != usual and not {PUT_KEY_BYTES, DELETION_KEY_BYTES}.issuperset(batch.key_sizes):
        raise DatabaseError(f"{batch.name}: not a database of etcd: what stands in its bucket key is no history")


def changed_keys(batch: Batch) -> Iterator[tuple[bytes, bool]]:
    """Yield the key that each element is about, and whether it was deleted."""
    for key, value in batch.items():
        yield _key_value(value, batch.name).key, len(key) > PUT_KEY_BYTES


def check_values(batch: Batch) -> None:
    """Check every value of some elements of the bucket: for a file without a checksum.

    Raises:
        DatabaseError: one is damaged; says at which revision.
    """
    for key, value in batch.items():
        main = int.from_bytes(key[:8], "big")
        message = _key_value(value, batch.name)
        is_whole = message.mod_revision == main and message.version > 0 and 0 < message.create_revision <= main
        if value and not (message.key and (is_whole or len(key) > PUT_KEY_BYTES)):
            raise DatabaseError(f"{batch.name}: damaged: the value at revision {main} says that it is of another one")


def _key_value(value: bytes, name: str) -> KeyValue:
    try:
        return parse_key_value(value)
    except DecodeError as error:
        raise DatabaseError(f"{name}: damaged: a value in its bucket key cannot be read: {error}") from error
