"""Large messages as JSON: the same bytes as at one go, in slices of bounded size, in order."""

from __future__ import annotations

import json
from unittest import mock

import pytest
from google.protobuf.message import DecodeError, Message
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver import limits
from kvserver.proto.rpc_pb2 import DeleteRangeResponse, RangeResponse, TxnResponse, WatchResponse
from kvserver.web.json_streaming import has_few_values, json_slices
from kvserver.web.jsonpb import Codec, codec_of
from tests.kvserver.web.response_strategies import RESPONSES
from tests.kvserver.web.support import serving

pytestmark = pytest.mark.slow

KVS = [{"key": b"%d" % number, "value": bytes(number % 200), "version": 1} for number in range(5000)]
EVENTS = WatchResponse(watch_id=1, events=[{"kv": kv} for kv in KVS])


def sliced(codec: Codec, parts: list[bytes]) -> tuple[list[bytes], int]:
    """Return the pieces, and how many pauses there were."""
    slices, pauses = json_slices(codec, parts), 0
    while True:
        try:
            next(slices)
        except StopIteration as stop:
            return stop.value, pauses
        pauses += 1


@settings(max_examples=100, deadline=None)
@given(RESPONSES, st.integers(12, 200), st.integers(1, 100))
def test_sliced_json_encoding_is_independent_of_slice_size(message: Message, slice_bytes: int, part_bytes: int) -> None:
    codec, data = codec_of(message.DESCRIPTOR), message.SerializeToString()
    with mock.patch.object(limits, "JSON_SLICE_BYTES", slice_bytes):
        pieces, _ = sliced(codec, [data[start : start + part_bytes] for start in range(0, len(data), part_bytes)])
    assert b"".join(pieces) == codec.to_json(data)


@pytest.mark.parametrize(
    "message",
    [
        RangeResponse(kvs=KVS, count=5),
        RangeResponse(kvs=[{"key": b"k", "value": bytes(1_000_000), "lease": 1}]),
        DeleteRangeResponse(prev_kvs=KVS),
        TxnResponse(responses=[{"response_txn": {"responses": [{"response_range": {"kvs": KVS}}, {}]}}]),
        EVENTS,
    ],
)
def test_json_slices_stay_bounded_for_every_message_shape(message: Message) -> None:
    codec, data = codec_of(message.DESCRIPTOR), message.SerializeToString()
    pieces, pauses = sliced(codec, [data])
    assert b"".join(pieces) == codec.to_json(data)
    assert max(map(len, pieces)) <= 4 * limits.JSON_SLICE_BYTES
    assert pauses >= len(data) / (3 * limits.JSON_SLICE_BYTES)
    with pytest.raises(DecodeError):
        sliced(codec, [data[:-1]])


@pytest.mark.parametrize(("count", "size", "is_few"), [(1, 20_000, True), (2000, 10, False), (1, 200_000, False)])
def test_json_encoder_treats_a_response_as_small_only_with_few_values_of_moderate_size(
    count: int, size: int, is_few: bool
) -> None:
    kvs = [{"key": b"k", "value": bytes(size)}] * count
    for message in (
        RangeResponse(header={"revision": 1}, kvs=kvs, count=count),
        TxnResponse(responses=[{"response_range": {"kvs": kvs}}]),
        WatchResponse(events=[{"kv": kv} for kv in kvs]),
    ):
        assert has_few_values(codec_of(message.DESCRIPTOR), message.SerializeToString()) == is_few


@pytest.mark.asyncio
@pytest.mark.parametrize("headers", [{}, {"Connection": "close"}], ids=["bare socket", "Tornado"])
async def test_json_response_spanning_many_writes_arrives_whole(headers: dict[str, str]) -> None:
    async with serving() as served:
        data = served.rpcs.range_answer = RangeResponse(
            kvs=[{"value": bytes(range(250)) * 4000}] * 8
        ).SerializeToString()
        client = await served.connect()
        for each in ({}, headers):
            answer = await client.request("POST", "/v3/kv/range", b"{}", each)
            assert answer.body == codec_of(RangeResponse.DESCRIPTOR).to_json(data)
        await client.close()


@pytest.mark.asyncio
async def test_json_watch_stream_keeps_later_messages_and_the_final_error_behind_a_large_message() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n")
        await client.head()
        await client.chunk()
        stream = served.rpcs.streams[0].stream
        for _ in range(2):
            stream.send(EVENTS.SerializeToString())
            stream.send(WatchResponse(watch_id=2).SerializeToString())
        assert stream.buffered_bytes > 2 * EVENTS.ByteSize(), "what waits to be written counts"
        stream.finish(14, "over")
        body = b""
        while chunk := await client.chunk():
            body += chunk
        *results, last = map(json.loads, body.splitlines())
        assert [len(line["result"].get("events", ())) for line in results] == [5000, 0, 5000, 0]
        assert last["error"]["message"] == "over"
        await client.close()
