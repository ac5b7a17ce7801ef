"""What the node writes into its log, and members send each other: kinds of entries, and records as bytes.

An entry's data is one byte of kind, and then the request exactly as the client sent it: nothing is encoded twice.

The write-ahead log carries opaque records of a type; what they hold is fixed here. A batch of entries is one record: a
header with the first index, the count and the common term, then the lengths, and the data joined. So a batch of a
thousand proposals costs a handful of C calls and no Python work an entry.

Every decoder checks what it reads and raises :class:`RecordError` with the reason. The storage has verified the
checksum before, so an error here means a foreign or newer format rather than damage.

The numbers of kinds and record types stand on disk and between members: never reuse or renumber one.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

import orjson

from kvserver import limits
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
"""A started member tells its name and client URLs: an etcdserverpb.Member."""
CLUSTER_VERSION = b"\x09"
"""The version that all members can speak: UTF-8 text."""
AUTH_CHANGE = b"\x0a"
"""A change of users, roles or whether they count: a number and its request, see ``auth.changes``."""
LOGIN = b"\x0b"
"""A user logged in: the digest of a token, the auth revision at which the password was checked, and the user."""
TOKENS_USED = b"\x0c"
"""Tokens that were used on a member: digest and milliseconds since then, of each."""
TOKENS_ENDED = b"\x0d"
"""The digests of tokens that nobody used for too long."""
SETTINGS = b"\x0e"
"""A change of the settings of a cluster that machines join by a token; see :func:`encode_settings`."""
LEASE_CHECKPOINT = b"\x0f"
"""Id and remaining seconds of leases; 0 seconds clears the checkpoint. From data format 4 on."""
SPACE_BUDGET = b"\x10"
"""A member's id, its quota, and the memory that its store may take."""
SPACE_ALARM = b"\x11"
"""The id of the member that raises the self-clearing NOSPACE alarm, or 0 to clear it."""
RESERVE_PUT = b"\x12"
RESERVE_TXN = b"\x13"
"""A put or txn on a full store: it is applied only if ``reserve`` admits it."""
REVISION_BUMP = b"\x14"
"""The revision that a restored store jumps to before it serves. From data format 4 on."""
FORWARDED = b"\x40"
"""A proposal that another member than the leader took: 16 bytes that identify it there, then a kind and its request."""
FORWARDED_BYTES = 17
"""What stands before the kind of a forwarded proposal."""
NAMED = b"\x41"
"""A proposal that says who asks: auth revision and user, then a kind and its request."""
FORWARDABLE = frozenset(
    kind[0]
    for kind in (
        *(PUT, DELETE_RANGE, TXN, COMPACT, LEASE_GRANT, LEASE_REVOKE, ALARM, MEMBER_PUBLISH),
        *(AUTH_CHANGE, LOGIN, TOKENS_USED, SETTINGS),
        *(SPACE_BUDGET, SPACE_ALARM, RESERVE_PUT, RESERVE_TXN, REVISION_BUMP),
    )
)
"""The kinds that any member may propose, as they are or named."""

# Types of records in the write-ahead log.
ENTRIES = 1
HARD_STATE = 2
SNAPSHOT_MARKER = 3
"""A saved snapshot of this member counts."""
SNAPSHOT_INSTALLED = 4
"""A snapshot of another member counts, and the log goes on after it: earlier entries do not count any more."""

_ENTRIES_HEADER = struct.Struct("<QQIB")  # first index, term of all, count, 1 when all are normal entries
_ENTRY_HEADER = struct.Struct("<QQIBI")  # the same of a single one, with its length
_HARD_STATE = struct.Struct("<QQQ")  # term, vote, commit
_MARKER = struct.Struct("<QQ")  # index, term
_NAME = struct.Struct("<QI")  # auth revision, bytes of the user's name
_LOGIN = struct.Struct("<32sQ")  # digest of the token, auth revision
_USE = struct.Struct("<32sI")  # digest of the token, milliseconds since it was used
_CHECKPOINT = struct.Struct("<qQ")  # lease id, remaining seconds
_DIGEST = struct.Struct("<32s")
_BUDGET = struct.Struct("<QQQ")  # member id, quota, memory
_ALARM = struct.Struct("<Q")  # member id
_REVISION = struct.Struct("<q")

