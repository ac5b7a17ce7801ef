"""Reads a server's time from the ``Date`` header of an HTTP response on its client port.

etcd's API does not expose the time, but its client port also serves HTTP, where every response has a ``Date`` in whole
seconds. Over plain TCP the port distinguishes gRPC from HTTP/1.1 by the first bytes. Over TLS, ALPN selects the
protocol, and the client's context offers only HTTP/2, so the request uses whichever was negotiated.
"""

from __future__ import annotations

import asyncio
import ssl
import sys
import time
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from functools import partial

from hpack import Decoder, Encoder, HPACKError

from kvserver.system.dialing import connect_to_any, resolve
from kvserver.wire import frames
from recipes.client.lease_clock import now
from recipes.client.transport.endpoints import Endpoint
from recipes.client.transport.settings import ChannelConfig, EmbeddedEndpoint, SocketFile

PATH = "/version"
"""Every member serves this path, with no leader or authentication required."""

HEAD_BYTES_MAX = 64 * 1024
"""The maximum response size to read. etcd's headers are about 300 bytes."""


class NoDateError(Exception):
    """The server was reachable but did not report its time."""


@dataclass(frozen=True, slots=True)
class DateReading:
    """One sample of a server's time.

    Attributes:
        seconds: The server's Unix time, rounded down to whole seconds.
        sent_at: When the request was sent, by :func:`~recipes.client.lease_clock.now`.
        received_at: When the response arrived.
    """

    seconds: int
    sent_at: float
    received_at: float

    @property
    def ahead_min(self) -> float:
        """The lower bound of the server's offset from :func:`~recipes.client.lease_clock.now`."""
        return self.seconds - self.received_at

    @property
    def ahead_max(self) -> float:
        """The upper bound of that offset."""
        return self.seconds + 1 - self.sent_at


async def read_date(config: ChannelConfig, endpoint: Endpoint) -> DateReading:
    """Read one server's time over a new connection, with the client's TLS settings.

    Raises:
        OSError: the server was unreachable or rejected the certificate.
        NoDateError: the port does not serve HTTP.
    """
    # An embedded server has this machine's clock, and may not be running yet, so no request is sent.
    if isinstance(endpoint, EmbeddedEndpoint):
        sent_at = now()
        return DateReading(int(time.time()), sent_at, now())
    addresses = [""] if isinstance(endpoint, SocketFile) else await resolve(endpoint.host, port=endpoint.port)
    return await connect_to_any(addresses, partial(_read_at, config, endpoint), lambda _: None)


async def _read_at(config: ChannelConfig, endpoint: Endpoint, address: str) -> DateReading:
    context = config.tls_for(endpoint)
    name = None if context is None else config.server_name or endpoint.host
    if isinstance(endpoint, SocketFile) and sys.platform != "win32":
        reader, writer = await asyncio.open_unix_connection(endpoint.path, ssl=context, server_hostname=name)
    else:
        reader, writer = await asyncio.open_connection(address, endpoint.port, ssl=context, server_hostname=name)
    try:
        secured: ssl.SSLObject | None = writer.get_extra_info("ssl_object")
        over_http2 = secured is not None and secured.selected_alpn_protocol() == "h2"
        sent_at = now()
        try:
            text = await (_ask_http2 if over_http2 else _ask_http1)(reader, writer, str(endpoint))
            seconds = int(parsedate_to_datetime(text).timestamp())
        except (EOFError, ValueError, HPACKError) as error:
            raise NoDateError(f"no HTTP response with a date: {error}") from error
        return DateReading(seconds, sent_at, now())
    finally:
        writer.transport.abort()


async def _ask_http1(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str) -> str:
    writer.write(f"GET {PATH} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
    head = await reader.readuntil(b"\r\n\r\n")
    for line in head.decode("latin-1").split("\r\n"):
        name, _, value = line.partition(":")
        if name.lower() == "date":
            return value.strip()
    raise ValueError("the Date header is missing")


async def _ask_http2(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str) -> str:
    request = [(":method", "GET"), (":scheme", "https"), (":authority", host), (":path", PATH)]
    block = Encoder().encode(request)
    writer.write(frames.PREFACE + frames.settings(()) + frames.header_frames(1, block, end_stream=True))
    answer = b""
    taken = 0
    while taken < HEAD_BYTES_MAX:
        length_and_kind, flags, _ = frames.HEAD.unpack(await reader.readexactly(frames.HEAD.size))
        length = length_and_kind >> 8
        kind = length_and_kind & 0xFF
        taken += length
        payload = await reader.readexactly(length)
        if kind in (frames.RST_STREAM, frames.GOAWAY):
            raise ValueError("the request was rejected")
        if kind not in (frames.HEADERS, frames.CONTINUATION):
            continue
        answer += _without_padding(payload, flags) if kind == frames.HEADERS else payload
        if flags & frames.END_HEADERS:
            for name, value in Decoder().decode(answer, raw=True):
                if name == b"date":
                    return bytes(value).decode("latin-1")
            raise ValueError("the Date header is missing")
    raise ValueError("the headers are too long")


def _without_padding(payload: bytes, flags: int) -> bytes:
    start = 0
    end = len(payload)
    if flags & frames.PADDED:
        start = 1
        # The first byte of a padded frame is the length of the padding.
        end -= payload[0]
    if flags & frames.PRIORITY_FLAG:
        start += 5
    return payload[start:end]
