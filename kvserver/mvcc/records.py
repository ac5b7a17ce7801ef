"""Records: the stored form of one version of a key.

A record is a serialized ``mvccpb.KeyValue`` framed as field 2 (``0x12 length key-value``). That is the tag of
``RangeResponse.kvs``, ``PutResponse.prev_kv`` and ``Event.kv``, so a response is a header plus concatenated records,
with no decoding. A deletion is a tombstone: a record with only the key and mod_revision, as in a DELETE event. Its
first byte is 0x13, so it can be distinguished from a put without decoding.

Records are immutable and compared by identity: the live index, the key's history and the revision log share one object.
This module must not know where records are stored.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

from kvserver.limits import RESPONSE_PART_BYTES
from kvserver.proto.conventions import NUMBERS, varint
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import RangeResponse
from kvserver.proto.views_pb2 import BodiesView, KeysView

parse_key_value = KeyValue.FromString
serialize_key_value = KeyValue.SerializeToString
"""Decode and encode an unframed key-value. Bound once because they are used on hot paths."""

_parse_records = RangeResponse.FromString

PREFIXES = tuple([b"\x12" + number for number in NUMBERS])
"""``0x12 length`` for bodies of up to 16,383 bytes."""

_EVENT_PREFIXES = tuple([b"\x5a" + number for number in NUMBERS])


TOMBSTONE = 0x13
"""The first byte of a tombstone. No message field starts with this byte."""

KEY_OFFSET_MAX = 12
"""In a record, the key follows two tags and two lengths of at most five bytes each."""

LARGE_RECORD_BYTES = 4096
"""From about this size, skipping a record's value in Python is faster than letting protobuf copy it."""

# This matches a record's create_revision, mod_revision and version fields (each a protobuf tag and a varint), up to the
# tag of its value.
_NUMBERS_BEFORE_VALUE = re.compile(rb"(?:[\x10\x18\x20][\x80-\xff]*[\x00-\x7f]){0,3}(?=\x2a)")


def is_tombstone(record: bytes) -> bool:
    """Return whether a record is a tombstone."""
    return record[0] == TOMBSTONE


def framed(tag: bytes, body: bytes) -> bytes:
    """Frame ``body`` as a length-delimited field."""
    return tag + varint(len(body)) + body


def frame_record(body: bytes) -> bytes:
    """Frame a serialized key-value as a record."""
    length = len(body)
    return PREFIXES[length] + body if length < 0x4000 else b"\x12" + varint(length) + body


def body_offset(record: bytes) -> int:
    """Return the offset of the serialized key-value, after the tag and the length."""
    offset = 1
    while record[offset] > 0x7F:
        offset += 1
    return offset + 1


def body_of(record: bytes) -> bytes:
    """Return the serialized key-value of a record."""
    if record[1] < 0x80:
        return record[2:]
    if record[2] < 0x80:
        return record[3:]
    return record[body_offset(record) :]


def decode(record: bytes) -> KeyValue:
    """Decode a record."""
    return parse_key_value(record[2:] if record[1] < 0x80 else record[3:] if record[2] < 0x80 else body_of(record))


def decode_metadata(record: bytes) -> KeyValue:
    """Decode a record for its key, revisions, version and lease. A large value is left out, to avoid copying it."""
    start = 2 if record[1] < 0x80 else 3 if record[2] < 0x80 else body_offset(record)
    if len(record) >= LARGE_RECORD_BYTES and (numbers := _NUMBERS_BEFORE_VALUE.match(record, _skip(record, start))):
        value_start = numbers.end()
        return parse_key_value(record[start:value_start] + record[_skip(record, value_start) :])
    return parse_key_value(record[start:])


def _skip(record: bytes, offset: int) -> int:
    """Return the end of the length-delimited field that starts at ``offset``."""
    length = shift = 0
    while True:
        offset += 1
        length |= (record[offset] & 0x7F) << shift
        if record[offset] < 0x80:
            return offset + 1 + length
        shift += 7


def is_batch(records: Sequence[bytes]) -> bool:
    """Return whether records are many and small enough to be joined and parsed in one call."""
    return len(records) >= 4 and sum(map(len, records)) <= RESPONSE_PART_BYTES