CLUSTER = NAMED + _NAME.pack(0, 0)
"""Stands before the kind of what the cluster proposes by itself: it needs no permission. No user has an empty name."""


class RecordError(Exception):
    """A record's payload is not of the format this version writes."""


def encode_name(user: str, revision: int) -> bytes:
    """Encode who asks, to stand before the kind of the proposal.

    Args:
        user: the user's name, not empty.
        revision: the auth revision at which the user was known.
    """
    name = user.encode()
    return NAMED + _NAME.pack(revision, len(name)) + name


def decode_name(data: bytes) -> tuple[str, int, bytes]:
    """Decode a named proposal into user (empty: the cluster itself), auth revision, and the proposal.

    Hot: once a user's write.

    Raises:
        RecordError: it is cut off.
    """
    try:
        revision, size = _NAME.unpack_from(data, 1)
        start = 1 + _NAME.size
        user, inner = data[start : start + size].decode(), data[start + size :]
    except (struct.error, UnicodeDecodeError) as error:
        raise RecordError(f"a named proposal of {len(data)} bytes cannot be read: {error}") from error
    if not inner:
        raise RecordError(f"a named proposal of {len(data)} bytes proposes nothing")
    return user, revision, inner


def unwrap(data: bytes) -> bytes:
    """Return the kind and request of an entry, without who forwarded it and who asks."""
    if data[:1] == FORWARDED:
        data = data[FORWARDED_BYTES:]
    return decode_name(data)[2] if data[:1] == NAMED else data


def is_forwardable(data: bytes) -> bool:
    """Return whether any member may propose this."""
    if data[:1] == NAMED:
        try:
            data = decode_name(data)[2]
        except RecordError:
            return False
    return data[0] in FORWARDABLE


def encode_settings(changes: Mapping[str, str | None], expected: Mapping[str, str | None] | None = None) -> bytes:
    """Encode a change of the cluster's settings, without its kind.

    Args:
        changes: the new values by name; None deletes one.
        expected: what has to be set, or with None must not be, for any of them to change.
    """
    return orjson.dumps([changes, expected or {}])


def decode_settings(data: bytes) -> tuple[dict[str, str | None], dict[str, str | None]]:
    """Decode a change of settings with its kind into the new values and the expected ones."""
    changes, expected = orjson.loads(data[1:])
    return changes, expected


def encode_budget(member_id: int, quota_bytes: int, memory_bytes: int) -> bytes:
    """Encode a member's budget, without its kind."""
    return _BUDGET.pack(member_id, quota_bytes, memory_bytes)


def decode_budget(data: bytes) -> tuple[int, int, int]:
    """Decode a budget with its kind into the member's id, its quota and its memory."""
    member_id, quota_bytes, memory_bytes = _BUDGET.unpack_from(data, 1)
    return member_id, quota_bytes, memory_bytes


def encode_alarm(member_id: int) -> bytes:
    """Encode who raises the self-clearing alarm, or 0 to clear it, without the kind."""
    return _ALARM.pack(member_id)


def decode_alarm(data: bytes) -> int:
    """Decode what :func:`encode_alarm` made, with its kind before it."""
    return int(_ALARM.unpack_from(data, 1)[0])


def encode_revision(revision: int) -> bytes:
    """Encode the target of a revision bump, without the kind."""
    return _REVISION.pack(revision)


def decode_revision(data: bytes) -> int:
    """Decode what :func:`encode_revision` made, with its kind before it."""
    return int(_REVISION.unpack_from(data, 1)[0])


