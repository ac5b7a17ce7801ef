"""The ``Date`` of an HTTP response, however the server frames it."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from hpack import Encoder

from kvserver.wire import frames
from recipes.client import server_clock
from recipes.client.server_clock import DateReading, NoDateError
from recipes.client.transport.settings import ChannelConfig
from tests.kvserver.wire.raw import frame, settings

# The header block contains only the date, so that losing any of its bytes fails the test.
BLOCK = Encoder().encode({"date": "Thu, 01 Jan 1970 00:01:40 GMT"})
END = frames.END_HEADERS


def headers(flags: int, payload: bytes) -> bytes:
    return frame(frames.HEADERS, flags, 1, payload)


async def read(monkeypatch: pytest.MonkeyPatch, response: bytes, protocol: str = "h2") -> int:
    reader = asyncio.StreamReader()
    reader.feed_data(response)
    reader.feed_eof()
    writer = Mock()
    writer.get_extra_info.return_value.selected_alpn_protocol.return_value = protocol
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(return_value=(reader, writer)))
    config = ChannelConfig.parse("127.0.0.1:1")
    try:
        return (await server_clock.read_date(config, config.endpoints[0])).seconds
    finally:
        writer.transport.abort.assert_called_once()


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(settings() + headers(END, BLOCK), id="after settings"),
        pytest.param(headers(0, BLOCK[:5]) + frame(frames.CONTINUATION, END, 1, BLOCK[5:]), id="continued"),
        pytest.param(headers(END | frames.PADDED, b"\2" + BLOCK + bytes(2)), id="padded"),
        pytest.param(headers(END | frames.PRIORITY_FLAG, bytes(5) + BLOCK), id="with a priority"),
        pytest.param(headers(END | frames.PADDED | frames.PRIORITY_FLAG, b"\1" + bytes(5) + BLOCK + b"\0"), id="both"),
    ],
)
@pytest.mark.asyncio
async def test_date_is_read_from_http2_headers(monkeypatch: pytest.MonkeyPatch, response: bytes) -> None:
    assert await read(monkeypatch, response) == 100


@pytest.mark.parametrize(
    ("protocol", "response", "reason"),
    [
        ("http/1.1", b"HTTP/1.1 200 OK\r\nServer: x\r\n\r\n", "header is missing"),
        ("http/1.1", b"HTTP/1.1", "bytes read"),
        ("h2", headers(END, Encoder().encode({":status": "200"})), "header is missing"),
        ("h2", headers(END, b"\xff"), "with a date"),
        ("h2", frame(frames.RST_STREAM, 0, 1, bytes(4)), "rejected"),
        ("h2", frame(frames.DATA, 0, 1, bytes(16384)) * 4, "too long"),
    ],
    ids=["no date", "cut off", "no date in HTTP/2", "corrupt", "reset", "endless"],
)
@pytest.mark.asyncio
async def test_response_without_a_date_is_an_error_with_its_reason(monkeypatch, protocol, response, reason) -> None:
    with pytest.raises(NoDateError, match=reason):
        await read(monkeypatch, response, protocol)


def test_reading_bounds_the_offset_by_the_round_trip_and_the_rounding() -> None:
    reading = DateReading(100, sent_at=10, received_at=12)
    assert (reading.ahead_min, reading.ahead_max) == (88, 91)
