"""JSON in and out: the codec against protobuf's own, and the splitter of request streams."""

from __future__ import annotations

import json

import pytest
from google.protobuf import json_format
from google.protobuf.message import Message
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver import limits
from kvserver.proto import rpc_pb2
from kvserver.proto.rpc_pb2 import (
    PutRequest,
    RangeRequest,
    RequestOp,
    ResponseHeader,
    StatusResponse,
    TxnRequest,
)
from kvserver.web.json_splitter import JsonError, Splitter
from kvserver.web.jsonpb import codec_of, first_value
from tests.kvserver.web.response_strategies import INT64, RESPONSES


def by_protobuf(message: Message) -> object:
    return json.loads(json_format.MessageToJson(message, preserving_proto_field_name=True))


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(RESPONSES)
def test_json_codec_encodes_responses_as_the_protobuf_library_does(message: Message) -> None:
    codec = codec_of(message.DESCRIPTOR)
    data = message.SerializeToString()
    written = codec.to_json(data)
    assert json.loads(written) == by_protobuf(message)


PUTS = st.builds(PutRequest, key=st.binary(max_size=6), value=st.binary(max_size=6), lease=INT64, prev_kv=st.booleans())
GETS = st.builds(
    RangeRequest,
    key=st.binary(max_size=6),
    limit=INT64,
    sort_order=st.sampled_from([0, 1, 2]),
    sort_target=st.sampled_from([0, 4]),
)
REQUESTS = st.one_of(
    PUTS,
    GETS,
    st.builds(
        TxnRequest,
        success=st.lists(st.builds(RequestOp, request_put=PUTS) | st.builds(RequestOp, request_range=GETS), max_size=3),
    ),
)


@settings(max_examples=150, deadline=None)
@given(REQUESTS, st.booleans())
def test_json_codec_parses_requests_written_by_protobufs_json_format(message: Message, snake: bool) -> None:
    text = json_format.MessageToJson(message, preserving_proto_field_name=snake)
    assert codec_of(message.DESCRIPTOR).from_json(text.encode()) == message.SerializeToString()


def test_every_protocol_message_has_a_json_codec() -> None:
    for descriptor in rpc_pb2.DESCRIPTOR.message_types_by_name.values():
        codec = codec_of(descriptor)
        assert codec.from_json(b"{}") == b""
        assert codec.to_json(b"") == b"{}"


def test_json_codec_writes_fields_in_order_and_escapes_html_characters() -> None:
    message = StatusResponse(header=ResponseHeader(revision=3), version="<&>", dbSize=5)
    written = codec_of(StatusResponse.DESCRIPTOR).to_json(message.SerializeToString())
    assert written == b'{"header":{"revision":"3"},"version":"\\u003c\\u0026\\u003e","dbSize":"5"}'


def test_json_codec_reads_both_base64_alphabets_with_or_without_padding() -> None:
    codec = codec_of(PutRequest.DESCRIPTOR)
    for text, key in (
        ("-_-_", b"\xfb\xff\xbf"),
        ("_w==", b"\xff"),
        ("_w", b"\xff"),
        ("/w", b"\xff"),
        ("Zm9vZg", b"foof"),
    ):
        assert PutRequest.FromString(codec.from_json(b'{"key":"%b"}' % text.encode())).key == key
    for text in ("Zm9vZg=", "Zm9vZ", "Zm=v"):
        with pytest.raises(JsonError, match="illegal base64 data"):
            codec.from_json(b'{"key":"%b"}' % text.encode())


def test_json_codec_accepts_integers_with_a_zero_fraction_or_an_exponent() -> None:
    codec = codec_of(PutRequest.DESCRIPTOR)
    for text in ("100", "1e2", "100.0", '"1e2"', '"100"', "10.0E1"):
        assert PutRequest.FromString(codec.from_json(b'{"lease":%b}' % text.encode())).lease == 100
    assert PutRequest.FromString(codec.from_json(b'{"lease":9007199254740993.0}')).lease == 2**53 + 1
    for text in ("1.5", "1e-2", "1e19", "1e99999999999999999999", '"1e99999999999999999999"', '"1.5"'):
        with pytest.raises(JsonError, match=r"^json: "):
            codec.from_json(b'{"lease":%b}' % text.encode())


