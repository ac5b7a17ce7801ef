"""Records: framing, decoding, events."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.mvcc import records
from kvserver.proto.conventions import varint
from kvserver.proto.kv_pb2 import Event, KeyValue
from kvserver.proto.rpc_pb2 import RangeResponse, WatchResponse

revisions = st.one_of(st.integers(1, 300), st.integers(1, 2**63 - 1))
leases = st.one_of(st.just(0), st.integers(-(2**63), 2**63 - 1))
texts = st.one_of(st.binary(max_size=8), st.sampled_from([b"k" * 127, b"k" * 128, b"v" * 16383, b"v" * 20000]))


@given(texts.filter(bool), texts, leases, revisions)
def test_custom_encoded_record_of_a_new_key_equals_its_protobuf_serialization(
    key: bytes, value: bytes, lease: int, revision: int
) -> None:
    message = KeyValue(key=key, value=value, lease=lease, create_revision=revision, mod_revision=revision, version=1)
    assert records.first_version(key, value, lease, revision) == message.SerializeToString(deterministic=True)


@given(texts.filter(bool), texts, leases, revisions)
def test_stored_key_value_record_is_valid_protobuf_for_a_range_response(
    key: bytes, value: bytes, lease: int, revision: int
) -> None:
    record = records.frame_record(records.first_version(key, value, lease, revision))
    (found,) = RangeResponse.FromString(record).kvs
    assert found == records.decode(record)
    assert records.body_of(record) == found.SerializeToString()
    assert records.body_offset(record) == len(record) - len(records.body_of(record))
    assert records.key_of(record) == key
    assert records.mod_revision(record) == revision


@given(texts.filter(bool), revisions)
def test_tombstone_record_holds_only_key_and_mod_revision(key: bytes, revision: int) -> None:
    record = records.tombstone(key, varint(revision))
    assert records.is_tombstone(record)
    assert records.decode(record) == KeyValue(key=key, mod_revision=revision)
    assert records.key_of(record) == key


@pytest.mark.parametrize("size", [0, 10, 200, 20000])
def test_stripping_the_value_from_a_key_value_record_keeps_all_other_fields(size: int) -> None:
    record = records.frame_record(records.first_version(b"k", b"v" * size, 7, 300))
    kept = records.decode(records.without_values([record] * 5)[-1])
    assert kept == KeyValue(key=b"k", lease=7, create_revision=300, mod_revision=300, version=1)


@pytest.mark.parametrize("size", [1, 100, 16380, 20000])
def test_custom_encoded_put_and_delete_events_parse_as_a_protobuf_watch_response(size: int) -> None:
    old = records.frame_record(records.first_version(b"k", b"o" * size, 0, 5))
    new = records.frame_record(records.first_version(b"k", b"n" * size, 0, 9))
    gone = records.tombstone(b"k", b"\x0c")
    framed = [
        records.event(new),
        records.event(gone),
        records.event_with_previous(new, old),
        records.event_with_previous(gone, new),
    ]
    assert list(WatchResponse.FromString(b"".join(framed)).events) == [
        Event(type=Event.PUT, kv=records.decode(new)),
        Event(type=Event.DELETE, kv=KeyValue(key=b"k", mod_revision=12)),
        Event(type=Event.PUT, kv=records.decode(new), prev_kv=records.decode(old)),
        Event(type=Event.DELETE, kv=KeyValue(key=b"k", mod_revision=12), prev_kv=records.decode(new)),
    ]
