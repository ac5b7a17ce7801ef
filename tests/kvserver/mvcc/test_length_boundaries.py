"""Each hand-written encoder and decoder agrees with protobuf at every size near which a length needs another byte."""

from __future__ import annotations

import pytest

from kvserver.mvcc import RangeOptions, Store, WatchableStore, records
from kvserver.mvcc.replay import replay_puts
from kvserver.mvcc.requests import apply_put
from kvserver.proto.kv_pb2 import Event, KeyValue
from kvserver.proto.rpc_pb2 import PutRequest, RangeResponse
from tests.kvserver.bbolt.stores import file_of, read_back, same
from tests.kvserver.mvcc.sinks import Sink

pytestmark = pytest.mark.slow

FIRST_REVISION = 130
"""From revision 128 on, a replay copies requests without decoding them."""


def near(limit):
    """Return the sizes for which a field or its whole record has about this length."""
    return range(limit - 30, limit + 4)


SIZES = {
    "short": [(key, value) for key in (1, 2, 3) for value in (0, 1, 2, 3)],
    **{f"value of {limit}": [(2, size) for size in near(limit)] for limit in (128, 256, 1024, 4096, 16_384, 32_768)},
    **{f"key of {limit}": [(size, 1) for size in near(limit)] for limit in (128, 256, 16_384)},
    "long key and large value": [(size, 5000) for size in near(128)],
    # When a length of about 2 MiB is encoded as a varint, its third byte is 0x80.
    "value of 2 MiB": [(2, 1 << 21)],
}


@pytest.fixture(params=SIZES)
def items(request):
    sizes = SIZES[request.param]
    return [(bytes([65 + number]) * key, b"\xff" * value) for number, (key, value) in enumerate(sizes)]


def used_store():
    store = Store()
    for _ in range(FIRST_REVISION - 2):
        store.put(b"!", b"")
    store.delete(b"!")
    store.put(b"!", b"")
    return store


def created(key, value, revision, lease=0):
    return KeyValue(key=key, value=value, create_revision=revision, mod_revision=revision, version=1, lease=lease)


def changed(message, **fields):
    return KeyValue(**{field.name: value for field, value in message.ListFields()} | fields)


def record_of(message):
    return RangeResponse(kvs=[message]).SerializeToString()


@pytest.mark.parametrize("lease", [0, 1 << 62])
def test_record_is_read_as_protobuf_reads_it(items, lease):
    messages = [created(key, value, 300, lease) for key, value in items]
    for message in messages:
        body, record = message.SerializeToString(), record_of(message)
        assert records.first_version(message.key, message.value, lease, 300) == body
        assert records.frame_record(body) == record
        assert records.body_of(record) == record[records.body_offset(record) :] == body
        assert records.decode(record) == message
        assert records.key_of(record) == message.key
        assert records.key_field(body) == KeyValue(key=message.key).SerializeToString()
        is_large = len(record) >= records.LARGE_RECORD_BYTES and message.value
        assert records.decode_metadata(record) == (changed(message, value=b"") if is_large else message)
    encoded = list(map(record_of, messages))
    assert list(records.decode_all(encoded)) == messages
    assert records.without_values(encoded) == [record_of(changed(message, value=b"")) for message in messages]


@pytest.mark.parametrize("prev_kv", [False, True])
def test_store_and_its_events_keep_every_byte(items, prev_kv):
    store, sink = used_store(), Sink()
    watchable = WatchableStore(store, progress_interval_ticks=100)
    watchable.new_stream(sink).watch(b"A", b"\0", prev_kv=prev_kv)
    expected = []
    for key, value in items:
        first = created(key, value, store.revision + 1)
        second = changed(first, mod_revision=store.revision + 2, version=2)
        assert store.put(key, value) is None
        assert store.put(key, value) == record_of(first)
        assert store.delete(key) == record_of(second)
        deleted = KeyValue(key=key, mod_revision=store.revision)
        expected += [
            Event(kv=first),
            Event(kv=second, prev_kv=first if prev_kv else None),
            Event(type=Event.DELETE, kv=deleted, prev_kv=second if prev_kv else None),
        ]
    watchable.flush()
    while watchable.sync_unsynced():
        pass
    assert sink.events(0) == expected


@pytest.mark.parametrize(
    "copy", [lambda store: Store.restore(store.snapshot()), lambda store: read_back(file_of(store))]
)
def test_snapshot_and_backup_restore_every_key(items, copy):
    store = Store()
    for key, value in items:
        store.put(key, value, lease=len(key))
    restored = copy(store)
    assert [restored.get(key) for key, _ in items] == [store.get(key) for key, _ in items]
    assert sorted(restored.leased_keys()) == sorted((len(key), key) for key, _ in items)
    store.delete_range(b"\0", b"\0")
    restored = copy(store)
    assert len(restored) == 0
    before = RangeOptions(revision=store.revision - 1)
    assert restored.range(b"\0", b"\0", before) == store.range(b"\0", b"\0", before)


@pytest.mark.parametrize("lease", [0, 7])
def test_replay_equals_normal_puts_and_decodes_only_unusual_requests(items, lease):
    replayed, answered = used_store(), used_store()
    requests = [PutRequest(key=key, value=value, lease=lease) for key, value in items * 2]
    decoded = []

    def put(store, request):
        apply_put(store, request, lambda revision: b"")

    def fall_back(data):
        decoded.append(PutRequest.FromString(data))
        put(replayed, decoded[-1])

    for request in requests:
        put(answered, request)
    replay_puts(replayed, [request.SerializeToString() for request in requests], fall_back)
    assert decoded == [one for one in requests if lease or len(one.key) >= 128 or not 0 < len(one.value) < 16_384]
    assert (replayed.size_bytes, replayed.live_key_bytes) == (answered.size_bytes, answered.live_key_bytes)
    assert same(replayed, answered)


@pytest.mark.parametrize("length", [b"\x81\x00", b"\x81\x80\x00"])
def test_replay_decodes_a_request_with_a_padded_length_whatever_follows_it(length):
    # The second field varies in size, so that the request is sometimes exactly as long as a wrongly decoded length
    # would imply.
    for size in (0, 1, *near(16_384)):
        request = b"\x0a\x01k\x12" + length + b"v" + PutRequest(value=b"w" * size).SerializeToString()
        decoded = []
        replay_puts(used_store(), [request], decoded.append)
        assert decoded == [request]