def test_json_codec_keeps_the_oneof_member_with_the_highest_field_number() -> None:
    body = b'{"success":[{"request_put":{"key":"Zg=="},"request_range":{"key":"Zw=="}}]}'
    request = TxnRequest.FromString(codec_of(TxnRequest.DESCRIPTOR).from_json(body))
    assert request.success[0].WhichOneof("request") == "request_put"


def test_json_codec_rejects_a_list_over_the_item_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "JSON_LIST_ITEMS_MAX", 3)
    with pytest.raises(JsonError, match="list of 4 elements, expected at most 3"):
        codec_of(TxnRequest.DESCRIPTOR).from_json(b'{"success":[{},{},{},{}]}')


def test_json_codec_rejects_deep_nesting() -> None:
    depth = 1_000_000  # Since Python 3.14, only the size of the C stack limits the parser.
    body = b'{"a":' * depth + b"1" + b"}" * depth
    with pytest.raises(JsonError):
        codec_of(PutRequest.DESCRIPTOR).from_json(body)


TEXTS = st.text(alphabet='{}"\\a', max_size=4)
OBJECTS = st.dictionaries(TEXTS, TEXTS | st.lists(st.dictionaries(TEXTS, TEXTS, max_size=2), max_size=2), max_size=2)


@given(st.lists(OBJECTS, max_size=3), st.integers(1, 20))
def test_json_splitter_output_is_independent_of_chunking(objects: list[object], size: int) -> None:
    text = "\n".join(map(json.dumps, objects)).encode()
    splitter = Splitter()
    found = [value for start in range(0, len(text), size) for value in splitter.feed(text[start : start + size])]
    splitter.finish()
    assert list(map(json.loads, found)) == objects


def test_json_splitter_yields_the_objects_before_an_error() -> None:
    values = Splitter().feed(b"{} x")
    assert next(values) == b"{}"
    with pytest.raises(JsonError, match="expected an object"):
        next(values)


def test_json_splitter_rejects_an_unfinished_object_and_can_free_it() -> None:
    splitter = Splitter()
    assert list(splitter.feed(b'{"a":')) == []
    with pytest.raises(JsonError, match="unexpected EOF"):
        splitter.finish()
    assert splitter.pending_bytes == 5
    splitter.clear()
    assert splitter.pending_bytes == 0


def test_json_parser_returns_the_first_value_and_ignores_trailing_data() -> None:
    assert first_value(b'{"a":1} trailing') == {"a": 1}
    assert first_value(b"  ") is None
    with pytest.raises(JsonError, match="line 1 column 6"):
        first_value(b'{"a":')


@pytest.mark.parametrize("size", [1, 3, 100])
def test_json_splitter_accepts_null_as_a_message(size: int) -> None:
    text = b"null{} null\n"
    splitter = Splitter()
    found = [value for start in range(0, len(text), size) for value in splitter.feed(text[start : start + size])]
    splitter.finish()
    assert list(map(json.loads, found)) == [None, {}, None]
    assert list(splitter.feed(b"nul")) == []
    with pytest.raises(JsonError, match="unexpected EOF"):
        splitter.finish()


@pytest.mark.parametrize("number", [b"1e10", b"1" * 24])
def test_json_codec_does_not_read_a_number_as_base64(number: bytes) -> None:
    with pytest.raises(JsonError, match="cannot unmarshal number"):
        codec_of(PutRequest.DESCRIPTOR).from_json(b'{"lease":0.0,"value":%b}' % number)


@pytest.mark.parametrize("number", [b"1e99999999999999999999", b"9" * 5000], ids=["exponent", "digits"])
def test_json_codec_ignores_any_number_in_an_unknown_field(number: bytes) -> None:
    message = codec_of(PutRequest.DESCRIPTOR).from_json(b'{"lease":7.0,"other":%b}' % number)
    assert PutRequest.FromString(message).lease == 7
