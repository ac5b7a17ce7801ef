"""The ``key`` bucket: all retained key versions, by revision. ``mvcc.elements`` describes the element format."""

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
    """Consecutive records that form one leaf."""

    mains: Sequence[int]
    subs: Sequence[int] | None
    """None if all sub revisions are 0."""
    records: Sequence[bytes]
    size: int
    """An upper bound on the leaf size in bytes, because record lengths include framing."""
    bumped_revisions: Sequence[int]
    """The revisions that restores bumped the store to."""

    @property
    def first_key(self) -> bytes:
        """The first key in the leaf."""
        key = REVISION.pack(self.mains[0], b"_", self.subs[0] if self.subs else 0)
        return key + DELETED if self.records[0][0] == TOMBSTONE else key

    def page(self, page_id: int) -> bytes:
        """Return the encoded page. Hot path: handles every record of a backup while the node is serving."""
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
        for revision in self.bumped_revisions:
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
    """A point-in-time view of a store's history, unaffected by later changes to the store."""

    name = b"key"

    def __init__(self, store: Versions) -> None:
        self._revision = store.revision
        self._chunks = store.log.view(0, store.revision + 1)
        self._bumped_revisions = store.bumped_revisions

    def leaves(self) -> Iterator[Leaf | None]:
        """Yield the leaves in order, with None in between to keep each step short."""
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
                    # Take at least one record, so that a record larger than a leaf gets a leaf of its own.
                    stop = max(stop, start + 1)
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
        # Estimate an upper bound on the leaf's size. Subtract 2 bytes per record, because the leaf omits each record's
        # framing, which takes at least that much. The leaf also omits the revision in a tombstone's record, so the real
        # size may be smaller.
        size = PAGE_HEADER.size + record_bytes + len(records) * (LEAF_ELEMENT.size + PUT_KEY_BYTES - 2)
        return Run(mains, subs if any(subs) else None, records, size, self._bumped_revisions)

    def _parts(self) -> Iterator[tuple[Sequence[int], Sequence[int] | None, Sequence[bytes]]]:
        """Yield batches of (main revisions, sub revisions or None if all are 0, records)."""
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
    """Like :meth:`KeyBucket._parts`, for revisions that may have several records."""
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
    """Check that the key sizes are valid for the ``key`` bucket.

    Raises:
        DatabaseError: A key has an invalid size.
    """
    usual = array("I", [PUT_KEY_BYTES]) * len(batch.key_sizes)
    if batch.key_sizes != usual and not {PUT_KEY_BYTES, DELETION_KEY_BYTES}.issuperset(batch.key_sizes):
        raise DatabaseError(f"{batch.name}: not an etcd database: bucket 'key' does not contain revisions")


def changed_keys(batch: Batch) -> Iterator[tuple[bytes, bool]]:
    """Yield each element's user key and whether it is a tombstone."""
    for key, value in batch.items():
        yield _key_value(value, batch.name).key, len(key) > PUT_KEY_BYTES


def check_values(batch: Batch) -> None:
    """Validate every value in a batch. Used for files without a checksum.

    Raises:
        DatabaseError: A value is corrupt. The message gives its revision.
    """
    for key, value in batch.items():
        main = int.from_bytes(key[:8], "big")
        message = _key_value(value, batch.name)
        is_whole = message.mod_revision == main and message.version > 0 and 0 < message.create_revision <= main
        if value and not (message.key and (is_whole or len(key) > PUT_KEY_BYTES)):
            raise DatabaseError(f"{batch.name}: corrupt: revision mismatch in the record at revision {main}")


def _key_value(value: bytes, name: str) -> KeyValue:
    try:
        return parse_key_value(value)
    except DecodeError as error:
        raise DatabaseError(f"{name}: corrupt: cannot decode a value in bucket 'key': {error}") from error
