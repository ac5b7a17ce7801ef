"""The write-ahead log of an etcd: only whether it has writes that the database lacks.

A stopped etcd may have acknowledged writes that are in its log and not in its database yet: it commits the database ten
times a second. After a clean stop both end at the same entry from etcd 3.5 on. The database of etcd 3.4 notes only
the last entry that changed a key, and each start adds some to the log; so the entries after it are looked at.

A segment is a row of frames: 8 bytes, little-endian, of which the low 56 bits are the length of the record and the top
byte says how many bytes fill the frame up; then the record, a ``walpb.Record``. Zeros follow the last one.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from kvserver.bbolt.pages import DatabaseError
from kvserver.proto.rpc_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from kvserver.proto.wal_pb2 import Entry, Record, Request

_FRAME = struct.Struct("<q")
_LENGTH_BITS = 56
_ENTRY = 2
_NORMAL = 0
"""The type of entries with requests; the others change members, which a restore replaces."""


def entries_after(directory: Path, index: int) -> list[Entry]:
    """Return the entries of a log after an index, without those that a later leader replaced; none without a log.

    Raises:
        DatabaseError: it is no log of etcd.
        OSError: it cannot be read.
    """
    found: list[Entry] = []
    for path in sorted(directory.glob("*-*.wal"), reverse=True):
        try:
            for entry in map(Entry.FromString, reversed(list(_entries(path)))):
                if entry.Index <= index:
                    return found[::-1]
                if not found or entry.Index < found[-1].Index:
                    found.append(entry)
        except DecodeError as error:
            raise DatabaseError(f"{path}: no log of etcd, or damaged: {error}") from error
    return found[::-1]


def first_missing_write(entries: Iterable[Entry], leases: Collection[int]) -> int | None:
    """Return the index of an entry that may have changed keys, leases or users beyond a database; None if none has.

    Args:
        entries: those after the database's index.
        leases: the ids of its leases.
    """
    last_word: dict[int, tuple[int, bool]] = {}  # by lease: the entry, and whether the lease exists after it
    for entry in entries:
        if entry.Type != _NORMAL:
            continue
        try:
            request = Request.FromString(entry.Data)
            if request.v2:
                continue
            if len(UnknownFieldSet(request)):
                return entry.Index
            if request.lease_grant:
                last_word[LeaseGrantRequest.FromString(request.lease_grant).ID] = (entry.Index, True)
            elif request.lease_revoke:
                last_word[LeaseRevokeRequest.FromString(request.lease_revoke).ID] = (entry.Index, False)
        except DecodeError:
            return entry.Index
    return min((index for lease, (index, exists) in last_word.items() if exists != (lease in leases)), default=None)


def _entries(path: Path) -> Iterator[bytes]:
    """Yield the entries of a segment, serialized."""
    with path.open("rb") as segment:
        while len(head := segment.read(_FRAME.size)) == _FRAME.size:
            (frame,) = _FRAME.unpack(head)
            if not frame:
                break
            record = Record.FromString(segment.read(frame & (1 << _LENGTH_BITS) - 1))
            segment.seek(frame >> _LENGTH_BITS & 7 if frame < 0 else 0, 1)
            if record.type == _ENTRY:
                yield record.data
