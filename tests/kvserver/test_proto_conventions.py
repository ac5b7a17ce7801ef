"""What the protocol agrees on beside its messages."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvserver.proto.conventions import prefix_end, varint
from kvserver.proto.kv_pb2 import KeyValue


@given(st.integers(-(2**63), 2**63 - 1).filter(bool))
@example(0x3FFF)
@example(0x4000)
def test_varint_matches_protobuf(number: int) -> None:
    assert b"\x30" + varint(number) == KeyValue(lease=number).SerializeToString()


def test_varint_encodes_zero_as_one_byte() -> None:
    assert varint(0) == b"\0"


@pytest.mark.parametrize(
    ("prefix", "end"),
    [(b"a", b"b"), (b"a/", b"a0"), (b"a\xff", b"b"), (b"a\xff\xff", b"b"), (b"\xff\xff", b"\0"), (b"", b"\0")],
)
def test_range_end_for_a_key_prefix_is_the_first_key_after_all_keys_with_that_prefix(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end