def decode_all(records: Sequence[bytes], *, needs_values: bool = True) -> Sequence[KeyValue]:
    """Decode records that are not tombstones. Many small records are decoded in one call, which is 3x faster."""
    if not is_batch(records):
        return list(map(decode if needs_values else decode_metadata, records))
    return _parse_records(b"".join(records)).kvs[:]


def key_of(record: bytes) -> bytes:
    """Return a record's key without decoding the rest; it is the first field of every key-value."""
    offset = 2 if record[1] < 0x80 else body_offset(record)
    length = record[offset + 1]
    if length < 0x80:
        offset += 2
        return record[offset : offset + length]
    return decode_metadata(record).key


def mod_revision(record: bytes) -> int:
    """Return a record's mod_revision."""
    return decode_metadata(record).mod_revision


def tombstone(key: bytes, revision: bytes) -> bytes:
    """Encode a tombstone for ``key``.

    Args:
        key: The deleted key.
        revision: The main revision, already encoded as a varint because a range delete shares one revision.
    """
    length = varint(len(key))
    size = varint(2 + len(length) + len(key) + len(revision))
    return b"".join((b"\x13", size, b"\x0a", length, key, b"\x18", revision))


def tombstones(keys: Iterable[bytes], revision: bytes) -> list[bytes]:
    """A faster batch version of :func:`tombstone`."""
    end = b"\x18" + revision
    beginnings: dict[int, bytes] = {}
    records = []
    for key in keys:
        length = len(key)
        beginning = beginnings.get(length)
        if beginning is None:
            field = b"\x0a" + varint(length)
            beginning = b"\x13" + varint(len(field) + length + len(end)) + field
            beginnings[length] = beginning
        records.append(beginning + key + end)
    return records


def key_field(body: bytes) -> bytes:
    """Return the ``key`` field, which is the first field of a serialized key-value."""
    length = body[1]
    if length < 0x80:
        return body[: 2 + length]
    key = parse_key_value(body).key
    return b"\x0a" + varint(len(key)) + key


def bump_record(revision: int) -> bytes:
    """Encode the placeholder record at the revision that a restore bumped the store to.

    ``etcdutl snapshot restore --bump-revision`` writes an empty value there, which etcd treats as a version of the key
    ``""``. No request can address that key. This store does the same but adds a mod_revision. Output in etcd's format
    (hashes, database files) uses the empty value again.
    """
    return frame_record(b"\x0a\x00\x18" + varint(revision))


def first_version(key: bytes, value: bytes, lease: int, revision: int) -> bytes:
    """Encode the key-value of a key created at main revision ``revision``."""
    number = varint(revision)
    fields = [b"\x0a", varint(len(key)), key, b"\x10", number, b"\x18", number, b"\x20\x01"]
    if value:
        fields += (b"\x2a", varint(len(value)), value)
    if lease:
        fields.append(_lease_field(lease))
    # Joining the parts is twice as fast as formatting them with %.
    return b"".join(fields)


@lru_cache(maxsize=1024)
def _lease_field(lease: int) -> bytes:
    """Encode the ``lease`` field. Cached, because encoding a random 63-bit id costs as much as the rest of a put."""
    return b"\x30" + varint(lease)


def without_values(records: Sequence[bytes]) -> list[bytes]:
    """Return the records with empty values, for ``keys_only``. Hot path: every scan of a queue."""
    if is_batch(records):
        keys = KeysView.FromString(b"".join(records))
        keys.DiscardUnknownFields()
        return list(map(frame_record, BodiesView.FromString(keys.SerializeToString()).kvs[:]))
    found = []
    for message in decode_all(records, needs_values=False):
        message.value = b""
        found.append(frame_record(serialize_key_value(message)))
    return found


def event(record: bytes) -> bytes:
    """Encode a record as an event, framed as ``WatchResponse.events``."""
    length = len(record)
    if record[0] == TOMBSTONE:
        return b"\x5a%b\x08\x01\x12%b" % (varint(length + 2), record[1:])
    return _EVENT_PREFIXES[length] + record if length < 0x4000 else b"\x5a" + varint(length) + record


def event_with_previous(record: bytes, previous: bytes) -> bytes:
    """Encode a record as an event that includes the version it replaced (``prev_kv``)."""
    tag = b"\x08\x01\x12" if record[0] == TOMBSTONE else b"\x12"
    body = b"".join((tag, record[1:], b"\x1a", previous[1:]))
    return b"\x5a" + varint(len(body)) + body
