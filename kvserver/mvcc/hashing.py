"""HashKV: the hash that members use to compare their histories, computed with etcd's algorithm.

It is the CRC-32C of ``"key"`` followed by all records in revision order. A record contributes its revision key (main
and sub as 8 big-endian bytes around ``_``, plus ``t`` for a tombstone) and its key-value (a tombstone: only the key).

A hash at revision r of a store compacted at C includes:
- no records above r;
- of the records at or below C, only those current at r or, if no key exists at r, all that compaction retains;
- never a tombstone at exactly C, because some etcd versions remove it and others keep it.
The hash is therefore independent of the progress of physical compaction. A revision bump is hashed with an empty value,
as in etcd (``records.bump_record``).
"""

from __future__ import annotations

from collections.abc import Generator, Iterator

from google_crc32c import extend

from kvserver import errors
from kvserver.limits import MVCC_HASH_SLICE_RECORDS as SLICE_RECORDS
from kvserver.mvcc.records import body_of, is_tombstone, key_of
from kvserver.mvcc.revision_log import Chunk
from kvserver.mvcc.versions import Versions
from kvserver.proto.conventions import varint

_SUB_ZERO = b"_" + bytes(8)


def hash_slices(store: Versions, revision: int) -> Generator[None, None, tuple[int, int, int]]:
    """Incrementally hash the history up to ``revision`` (0 for the current revision), as of the first step.

    Returns:
        (hash, compact revision, hashed revision).

    Raises:
        CompactedError: The revision is below the compact revision.
        FutureRevisionError: The revision is above the current revision.
        StateReplacedError: A snapshot replaced the store's state during the hash.
    """
    log = store.log
    compacted = store.compact_revision
    if 0 < revision < compacted:
        raise errors.CompactedError
    if revision > store.revision:
        raise errors.FutureRevisionError
    if revision < 0:
        # For a negative revision, no record is included, so the hash covers only the name of etcd's bucket, "key".
        return extend(0, b"key"), compacted, revision
    if revision == 0:
        revision = store.revision
    pins = (store.pin(revision), store.pin(max(compacted, 0)))
    try:
        chunks = store.log.view(0, revision + 1)
        any_key = yield from _any_key(store, chunks, revision)
        if store.log is not log:
            raise errors.StateReplacedError
        crc = extend(0, b"key")
        parts: list[bytes] = []
        visible_at = revision if any_key else compacted
        bumped = frozenset(store.bumped_revisions)
        seen = 0
        for main, sub, record in _records(chunks, revision):
            if main > compacted or _kept(store, record, main, visible_at):
                if main in bumped:
                    parts += (main.to_bytes(8, "big"), _SUB_ZERO)
                else:
                    _write(parts, record, main, b"_" + sub.to_bytes(8, "big") if sub else _SUB_ZERO)
            seen += 1
            if seen >= SLICE_RECORDS:
                seen = 0
                crc = extend(crc, b"".join(parts))
                parts.clear()
                yield
                if store.log is not log:
                    raise errors.StateReplacedError
        crc = extend(crc, b"".join(parts))
    finally:
        for pin in pins:
            store.unpin(pin)
    return crc, compacted, revision


def _records(chunks: list[Chunk], revision: int) -> Iterator[tuple[int, int, bytes]]:
    """Yield (main revision, sub revision, record) for all records up to ``revision``."""
    for chunk in chunks:
        for main, entry in chunk.items(0, revision + 1):
            if isinstance(entry, tuple):
                for sub, record in enumerate(entry):
                    if record is not None:
                        yield main, sub, record
            else:
                yield main, 0, entry


def _kept(store: Versions, record: bytes, main: int, visible_at: int) -> bool:
    """Return whether a record at or below the compact revision is included in the hash."""
    if is_tombstone(record):
        return False
    key = key_of(record)
    return store.get(key) is record or store.get_at(key, visible_at) is record


def _write(parts: list[bytes], record: bytes, main: int, sub: bytes) -> None:
    if is_tombstone(record):
        key = key_of(record)
        parts += (main.to_bytes(8, "big"), sub, b"t\x0a", varint(len(key)), key)
    else:
        parts += (main.to_bytes(8, "big"), sub, body_of(record))


def _any_key(store: Versions, chunks: list[Chunk], revision: int) -> Generator[None, None, bool]:
    """Return whether any key exists at ``revision``. The newest records usually decide this immediately."""
    if revision == store.revision:
        return len(store) > 0
    for chunk in reversed(chunks):
        for _, entry in chunk.items(0, revision + 1):
            for record in entry if isinstance(entry, tuple) else (entry,):
                if record is not None and not is_tombstone(record) and store.get_at(key_of(record), revision) is record:
                    return True
        yield
    return False