def encode_login(digest: bytes, revision: int, user: str) -> bytes:
    """Encode a login, without its kind."""
    return _LOGIN.pack(digest, revision) + user.encode()


def decode_login(data: bytes) -> tuple[bytes, int, str]:
    """Decode a login with its kind into the token's digest, the auth revision and the user."""
    digest, revision = _LOGIN.unpack_from(data, 1)
    return digest, revision, data[1 + _LOGIN.size :].decode()


def encode_uses(uses: Iterable[tuple[bytes, float]]) -> bytes:
    """Encode which tokens were used how many seconds ago, without the kind."""
    return b"".join(_USE.pack(digest, min(round(1000 * age), 0xFFFFFFFF)) for digest, age in uses)


def decode_uses(data: bytes) -> list[tuple[bytes, float]]:
    """Decode what :func:`encode_uses` made, with its kind before it."""
    return [(digest, milliseconds / 1000) for digest, milliseconds in _USE.iter_unpack(data[1:])]


def encode_checkpoints(checkpoints: Iterable[tuple[int, int]]) -> bytes:
    """Encode ids of leases with their remaining seconds, without the kind."""
    return b"".join(_CHECKPOINT.pack(*checkpoint) for checkpoint in checkpoints)


def decode_checkpoints(data: bytes) -> list[tuple[int, int]]:
    """Decode what :func:`encode_checkpoints` made, with its kind before it."""
    return list(_CHECKPOINT.iter_unpack(data[1:]))


def decode_digests(data: bytes) -> list[bytes]:
    """Decode the digests of an entry that has nothing else."""
    return [digest for (digest,) in _DIGEST.iter_unpack(data[1:])]


def encode_entries(entries: Sequence[Entry]) -> list[bytes]:
    """Encode consecutive entries as record payloads, one for each run of equal terms, as far as it fits one record.

    Runs are nearly always one: entries of several terms meet in one batch only while a member catches up, and many
    requests of the largest size have to arrive at once to exceed a record.
    """
    first, last = entries[0], entries[-1]
    if first is last and not first.type:  # a client that waits for each answer: 0.4 us instead of 2.9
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
        RecordError: lengths and counts do not add up.
    """
    try:
        first_index, term, count, all_normal = _ENTRIES_HEADER.unpack_from(payload)
        position = _ENTRIES_HEADER.size
        lengths = struct.unpack_from(f"<{count}I", payload, position)
    except struct.error as error:
        raise RecordError(f"entries record of {len(payload)} bytes is shorter than its own header says") from error
    position += 4 * count
    types = bytes(count)
    if not all_normal:
        types = payload[position : position + count]
        position += count
    ends = list(accumulate(lengths, initial=position))
    if ends[-1] != len(payload) or len(types) != count:
        raise RecordError(f"entries record says {ends[-1]} bytes, but has {len(payload)}")
    return [
        Entry(term, first_index + number, types[number], payload[ends[number] : ends[number + 1]])
        for number in range(count)
    ]


def entries_span(payload: bytes) -> tuple[int, int]:
    """Return the first and the last index of a record of entries, without decoding them.

    Raises:
        RecordError: it is too short to have a header, or empty.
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
        RecordError: the payload has another length.
    """
    if len(payload) != _HARD_STATE.size:
        raise RecordError(f"hard state record has {len(payload)} bytes, expected {_HARD_STATE.size}")
    term, vote, commit = _HARD_STATE.unpack(payload)
    return HardState(term, vote, commit)


def encode_marker(index: int, term: int) -> bytes:
    """Encode either record that makes a snapshot count."""
    return _MARKER.pack(index, term)


def decode_marker(payload: bytes) -> tuple[int, int]:
    """Decode either snapshot record into (index, term).

    Raises:
        RecordError: the payload has another length.
    """
    if len(payload) != _MARKER.size:
        raise RecordError(f"snapshot marker has {len(payload)} bytes, expected {_MARKER.size}")
    index, term = _MARKER.unpack(payload)
    return index, term
