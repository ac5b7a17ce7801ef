"""The entry kinds and WAL record encodings used on disk and between members.

An entry's data is a one-byte kind followed by the request exactly as the client sent it, so nothing is encoded twice.

The write-ahead log stores opaque typed records, whose contents are defined here. A batch of entries is one record: a
header with the first index, the count and the common term, then the lengths, then the concatenated data. A batch of a
thousand proposals thus costs a few C calls and no per-entry Python work.

Decoders validate their input and raise :class:`RecordError`. The storage layer has already verified the checksum, so an
error here means a foreign or newer format rather than corruption.

Kind and record type numbers are part of the disk and wire formats: never reuse or renumber them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

import orjson

from kvserver import limits
from kvserver.proto.rpc_pb2 import LeaseRevokeRequest
from kvserver.raft import Entry, HardState

# Kinds of log entries: the first byte of their data.
PUT = b"\x01"
DELETE_RANGE = b"\x02"
TXN = b"\x03"
COMPACT = b"\x04"
LEASE_GRANT = b"\x05"
LEASE_REVOKE = b"\x06"
ALARM = b"\x07"
MEMBER_PUBLISH = b"\x08"
"""A started member's name and client URLs, as an etcdserverpb.Member."""
CLUSTER_VERSION = b"\x09"
"""The cluster version, as UTF-8 text."""
AUTH_CHANGE = b"\x0a"
"""A change to users, roles or the auth status: a change number and its request; see ``auth.changes``."""
LOGIN = b"\x0b"
"""A login: the token digest, the auth revision at which the password was verified, and the user name."""
TOKENS_USED = b"\x0c"
"""The tokens used on a member: for each, its digest and the milliseconds since its last use."""
TOKENS_ENDED = b"\x0d"
"""The digests of tokens that expired from disuse."""
SETTINGS = b"\x0e"
"""A change to the settings of a cluster with join tokens; see :func:`encode_settings`."""
LEASE_CHECKPOINT = b"\x0f"
"""Lease ids with their remaining seconds; 0 clears the checkpoint. Since data format 4."""
SPACE_BUDGET = b"\x10"
"""A member's id, quota and store memory budget."""
SPACE_ALARM = b"\x11"
"""The id of the member that raises the self-clearing NOSPACE alarm, or 0 to clear it."""
RESERVE_PUT = b"\x12"
RESERVE_TXN = b"\x13"
"""A put or txn on a full store: it is applied only if ``reserve`` admits it."""
REVISION_BUMP = b"\x14"
"""The revision that a restored store jumps to before it serves. Since data format 4."""
DISK_LIMIT = b"\x18"
"""A member's id and the store size that its disk can hold, or 0 if that exceeds its quota. Since data format 5."""
LAST_RESERVE_TXN = b"\x19"
OVERDRAFT_PUT = b"\x1a"
OVERDRAFT_TXN = b"\x1b"
"""A reserve write that ``overdraft`` must admit too. Since data format 5."""
FORMAT_VERSION = b"\x1c"
"""Replaces ``CLUSTER_VERSION`` from data format 5 on, so that an older server stops at this unknown kind of entry."""
PUT_BY_TIER = (PUT, RESERVE_PUT, RESERVE_PUT, OVERDRAFT_PUT)
TXN_BY_TIER = (TXN, RESERVE_TXN, LAST_RESERVE_TXN, OVERDRAFT_TXN)
"""The kind of a put and of a txn for each ``reserve.Tier``."""
FORWARDED = b"\x40"
"""A proposal forwarded by a follower: a 16-byte proposal id, then a kind and its request."""
FORWARDED_BYTES = 17
"""The length of a forwarded proposal's prefix."""
NAMED = b"\x41"
"""A proposal with its caller's identity: the auth revision and user name, then a kind and its request."""
FORWARDABLE = frozenset(
    kind[0]
    for kind in (
        *(PUT, DELETE_RANGE, TXN, COMPACT, LEASE_GRANT, LEASE_REVOKE, ALARM, MEMBER_PUBLISH),
        *(AUTH_CHANGE, LOGIN, TOKENS_USED, SETTINGS),
        *(SPACE_BUDGET, SPACE_ALARM, RESERVE_PUT, RESERVE_TXN, REVISION_BUMP, DISK_LIMIT),
        *(LAST_RESERVE_TXN, OVERDRAFT_PUT, OVERDRAFT_TXN),
    )
)
"""The kinds that any member may propose, with or without a ``NAMED`` prefix."""
MEMBERSHIP_KINDS = (MEMBER_PUBLISH, SETTINGS)
"""The kinds that a member needs to start, to join or to renew its certificate. Clients cannot crowd them out."""

