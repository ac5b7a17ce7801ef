"""Serializes a store to a stream of chunks, and restores it.

A snapshot is the revision log: every retained record with its revision. The rest of the store (current versions,
histories, key order, lease attachments) is derived from it. Log chunks are immutable, so taking a snapshot only copies
the chunk list, and the bytes are encoded while the store keeps changing.

The format is little-endian. The first chunk is a header: magic, format, revision, compact revision and removed revision
(the progress of physical compaction). Blocks of about 256 KiB follow::

    count:u32 flags:u32 | mains:i64*count | lengths:u32*count | subs:u32*count if flags & 1 | records joined

A store restored from a backup uses format 2, whose blocks hold the backup's elements (see ``elements``)::

    count:u32 flags:u32 = 2 | key sizes:u32*count | value sizes:u32*count | keys and values, interleaved

A revision's records may continue in the next block. The last chunk is a block with count 0 and the number of blocks in
its flags, which detects truncation. The file or transport is responsible for the integrity of each chunk.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import islice
from operator import is_not, itemgetter

from kvserver.limits import MVCC_SLICE_RECORDS as SLICE_KEYS
from kvserver.limits import MVCC_SNAPSHOT_BLOCK_BYTES as BLOCK_BYTES
from kvserver.limits import SNAPSHOT_CHUNK_BYTES_MAX as CHUNK_BYTES_MAX
from kvserver.mvcc.columns import Columns
from kvserver.mvcc.elements import Records, StructFormats, records_of
from kvserver.mvcc.history import extended
from kvserver.mvcc.ordered_keys import OrderedKeys
from kvserver.mvcc.records import TOMBSTONE, key_of, mod_revision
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
"""Per-record overhead in a block: the two revisions and the length."""
_LEASE_TAG = 0x30
_LEASE_BYTES_MAX = 11


class SnapshotFormatError(Exception):
    """The chunks are not a store snapshot that this version can read."""


def take(store: Versions, removed_revision: int) -> Iterator[bytes]:
    """Take a point-in-time snapshot of a store. The chunks are encoded lazily.

    Args:
        store: The store.
        removed_revision: The progress of physical compaction.
    """
    header = encode_header(store.revision, store.compact_revision, removed_revision)
    return _chunks(header, deque(store.log.view(0, store.revision + 1)), store.revision)


def encode_header(revision: int, compact_revision: int, removed_revision: int, *, has_elements: bool = False) -> bytes:
    """Encode the first chunk.

    Args:
        revision: The store revision.
        compact_revision: The store's compact revision.
        removed_revision: The progress of physical compaction.
        has_elements: Whether chunks from :func:`encode_elements` follow.
    """
    version = _FORMAT_WITH_ELEMENTS if has_elements else _FORMAT
    return _HEADER.pack(_MAGIC, version, revision, compact_revision, removed_revision)


def _chunks(header: bytes, chunks: deque[Chunk], revision: int) -> Iterator[bytes]:
    yield header
    mains: list[int] = []
    subs: list[int] = []
    records: list[bytes] = []
    size = 0
    blocks = 0

    def block() -> bytes:
        """Encode the buffered records and clear the buffers."""
        encoded = encode_block(mains, subs, list(map(len, records)), records)
        mains.clear()
        subs.clear()
        records.clear()
        return encoded

    # Drop each record once it is encoded, so that a concurrent compaction frees its memory before the snapshot ends.
    while chunks:
        entries = deque(chunks.popleft().items(0, revision + 1))
        while entries:
            main, entry = entries.popleft()
            if isinstance(entry, tuple):
                for sub, record in enumerate(entry):
                    if record is not None:
                        needed = _BLOCK.size + size + len(record) + _NUMBERS_BYTES * (len(records) + 1)
                        # A block may end in the middle of a transaction, because one transaction can delete millions of
                        # keys.
                        if needed > CHUNK_BYTES_MAX and records:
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
    """Encode the last chunk, which holds the number of blocks."""
    return _BLOCK.pack(0, blocks)


def encode_block(mains: Sequence[int], subs: Sequence[int], lengths: Sequence[int], records: Iterable[bytes]) -> bytes:
    """Encode a block of one or more records.

    Args:
        mains: The main revision of each record.
        subs: The sub revision of each record.
        lengths: The length of each record.
        records: The records, or parts that concatenate to them.
    """
    # Sub revisions are omitted if all are 0, even for a txn whose other records were compacted.
    has_subs = any(subs)
    parts = [_BLOCK.pack(len(lengths), _HAS_SUBS if has_subs else 0), _packed("q", mains), _packed("I", lengths)]
    if has_subs:
        parts.append(_packed("I", subs))
    parts += records
    return b"".join(parts)


def encode_elements(key_sizes: Sequence[int], value_sizes: Sequence[int], data: bytes) -> bytes:
    """Encode a block of one or more elements. The arguments are those of :func:`elements.records_of`."""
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
        raise SnapshotFormatError(f"a block of {len(chunk)} bytes is too short for its {count} records")
    column.frombytes(chunk[start:end])
    if sys.byteorder == "big":
        column.byteswap()
    return column, end


def load(store: Versions, chunks: Iterable[bytes], slice_keys: int = SLICE_KEYS) -> Generator[None, None, int]:
    """Incrementally load a snapshot into an empty store.

    Args:
        store: An empty store.
        chunks: The output of :func:`take`.
        slice_keys: The maximum number of keys to sort per step. If latency is irrelevant, one large step is fastest.

    Returns:
        The progress of physical compaction when the snapshot was taken.

    Raises:
        SnapshotFormatError: The chunks are malformed or truncated.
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
                raise SnapshotFormatError(f"found {blocks} blocks, but {flags} were written")
            break
        read = _read_elements if flags & _HAS_ELEMENTS else _read_block
        block = read(chunk, count, flags)
        _add_keys(store, block)
        _add_entries(log, block, is_first=blocks == 0)
        yield
    else:
        raise SnapshotFormatError(f"the snapshot is truncated after {blocks} blocks")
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


