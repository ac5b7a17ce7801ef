from __future__ import annotations

from itertools import product

import pytest
from hpack import Decoder, Encoder, HeaderTuple, HPACKDecodingError, NeverIndexedHeaderTuple
from hpack.huffman_table import HUFFMAN_COMPLETE, HUFFMAN_FAIL, HUFFMAN_TABLE, decode_huffman
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver.wire.errors import PeerFaultError
from kvserver.wire.frames import ErrorCode
from kvserver.wire.hpack_decoder import HeaderDecoder, decode_value
from kvserver.wire.limits import WireLimits
from kvserver.wire.request_headers import HeadReader
from kvserver.wire.routes import Routes

names = st.sampled_from([b":path", b":method", b"te", b"user-agent", b"x-a", b"x-b", b"grpc-timeout", b"n" * 200])
values = st.sampled_from([b"", b"POST", b"/a.B/C", b"5S", b"4999912u", b"v" * 300, b"\xff\xfe", b"trailers"])
field = st.tuples(names, values, st.booleans())


def _split(walked: tuple[tuple[tuple[bytes, bytes], ...], bytes | None, bool]) -> list[tuple[bytes, bytes]]:
    fields, timeout, _ = walked
    rest = list(fields)
    return rest if timeout is None else [*rest, (b"grpc-timeout", timeout)]


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(st.tuples(st.lists(field, min_size=1, max_size=8), st.booleans()), max_size=20), st.data())
def test_hpack_fast_path_decodes_a_sequence_of_header_blocks_like_the_full_decoder(
    blocks: list[tuple[list[tuple[bytes, bytes, bool]], bool]], data: st.DataObject
) -> None:
    encoder = Encoder()
    walker: HeaderDecoder[object] = HeaderDecoder(65536, {})
    decoder: HeaderDecoder[object] = HeaderDecoder(65536, {})
    for fields, huffman in blocks:
        if data.draw(st.integers(0, 9)) == 0:
            encoder.header_table_size = data.draw(st.sampled_from([0, 100, 600, 4096]))
        tuples = [(NeverIndexedHeaderTuple if never else HeaderTuple)(name, value) for name, value, never in fields]
        block = bytes(encoder.encode(tuples, huffman=huffman))
        expected, unchanged = decoder.decode(block)
        assert expected == [(name, value) for name, value, _ in fields]
        walked = walker.walk(block)
        if walked is None:
            assert walker.decode(block) == (expected, unchanged)
        else:
            timeouts = [value for name, value in expected if name == b"grpc-timeout"]
            others = [pair for pair in expected if pair[0] != b"grpc-timeout"]
            assert [pair for pair in walked[0] if pair[0] != b"grpc-timeout"] == others
            if len(timeouts) == 1:
                assert _split(walked).count((b"grpc-timeout", timeouts[0])) == 1
            assert unchanged or not walked[2]
        assert list(walker._entries) == list(decoder._entries)


def test_hpack_fast_path_yields_one_cache_key_for_headers_that_differ_only_in_grpc_timeout() -> None:
    """What grpc-go and node send: the timeout is indexed each time and shifts all other indices."""
    encoder = Encoder()
    decoder: HeaderDecoder[object] = HeaderDecoder(65536, {})
    keys = set()
    blocks = set()
    for n in range(300):
        fields = [(b":method", b"POST"), (b":path", b"/etcdserverpb.KV/Put"), (b"user-agent", b"grpc-go/1.38.0")]
        timeout = b"%du" % (4_999_000 + n)
        block = bytes(encoder.encode([*fields, (b"grpc-timeout", timeout), (b"token", b"abc")]))
        walked = decoder.walk(block)
        assert walked is not None
        assert walked[1] == timeout
        keys.add(walked[0])
        blocks.add(block)
    assert len(keys) == 1
    assert len(blocks) > 250


_common = [(b":method", b"POST"), (b":scheme", b"http"), (b"content-type", b"application/grpc"), (b"te", b"trailers")]
_calls = st.tuples(
    st.sampled_from([b"/a.B/C", b"/a.B/D"]),
    st.integers(0, 10**8 - 1),
    st.sampled_from([b"u", b"m", b"S"]),
    st.sampled_from([(), ((b"token", b"t"),), ((b"token", b"t"), (b"x", b"y")), ((b"long", b"v" * 900),)]),
    st.integers(0, 30),
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.lists(_calls, min_size=1, max_size=60), st.booleans(), st.booleans())
def test_cached_header_blocks_match_the_reference_decoder(
    calls: list[tuple[bytes, int, bytes, tuple[tuple[bytes, bytes], ...], int]], huffman: bool, indexed: bool
) -> None:
    encoder = Encoder()
    reference = Decoder()
    decoder: HeaderDecoder[tuple[tuple[bytes, bytes], ...]] = HeaderDecoder(65536, {})
    for path, number, unit, metadata, repeats in calls:
        for repeat in range(repeats + 1):
            fields = [*_common, (b":path", path)]
            timeout = (b"grpc-timeout", b"%d%b" % ((number + repeat * 7) % 10**8, unit))
            if indexed:
                block = bytes(encoder.encode([*fields, timeout, *metadata], huffman=huffman))
            else:
                block = bytes(encoder.encode([*fields, *metadata], huffman=huffman))
                block += b"\x00\x0cgrpc-timeout" + bytes((len(timeout[1]),)) + timeout[1]
            before = list(decoder._entries)
            recalled = decoder.recall(block)
            if recalled is not None:
                got = [*recalled[0], (b"grpc-timeout", recalled[1])]
                assert recalled[2] == (list(decoder._entries) == before)
            else:
                walked = decoder.walk(block)
                if walked is None:
                    got = decoder.decode(block)[0]
                else:
                    got = _split(walked)
                    if walked[1] is not None:
                        decoder.remember(walked[0])
            assert sorted(got) == sorted([*fields, timeout, *metadata])
            assert sorted(reference.decode(block, raw=True)) == sorted(got)
            assert list(decoder._entries) == list(reference.header_table.dynamic_entries)


