"""Snapshots: a store as a stream of chunks, and back.

A snapshot is the revision log: every kept record with its revision. Everything else of a store (current versions,
histories, order, what hangs on leases) follows from it. The log's chunks are never changed, so taking a snapshot is
copying the list of them; the bytes are made while the store goes on.

Format, little-endian. The first chunk is a header: magic, format, revision, compact revision, removed revision (how far
the physical removal had come). Then blocks of about 256 KiB::

    count:u32 flags:u32 | mains:i64*count | lengths:u32*count | subs:u32*count if flags & 1 | records joined

A store that begins with a backup has the backup's elements instead (``elements``), in a snapshot of format 2::

    count:u32 flags:u32 = 2 | key sizes:u32*count | value sizes:u32*count | each key with its value behind it

The records of one revision may go on in the next block. The last chunk is a block of count 0 whose flags are the number
of blocks, so that a truncated stream is noticed; each chunk's integrity is the carrier's concern.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import islice
from operator import is_not, itemgetter

from kvserver.limits import MVCC_SLICE_RECORDS as SLICE_KEYS
from kvserver.limits import MVCC_SNAPSHOT_BLOCK_BYTES as BLOCK_BYTES
from kvserver.limits import SNAPSHOT_CHUNK_BYTES_MAX as CHUNK_BYTES_MAX
from kvserver.mvcc.elements import Cuts, Records, records_of
from kvserver.mvcc.history import extended
from kvserver.mvcc.ordered import OrderedKeys
from kvserver.mvcc.records import TOMBSTONE, decode, key_of, mod_revision
from kvserver.mvcc.revision_log import Chunk, Entry, RevisionLog
from kvserver.mvcc.versions import Versions

_HEADER = struct.Struct("<8sIqqq")
_BLOCK = struct.Struct("<II")
_MAGIC = b"kvsmvcc\0"
_FORMAT = 1
_FORMAT_WITH_ELEMENTS = 2
_HAS_SUBS = 1
_HAS_ELEMENTS = 2
_NUMBERS_BYTES = 16
"""Numbers that a block has for each record: its revisions and its length."""
_LEASE_TAG = 0x30
_LEASE_BYTES_MAX = 11


class SnapshotFormatError(Exception):
    """The chunks are not a snapshot of a store that this version can read."""


def take(store: Versions, removed_revision: int) -> Iterator[bytes]:
    """Take a snapshot of a store as it is at this call; the chunks are made as they are asked for.

    Args:
        store: the store.
        removed_revision: how far the physical removal of compacted versions has come.
    """
    header = encode_header(store.revision, store.compact_revision, removed_revision)
    return _chunks(header, store.log.view(0, store.revision + 1), store.revision)


def encode_header(revision: int, compact_revision: int, removed_revision: int, *, has_elements: bool = False) -> bytes:
    """Return the first chunk.

    Args:
        revision: the store's.
        compact_revision: the store's.
        removed_revision: the store's.
        has_elements: whether chunks of :func:`encode_elements` follow.
    """
    version = _FORMAT_WITH_ELEMENTS if has_elements else _FORMAT
    return _HEADER.pack(_MAGIC, version, revision, compact_revision, removed_revision)


def _chunks(header: bytes, chunks: list[Chunk], revision: int) -> Iterator[bytes]:
    yield header
    mains: list[int] = []
    subs: list[int] = []
    records: list[bytes] = []
    size = 0
    blocks = 0

    def block() -> bytes:
        """Return what was gathered, and begin anew."""
        encoded = encode_block(mains, subs, list(map(len, records)), records)
        mains.clear()
        subs.clear()
        records.clear()
        return encoded

    for chunk in chunks:
        for main, entry in chunk.items(0, revision + 1):
            if isinstance(entry, tuple):
                for sub, record in enumerate(entry):
                    if record is not None:
                        needed = _BLOCK.size + size + len(record) + _NUMBERS_BYTES * (len(records) + 1)
                        if needed > CHUNK_BYTES_MAX and records:  # a transaction may delete millions of keys
                            yield block()
                            blocks += 1
                            size = 0
                        mains.append(main)
                        subs.append(sub)
                        records.append(record)
                        size += len(record)
            else:
                mains.append(main)
                subs.append(0)
                records.append(entry)
                size += len(entry)
            if size >= BLOCK_BYTES:
                yield block()
                blocks += 1
                size = 0
    if records:
        yield block()
        blocks += 1
    yield encode_end(blocks)


def encode_end(blocks: int) -> bytes:
    """Return the last chunk, after so many blocks."""
    return _BLOCK.pack(0, blocks)


def encode_block(mains: Sequence[int], subs: Sequence[int], lengths: Sequence[int], records: Iterable[bytes]) -> bytes:
    """Return the chunk of some records, at least one.

    Args:
        mains: their main revisions.
        subs: their sub revisions.
        lengths: their lengths.
        records: the records, or smaller parts which make them when they are joined.
    """
    # A txn whose only kept record is sub 0 needs no sub; two records of one revision do.
    has_subs = any(subs)
    parts = [_BLOCK.pack(len(lengths), _HAS_SUBS if has_subs else 0), _packed("q", mains), _packed("I", lengths)]
    if has_subs:
        parts.append(_packed("I", subs))
    parts += records
    return b"".join(parts)


def encode_elements(key_sizes: Sequence[int], value_sizes: Sequence[int], data: bytes) -> bytes:
    """Return the chunk of some elements, at least one; the arguments are those of :func:`elements.records_of`."""
    head = _BLOCK.pack(len(key_sizes), _HAS_ELEMENTS)
    return b"".join((head, _packed("I", key_sizes), _packed("I", value_sizes), data))


def _packed(typecode: str, numbers: Sequence[int]) -> bytes:
    column = array(typecode, numbers)
    if sys.byteorder == "big":
        column.byteswap()
    return column.tobytes()


def _column(typecode: str, chunk: bytes, start: int, count: int) -> tuple[array[int], int]:
    column = array(typecode)
    end = start + column.itemsize * count
    if end > len(chunk):
        raise SnapshotFormatError(f"a block of {len(chunk)} bytes is shorter than its {count} records need")
    column.frombytes(chunk[start:end])
    if sys.byteorder == "big":
        column.byteswap()
    return column, end


def load(store: Versions, chunks: Iterable[bytes], slice_keys: int = SLICE_KEYS) -> Generator[None, None, int]:
    """Fill an empty store from a snapshot's chunks, a slice a step.

    Args:
        store: an empty store.
        chunks: what :func:`take` yielded.
        slice_keys: how many keys a step may sort; where nobody waits, all at once take the least time.

    Returns:
        How far the physical removal of compacted versions had come.

    Raises:
        SnapshotFormatError: the chunks are not a snapshot, or end early.
    """
    source = iter(chunks)
    header = next(source, b"")
    if len(header) != _HEADER.size or not header.startswith(_MAGIC):
        raise SnapshotFormatError("not a snapshot of a key-value store: wrong header")
    fields: tuple[bytes, int, int, int, int] = _HEADER.unpack(header)
    _, version, revision, compact_revision, removed_revision = fields
    if version not in (_FORMAT, _FORMAT_WITH_ELEMENTS):
        raise SnapshotFormatError(f"snapshot format {version}; this version reads up to {_FORMAT_WITH_ELEMENTS}")
    log = RevisionLog(2)
    blocks = 0
    for blocks, chunk in enumerate(source):
        if len(chunk) < _BLOCK.size:
            raise SnapshotFormatError("a block is shorter than its header")
        count, flags = _BLOCK.unpack_from(chunk)
        if count == 0:
            if flags != blocks:
                raise SnapshotFormatError(f"{blocks} blocks, but {flags} were written")
            break
        read = _read_elements if flags & _HAS_ELEMENTS else _read_block
        block = read(chunk, count, flags)
        _add_keys(store, block)
        _add_entries(log, block, is_first=blocks == 0)
        yield
    else:
        raise SnapshotFormatError(f"the snapshot ends early, after {blocks} blocks")
    log.skip_to(revision + 1)
    store._leased = True
    deleted: list[bytes] = []
    histories = iter(store._history)
    while part := list(islice(histories, slice_keys)):
        deleted += [key for key in part if key not in store._live]
        yield
    keys = iter(store._live)
    while part := list(islice(keys, slice_keys)):
        store.live_key_bytes += sum(map(len, part))
        yield
    store._order = yield from OrderedKeys.build(store._live, slice_keys)
    store._deleted = yield from OrderedKeys.build(deleted, slice_keys)
    store._log = log
    store.revision = revision
    store.compact_revision = compact_revision
    return removed_revision


_CUTS = Cuts()
_first_byte = itemgetter(0)


def _read_block(chunk: bytes, count: int, flags: int) -> Records:
    mains, start = _column("q", chunk, _BLOCK.size, count)
    lengths, start = _column("I", chunk, start, count)
    subs: array[int] | None = None
    if flags & _HAS_SUBS:
        subs, start = _column("I", chunk, start, count)
    size = sum(lengths)
    if start + size != len(chunk):
        raise SnapshotFormatError(f"a block of {len(chunk)} bytes has records of {start + size} bytes")
    # Not by ``struct.unpack``, which would keep the formats.
    records = struct.Struct("".join(map(_CUTS.__getitem__, lengths))).unpack_from(chunk, start)
    return Records(mains, subs, records)


def _read_elements(chunk: bytes, count: int, flags: int) -> Records:
    key_sizes, start = _column("I", chunk, _BLOCK.size, count)
    value_sizes, start = _column("I", chunk, start, count)
    try:
        return records_of(key_sizes, value_sizes, chunk[start:])
    except (ValueError, struct.error) as error:
        raise SnapshotFormatError(f"elements of a backup cannot be read: {error}") from error


def _add_keys(store: Versions, block: Records) -> None:
    """Add the records of a block to their keys.

    Hot: every record passes here when a member starts. So each step goes over the whole block by a call or two.
    """
    mains, _, records = block
    store.size_bytes += sum(map(len, records))
    keys = [
        record[4 : 4 + record[3]] if record[1] < 0x80 and record[3] < 0x80 else key_of(record) for record in records
    ]
    found = map(store._live.setdefault, keys, records)
    is_known = bytes(map(is_not, found, records))
    is_deletion = bytes(map(_first_byte, records))
    if any(is_known) or TOMBSTONE in is_deletion:
        for place, record in enumerate(records):
            if is_known[place] or is_deletion[place] == TOMBSTONE:
                add_version(store, keys[place], record, mains[place])


def _add_entries(log: RevisionLog, block: Records, *, is_first: bool) -> None:
    """Add the records of a block to the log; the first of them may belong to the last revision of the block before."""
    mains, subs, records = block
    earlier: tuple[bytes | None, ...] = ()
    if not is_first and mains[0] < log.next_revision:
        earlier = log.take_back()
        if mains[0] != log.next_revision or subs is None or subs[0] < len(earlier):
            raise SnapshotFormatError(f"a record of revision {mains[0]} stands after one of {log.next_revision}")
    if subs is None:
        log.load(mains, records)
        return
    count = len(records)
    kept_mains: array[int] = array("q")
    entries: list[Entry | None] = []
    place = 0
    while place < count:
        main = mains[place]
        following = place + 1
        while following < count and mains[following] == main:
            following += 1
        if following == place + 1 and subs[place] == 0:
            entries.append(records[place])
        else:
            members: list[bytes | None] = [None] * (subs[following - 1] + 1)
            if earlier:
                members[: len(earlier)] = earlier
                earlier = ()
            for position in range(place, following):
                members[subs[position]] = records[position]
            entries.append(tuple(members))
        kept_mains.append(main)
        place = following
    log.load(kept_mains, entries)


def add_version(store: Versions, key: bytes, record: bytes, revision: int) -> None:
    """Let a record follow what a key had before; it may stand among the live ones already."""
    live, histories = store._live, store._history
    replaced = live.pop(key, record) if record[0] == TOMBSTONE else live.get(key, record)
    had_history = key in histories
    if replaced is not record:
        histories[key] = extended(histories.get(key), mod_revision(replaced))
        store.history_bytes += len(replaced)
        store.history_records += 1
    if record[0] == TOMBSTONE:
        histories[key] = extended(histories.get(key), revision)
        store.history_bytes += len(record)
        store.history_records += 1
    else:
        live[key] = record
    if not had_history and key in histories:
        store.history_key_bytes += len(key)


def leased_keys(items: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[int, bytes]]:
    """Yield (lease, key) of those (key, record) that hang on a lease.

    The lease is a key-value's last field, so most records are passed over undecoded.
    """
    for key, record in items:
        if _LEASE_TAG in record[-_LEASE_BYTES_MAX:]:
            lease = decode(record).lease
            if lease:
                yield lease, key