# Types of records in the write-ahead log.
ENTRIES = 1
HARD_STATE = 2
SNAPSHOT_MARKER = 3
"""Commits a snapshot that this member saved."""
SNAPSHOT_INSTALLED = 4
"""Commits a snapshot received from a peer. The log continues after it, and earlier entries are void."""

_ENTRIES_HEADER = struct.Struct("<QQIB")  # first index, common term, count, 1 if all are normal entries
_ENTRY_HEADER = struct.Struct("<QQIBI")  # the fields above, then the length of the only entry
_HARD_STATE = struct.Struct("<QQQ")  # term, vote, commit
_MARKER = struct.Struct("<QQ")  # index, term
_NAME = struct.Struct("<QI")  # auth revision, length of the user name
_LOGIN = struct.Struct("<32sQ")  # digest of the token, auth revision
_USE = struct.Struct("<32sI")  # digest of the token, milliseconds since it was used
_CHECKPOINT = struct.Struct("<qQ")  # lease id, remaining seconds
_DIGEST = struct.Struct("<32s")
_BUDGET = struct.Struct("<QQQ")  # member id, quota, memory
_DISK_LIMIT = struct.Struct("<QQ")  # member id, store size
_ALARM = struct.Struct("<Q")  # member id
_REVISION = struct.Struct("<q")

CLUSTER = NAMED + _NAME.pack(0, 0)
"""The prefix of internal proposals, which need no permission. It uses the empty name, which no user can have."""


class RecordError(Exception):
    """A record's payload is not in the format that this version writes."""


def encode_name(user: str, revision: int) -> bytes:
    """Encode the caller's identity as a proposal prefix.

    Args:
        user: the user name; must not be empty.
        revision: the auth revision at which the user was authenticated.
    """
    name = user.encode()
    return NAMED + _NAME.pack(revision, len(name)) + name


def decode_name(data: bytes) -> tuple[str, int, bytes]:
    """Decode a named proposal into the user (empty if internal), the auth revision and the inner proposal.

    Hot: called once per authenticated write.

    Raises:
        RecordError: the proposal is truncated.
    """
    try:
        revision, size = _NAME.unpack_from(data, 1)
        start = 1 + _NAME.size
        user = data[start : start + size].decode()
        inner = data[start + size :]
    except (struct.error, UnicodeDecodeError) as error:
        raise RecordError(f"cannot decode a named proposal of {len(data)} bytes: {error}") from error
    if not inner:
        raise RecordError(f"a named proposal of {len(data)} bytes has no request")
    return user, revision, inner


def unwrap(data: bytes) -> bytes:
    """Return an entry's kind and request, without the ``FORWARDED`` and ``NAMED`` prefixes."""
    if data[:1] == FORWARDED:
        data = data[FORWARDED_BYTES:]
    return decode_name(data)[2] if data[:1] == NAMED else data


def revoked_leases(entries: Iterable[Entry]) -> dict[int, int]:
    """Return the leases that the entries revoke, each with the index of its last revocation."""
    proposals = ((unwrap(entry.data), entry.index) for entry in entries if not entry.type)
    return {LeaseRevokeRequest.FromString(data[1:]).ID: index for data, index in proposals if data[:1] == LEASE_REVOKE}


def is_forwardable(data: bytes) -> bool:
    """Return whether a follower may forward this proposal."""
    if data[:1] == NAMED:
        try:
            data = decode_name(data)[2]
        except RecordError:
            return False
    return data[0] in FORWARDABLE