def test_most_header_blocks_with_a_changing_timeout_hit_the_hpack_cache() -> None:
    encoder = Encoder()
    decoder: HeaderDecoder[object] = HeaderDecoder(65536, {})
    recalled = 0
    for number in range(1000):
        fields = [*_common, (b":path", b"/a.B/C"), (b"grpc-timeout", b"%du" % (4_999_000 + number))]
        block = bytes(encoder.encode(fields))
        if decoder.recall(block) is not None:
            recalled += 1
        else:
            walked = decoder.walk(block)
            assert walked is not None
            decoder.remember(walked[0])
    assert recalled > 700


def test_hpack_decoder_cache_stays_bounded_under_many_distinct_header_blocks() -> None:
    reader = HeadReader(Routes({}), WireLimits())
    for static_fields in product(range(0x8F, 0x99), repeat=3):
        block = b"\x83\x86\x84" + bytes(static_fields) + b"\x00\x0cgrpc-timeout\x025u"
        assert reader.read(block).timeout_seconds == pytest.approx(5e-6)
    assert 0 < len(reader._decoder._shapes) < 500


def test_grpc_request_headers_are_cached_only_if_their_timeout_is_a_round_number() -> None:
    reader, encoder = HeadReader(Routes({}), WireLimits()), Encoder()
    fields = [*_common, (b":path", b"/a.B/C")]
    reader.read(bytes(encoder.encode(fields)))
    start = bytes(encoder.encode(fields)) + b"\x00\x0cgrpc-timeout"
    blocks = [start + bytes((len(value),)) + value for value in (b"5S", b"4750m", b"4749123u")]
    assert [reader.read(block).timeout_seconds for block in blocks] == pytest.approx([5, 4.75, 4.749123])
    assert [block in reader.blocks for block in blocks] == [True, True, False]


def test_hpack_huffman_decoder_state_alone_determines_whether_a_string_is_complete() -> None:
    ends: dict[int, set[bool]] = {}
    for state, flags, _ in HUFFMAN_TABLE:
        if not flags & HUFFMAN_FAIL:
            ends.setdefault(state, set()).add(bool(flags & HUFFMAN_COMPLETE))
    assert all(len(kinds) == 1 for kinds in ends.values())


@given(st.binary(max_size=20))
def test_huffman_decoding_matches_the_reference_decoder(data: bytes) -> None:
    try:
        expected: bytes | None = decode_huffman(data)
    except HPACKDecodingError:
        expected = None
    try:
        got: bytes | None = decode_value(data)
    except HPACKDecodingError:
        got = None
    assert got == expected


@given(st.binary(min_size=1, max_size=60))
def test_hpack_fast_path_and_full_decoder_give_the_same_result_for_random_bytes(block: bytes) -> None:
    outcomes: list[object] = []
    for way in ("walk", "decode"):
        decoder: HeaderDecoder[object] = HeaderDecoder(65536, {})
        try:
            if way == "walk":
                walked = decoder.walk(block)
                got = decoder.decode(block)[0] if walked is None else _split(walked)
            else:
                got = decoder.decode(block)[0]
            outcomes.append(sorted(got))
        except PeerFaultError as error:
            outcomes.append(error.code)
    if outcomes[0] != outcomes[1]:
        # The only allowed difference is that `walk` keeps just the last of several `grpc-timeout` headers in a block.
        assert isinstance(outcomes[1], list)
        assert sum(name == b"grpc-timeout" for name, _ in outcomes[1]) > 1


def test_hpack_decoder_rejects_header_lists_above_the_size_limit() -> None:
    decoder: HeaderDecoder[object] = HeaderDecoder(1000, {})
    block = bytes(Encoder().encode([(b"x", b"v" * 400)] * 3))
    with pytest.raises(PeerFaultError) as caught:
        decoder.decode(block)
    assert caught.value.code == ErrorCode.ENHANCE_YOUR_CALM
    with pytest.raises(PeerFaultError):
        decoder.check_size([(b"x", b"v" * 1000)])


def test_hpack_cache_is_invalidated_when_the_dynamic_table_changes() -> None:
    known: dict[bytes, object] = {b"block": 1}
    decoder = HeaderDecoder(65536, known)
    encoder = Encoder()
    decoder.decode(bytes(encoder.encode([(b":method", b"POST")])))
    assert known
    decoder.decode(bytes(encoder.encode([(b"x-new", b"1")])))
    assert not known
    known[b"block"] = 1
    encoder.header_table_size = 0
    decoder.decode(bytes(encoder.encode([(b":method", b"POST")])))
    assert not known