_RECORD_FORMATS = StructFormats()
_first_byte = itemgetter(0)


def _read_block(chunk: bytes, count: int, flags: int) -> Records:
    mains, start = _column("q", chunk, _BLOCK.size, count)
    lengths, start = _column("I", chunk, start, count)
    subs: array[int] | None = None
    if flags & _HAS_SUBS:
        subs, start = _column("I", chunk, start, count)
    size = sum(lengths)
    if start + size != len(chunk):
        raise SnapshotFormatError(f"a block has {len(chunk)} bytes, but its record lengths imply {start + size}")
    # Use a temporary Struct, because `struct.unpack` would keep each of these large formats in its cache.
    records = struct.Struct("".join(map(_RECORD_FORMATS.__getitem__, lengths))).unpack_from(chunk, start)
    return Records(mains, subs, records)


def _read_elements(chunk: bytes, count: int, flags: int) -> Records:
    key_sizes, start = _column("I", chunk, _BLOCK.size, count)
    value_sizes, start = _column("I", chunk, start, count)
    try:
        return records_of(key_sizes, value_sizes, chunk[start:])
    except (ValueError, struct.error) as error:
        raise SnapshotFormatError(f"cannot decode the elements of a backup: {error}") from error


def _add_keys(store: Versions, block: Records) -> None:
    """Add a block's records to the key index.

    Hot path: handles every record at startup, so each stage processes the whole block in one or two calls.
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
    """Add a block's records to the log. The first records may continue the previous block's last revision."""
    mains, subs, records = block
    earlier: tuple[bytes | None, ...] = ()
    if not is_first and mains[0] < log.next_revision:
        earlier = log.pop_last()
        if mains[0] != log.next_revision or subs is None or subs[0] < len(earlier):
            raise SnapshotFormatError(f"records out of order: revision {mains[0]} follows revision {log.next_revision}")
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
    """Add a record as a key's newest version. The record may already be in the live index."""
    live = store._live
    histories = store._history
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
    """Yield (lease, key) for each (key, record) that is attached to a lease.

    The lease is the last field of a key-value, so most records are skipped without decoding.
    """
    candidates = {key: record for key, record in items if _LEASE_TAG in record[-_LEASE_BYTES_MAX:]}
    leases = Columns(list(candidates.values())).numbers("lease")
    for lease, key in zip(leases, candidates, strict=True):
        if lease:
            yield lease, key