def encode_settings(changes: Mapping[str, str | None], expected: Mapping[str, str | None] | None = None) -> bytes:
    """Encode a change to the cluster settings, without the kind byte.

    Args:
        changes: the new values by name; None deletes a setting.
        expected: the values required for the change to apply; None requires a setting to be absent.
    """
    return orjson.dumps([changes, expected or {}])


def decode_settings(data: bytes) -> tuple[dict[str, str | None], dict[str, str | None]]:
    """Decode a ``SETTINGS`` entry into the new values and the expected values."""
    changes, expected = orjson.loads(data[1:])
    return changes, expected


def encode_budget(member_id: int, quota_bytes: int, memory_bytes: int) -> bytes:
    """Encode a member's budget, without the kind byte."""
    return _BUDGET.pack(member_id, quota_bytes, memory_bytes)


def decode_budget(data: bytes) -> tuple[int, int, int]:
    """Decode a ``SPACE_BUDGET`` entry into the member id, quota and memory budget."""
    member_id, quota_bytes, memory_bytes = _BUDGET.unpack_from(data, 1)
    return member_id, quota_bytes, memory_bytes


def encode_disk_limit(member_id: int, size_bytes: int) -> bytes:
    """Encode a member's disk limit, without the kind byte."""
    return _DISK_LIMIT.pack(member_id, size_bytes)


def decode_disk_limit(data: bytes) -> tuple[int, int]:
    """Decode a ``DISK_LIMIT`` entry into the member id and the store size."""
    member_id, size_bytes = _DISK_LIMIT.unpack_from(data, 1)
    return member_id, size_bytes


def encode_alarm(member_id: int) -> bytes:
    """Encode the member that raises the self-clearing alarm, or 0 to clear it, without the kind byte."""
    return _ALARM.pack(member_id)


def decode_alarm(data: bytes) -> int:
    """Decode a ``SPACE_ALARM`` entry into the member id."""
    return int(_ALARM.unpack_from(data, 1)[0])


def encode_revision(revision: int) -> bytes:
    """Encode the target of a revision bump, without the kind byte."""
    return _REVISION.pack(revision)


def decode_revision(data: bytes) -> int:
    """Decode a ``REVISION_BUMP`` entry into the target revision."""
    return int(_REVISION.unpack_from(data, 1)[0])


def encode_login(digest: bytes, revision: int, user: str) -> bytes:
    """Encode a login, without the kind byte."""
    return _LOGIN.pack(digest, revision) + user.encode()


def decode_login(data: bytes) -> tuple[bytes, int, str]:
    """Decode a ``LOGIN`` entry into the token digest, the auth revision and the user name."""
    digest, revision = _LOGIN.unpack_from(data, 1)
    return digest, revision, data[1 + _LOGIN.size :].decode()


def encode_uses(uses: Iterable[tuple[bytes, float]]) -> bytes:
    """Encode (token digest, seconds since last use) pairs, without the kind byte."""
    return b"".join(_USE.pack(digest, min(round(1000 * age), 0xFFFFFFFF)) for digest, age in uses)


def decode_uses(data: bytes) -> list[tuple[bytes, float]]:
    """Decode a ``TOKENS_USED`` entry into (token digest, seconds since last use) pairs."""
    return [(digest, milliseconds / 1000) for digest, milliseconds in _USE.iter_unpack(data[1:])]


def encode_checkpoints(checkpoints: Iterable[tuple[int, int]]) -> bytes:
    """Encode (lease id, remaining seconds) pairs, without the kind byte."""
    return b"".join(_CHECKPOINT.pack(*checkpoint) for checkpoint in checkpoints)


def decode_checkpoints(data: bytes) -> list[tuple[int, int]]:
    """Decode a ``LEASE_CHECKPOINT`` entry into (lease id, remaining seconds) pairs."""
    return list(_CHECKPOINT.iter_unpack(data[1:]))


def decode_digests(data: bytes) -> list[bytes]:
    """Decode a ``TOKENS_ENDED`` entry into token digests."""
    return [digest for (digest,) in _DIGEST.iter_unpack(data[1:])]


