"""Puts that are replayed leave the store as puts that were answered do."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvserver.mvcc import Store
from kvserver.mvcc.replay import replay_puts
from kvserver.mvcc.requests import apply_put
from kvserver.proto.rpc_pb2 import PutRequest
from tests.kvserver.bbolt.stores import Operation, operations, same, store_of

pytestmark = pytest.mark.slow

requests = st.lists(
    st.builds(
        PutRequest,
        key=st.sampled_from([b"a", b"b", b"beside", b"new", b"k" * 127, b"k" * 128, b"\x12\x01"]),
        value=st.sampled_from([b"", b"x", b"y" * 127, b"y" * 128, b"z" * 16_383, b"z" * 16_384]),
        lease=st.sampled_from([0, 0, 7]),
        prev_kv=st.booleans(),
    ).map(PutRequest.SerializeToString),
    max_size=30,
)

ODD = [
    b"\x0a\x01a\x12\x00",  # The empty value is encoded explicitly.
    b"\x0a\x01a\x12\x81\x00x",  # The length 1 is padded to two bytes.
    b"\x12\x01x\x0a\x01a",  # The value precedes the key.
    b"\x0a\x01a\x12\x01x\x12\x01y",  # The value appears twice, and the last one wins.
    b"\x0a\x01a\x12\x01x\x0a\x01b",
]


@settings(max_examples=80)
@example([], ODD)
@example([("put", b"a", b"1"), ("delete", b"a", b"")], [b"\x0a\x01a\x12\x01x"])
@example([("put", b"a", b"1")] * 120, [b"\x0a\x01%c\x12\x01x" % key for key in range(60, 100)])
@given(operations, requests)
def test_replaying_puts_from_the_log_gives_the_same_store_as_applying_them_normally(
    steps: Sequence[Operation], puts: Sequence[bytes]
) -> None:
    replayed, answered = store_of(steps), store_of(steps)

    def put(request: bytes, store: Store = answered) -> None:
        apply_put(store, PutRequest.FromString(request), lambda revision: b"")

    for request in puts:
        put(request)
    replay_puts(replayed, puts, lambda request: put(request, replayed))
    assert same(replayed, answered)
    assert (replayed.revision, replayed.size_bytes, replayed.live_key_bytes, len(replayed)) == (
        answered.revision,
        answered.size_bytes,
        answered.live_key_bytes,
        len(answered),
    )
    for store in (replayed, answered):
        store.delete_range(b"b", b"k")
    assert same(replayed, answered)


def test_replaying_puts_from_the_log_stays_correct_when_revisions_cross_varint_size_boundaries() -> None:
    replayed, answered = Store(), Store()
    keys = [b"%d" % number for number in range(16_600)]
    for key in keys:
        answered.put(key, b"v")
    puts = [PutRequest(key=key, value=b"v").SerializeToString() for key in keys]
    replay_puts(replayed, puts, lambda request: None)
    assert replayed.range(b"\0", b"\0") == answered.range(b"\0", b"\0")
