"""Converts the elements of etcd's ``key`` bucket, the backup format of key versions, into records.

An element's key is the main revision, ``_`` and the sub revision, plus ``t`` for a deletion. Its value is a serialized
``mvccpb.KeyValue``, which holds only the key for a deletion. ``etcdutl snapshot restore --bump-revision`` writes an
empty value at the bumped revision; see ``records.bump_record``.

A restore copies the elements unchanged from the file. They are converted here when the member starts.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import add, lt
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from kvserver.mvcc.records import PREFIXES, bump_record, parse_key_value, tombstone
from kvserver.proto.conventions import varint

REVISION = struct.Struct(">qsq")
DELETED = b"t"

PUT_KEY_BYTES = REVISION.size
DELETION_KEY_BYTES = REVISION.size + len(DELETED)

SUB_REVISION_MAX = (1 << 32) - 1


class StructFormats(dict[int, str]):
    """Maps a value size to its ``struct`` format, with an optional key format as a prefix."""

    def __init__(self, key: str = "") -> None:
        super().__init__({size: f"{key}{size}s" for size in range(1024)})
        self._key = key

    def __missing__(self, size: int) -> str:
        return f"{self._key}{size}s"


class _Frames(dict[int, bytes]):
    """Maps a value size to the record's tag and length prefix."""

    def __missing__(self, size: int) -> bytes:
        return b"\x12" + varint(size)


_PUTS, _DELETIONS = StructFormats("qcq"), StructFormats("qcqx")
_FRAMES = _Frames(enumerate(PREFIXES[:1024]))


class Records(NamedTuple):
    """Consecutive records."""

    mains: array[int]
    subs: Sequence[int] | None
    """None if all sub revisions are 0."""
    records: Sequence[bytes]


def records_of(key_sizes: Sequence[int], value_sizes: Sequence[int], data: bytes) -> Records:
    """Convert one or more elements into records.

    Hot path: handles every record of a restore, so each stage processes all elements in one or two calls.

    Args:
        key_sizes: The length of each key.
        value_sizes: The length of each value.
        data: The keys and values, interleaved.

    Raises:
        ValueError: The elements are not in etcd's format.
    """
    count = len(value_sizes)
    # Use a temporary Struct, because `struct.unpack` would keep each of these large formats in its cache.
    items = struct.Struct("".join([">", *_formats(key_sizes, value_sizes)])).unpack(data)
    mains, subs = array("q", items[::4]), items[2::4]
    has_subs = any(subs)
    revisions: Sequence[Any] = list(zip(mains, subs, strict=True)) if has_subs else mains
    if (
        items[1::4].count(b"_") != count
        or mains[0] < 1
        or (has_subs and not 0 <= min(subs) <= max(subs) <= SUB_REVISION_MAX)
        or not all(map(lt, revisions, islice(revisions, 1, None)))
    ):
        raise ValueError(f"the revisions from {mains[0]} to {mains[-1]} are not in order")
    records = list(map(add, map(_FRAMES.__getitem__, value_sizes), items[3::4]))
    if DELETION_KEY_BYTES in key_sizes or 0 in value_sizes:
        for place, key_size in enumerate(key_sizes):
            if key_size == DELETION_KEY_BYTES:
                records[place] = _tombstone(items[4 * place + 3], mains[place])
            elif not value_sizes[place]:
                records[place] = bump_record(mains[place])
    return Records(mains, subs if has_subs else None, records)


def _formats(key_sizes: Sequence[int], value_sizes: Sequence[int]) -> Iterator[str]:
    """Return the formats that split each element into main revision, ``_``, sub revision and value."""
    if DELETION_KEY_BYTES not in key_sizes:
        return map(_PUTS.__getitem__, value_sizes)
    kinds = {PUT_KEY_BYTES: _PUTS, DELETION_KEY_BYTES: _DELETIONS}
    return (kinds[key_size][size] for key_size, size in zip(key_sizes, value_sizes, strict=True))


def _tombstone(value: bytes, main: int) -> bytes:
    try:
        return tombstone(parse_key_value(value).key, varint(main))
    except DecodeError as error:
        raise ValueError(f"cannot decode the deletion at revision {main}: {error}") from error