def encode_entries(entries: Sequence[Entry]) -> list[bytes]:
    """Encode consecutive entries as record payloads, split at term changes and at the record size limit.

    The result is almost always one payload. A batch spans terms only while a member catches up, and exceeds a record
    only if many maximum-size requests arrive together.
    """
    first = entries[0]
    last = entries[-1]
    # This fast path serves a client that sends one write at a time. It takes 0.4 microseconds instead of 2.9.
    if first is last and not first.type:
        return [_ENTRY_HEADER.pack(first.index, first.term, 1, 1, len(first.data)) + first.data]
    if first.term != last.term:
        cut = next(position for position, entry in enumerate(entries) if entry.term != first.term)
        return [*encode_entries(entries[:cut]), *encode_entries(entries[cut:])]
    count = len(entries)
    datas = [entry.data for entry in entries]
    lengths = list(map(len, datas))
    if sum(lengths) > limits.ENTRIES_RECORD_BYTES_MAX and count > 1:
        return [*encode_entries(entries[: count // 2]), *encode_entries(entries[count // 2 :])]
    types = bytes([entry.type for entry in entries])
    all_normal = not any(types)
    parts = [
        _ENTRIES_HEADER.pack(first.index, first.term, count, all_normal),
        struct.pack(f"<{count}I", *lengths),
    ]
    if not all_normal:
        parts.append(types)
    parts.extend(datas)
    return [b"".join(parts)]


def decode_entries(payload: bytes) -> list[Entry]:
    """Decode one record of entries.

    Raises:
        RecordError: the lengths and counts are inconsistent.
    """
    try:
        first_index, term, count, all_normal = _ENTRIES_HEADER.unpack_from(payload)
        position = _ENTRIES_HEADER.size
        lengths = struct.unpack_from(f"<{count}I", payload, position)
    except struct.error as error:
        raise RecordError(f"entries record of {len(payload)} bytes is shorter than its header declares") from error
    position += 4 * count
    types = bytes(count)
    if not all_normal:
        types = payload[position : position + count]
        position += count
    ends = list(accumulate(lengths, initial=position))
    if ends[-1] != len(payload) or len(types) != count:
        raise RecordError(f"entries record declares {ends[-1]} bytes, but has {len(payload)}")
    return [
        Entry(term, first_index + number, types[number], payload[ends[number] : ends[number + 1]])
        for number in range(count)
    ]


def entries_span(payload: bytes) -> tuple[int, int]:
    """Return the first and last index of a record of entries, without decoding them.

    Raises:
        RecordError: the record has no header or no entries.
    """
    try:
        first_index, _, count, _ = _ENTRIES_HEADER.unpack_from(payload)
    except struct.error as error:
        raise RecordError(f"entries record of {len(payload)} bytes has no header") from error
    if not count:
        raise RecordError("entries record without entries")
    return first_index, first_index + count - 1


def encode_hard_state(state: HardState) -> bytes:
    """Encode term, vote and commit index."""
    return _HARD_STATE.pack(state.term, state.vote, state.commit)


def decode_hard_state(payload: bytes) -> HardState:
    """Decode term, vote and commit index.

    Raises:
        RecordError: the payload has the wrong length.
    """
    if len(payload) != _HARD_STATE.size:
        raise RecordError(f"hard state record has {len(payload)} bytes, expected {_HARD_STATE.size}")
    term, vote, commit = _HARD_STATE.unpack(payload)
    return HardState(term, vote, commit)


def encode_marker(index: int, term: int) -> bytes:
    """Encode a ``SNAPSHOT_MARKER`` or ``SNAPSHOT_INSTALLED`` record."""
    return _MARKER.pack(index, term)


def decode_marker(payload: bytes) -> tuple[int, int]:
    """Decode either snapshot record into (index, term).

    Raises:
        RecordError: the payload has the wrong length.
    """
    if len(payload) != _MARKER.size:
        raise RecordError(f"snapshot marker has {len(payload)} bytes, expected {_MARKER.size}")
    index, term = _MARKER.unpack(payload)
    return index, term
