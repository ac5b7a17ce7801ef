"""Checks whether etcd's write-ahead log contains writes that are missing from its database.

etcd commits its database ten times per second, so a stopped etcd may have acknowledged writes that are only in the log.
Since etcd 3.5, both end at the same entry after a clean shutdown. etcd 3.4's database records only the last entry that
changed a key, and every start appends entries to the log, so the later entries must be inspected.

A segment is a sequence of frames, followed by zeros. A frame is an 8-byte little-endian header and a ``walpb.Record``.
The header's low 56 bits hold the record length, and its top byte holds the number of padding bytes.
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
"""The type of request entries. Other entries change the membership, which a restore replaces."""


def entries_after(directory: Path, index: int) -> list[Entry]:
    """Return the entries after ``index``, except those overwritten by a later leader. Empty if there is no log.

    Raises:
        DatabaseError: The files are not an etcd WAL.
        OSError: The log cannot be read.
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
            raise DatabaseError(f"{path}: corrupt or not an etcd WAL: {error}") from error
    return found[::-1]


def first_missing_write(entries: Iterable[Entry], leases: Collection[int]) -> int | None:
    """Return the index of an entry whose change to keys, leases or users may be missing from the database, or None.

    Args:
        entries: The entries after the database's index.
        leases: The lease IDs in the database.
    """
    last_word: dict[int, tuple[int, bool]] = {}  # lease ID -> (last entry index, whether the lease then exists)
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
    """Yield the serialized entries of a segment."""
    with path.open("rb") as segment:
        while True:
            head = segment.read(_FRAME.size)
            if len(head) < _FRAME.size:
                break
            (frame,) = _FRAME.unpack(head)
            if not frame:
                break
            record = Record.FromString(segment.read(frame & (1 << _LENGTH_BITS) - 1))
            segment.seek(frame >> _LENGTH_BITS & 7 if frame < 0 else 0, 1)
            if record.type == _ENTRY:
                yield record.data
