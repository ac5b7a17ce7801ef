"""What time a server has, from the ``Date`` of an HTTP answer on its client port.

etcd's API tells no time, but its client port also speaks HTTP, and every answer there carries ``Date``, in whole
seconds. Over plain TCP the port takes gRPC and HTTP/1.1 apart by their first bytes. Over TLS the protocol was agreed in
the handshake, and the client's context offers HTTP/2 alone, so the request is made in whichever was chosen.
"""

from __future__ import annotations

import asyncio
import ssl
from dataclasses import dataclass
from email.utils import parsedate_to_datetime

from hpack import Decoder, Encoder, HPACKError

from kvserver.wire import frames
from recipes.client.endpoints import Endpoint
from recipes.client.lease_clock import now
from recipes.client.settings import ChannelConfig

PATH = "/version"
"""Every member answers it, without a leader and without a user."""

HEAD_BYTES_MAX = 64 * 1024
"""What is read of an answer before it is given up: heads of etcd have about 300 bytes."""


class NoDateError(Exception):
    """The server could be reached, but did not say what time it has."""


@dataclass(frozen=True, slots=True)
class DateReading:
    """One answer.

    Attributes:
        seconds: The server's time in whole seconds since 1970, rounded down.
        sent_at: When the request was sent, in seconds of :func:`~recipes.client.lease_clock.now`.
        received_at: When the answer was there.
    """

    seconds: int
    sent_at: float
    received_at: float

    @property
    def ahead_min(self) -> float:
        """The least that the server's time can be ahead of :func:`~recipes.client.lease_clock.now`."""
        return self.seconds - self.received_at

    @property
    def ahead_max(self) -> float:
        """The most that it can be ahead."""
        return self.seconds + 1 - self.sent_at


async def read_date(config: ChannelConfig, endpoint: Endpoint) -> DateReading:
    """Ask one server, on a connection of its own, with the client's TLS settings.

    Raises:
        OSError: the server could not be reached, or refused the certificate.
        NoDateError: it does not speak HTTP there.
    """
    context = config.tls_for(endpoint)
    reader, writer = await asyncio.open_connection(
        endpoint.host,
        endpoint.port,
        ssl=context,
        server_hostname=config.server_name if context is not None else None,
    )
    try:
        secured: ssl.SSLObject | None = writer.get_extra_info("ssl_object")
        over_http2 = secured is not None and secured.selected_alpn_protocol() == "h2"
        sent_at = now()
        try:
            text = await (_ask_http2 if over_http2 else _ask_http1)(reader, writer, str(endpoint))
            seconds = int(parsedate_to_datetime(text).timestamp())
        except (EOFError, ValueError, HPACKError) as error:
            raise NoDateError(f"no HTTP answer with a date: {error}") from error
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
    raise ValueError("its head has none")


async def _ask_http2(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str) -> str:
    request = [(":method", "GET"), (":scheme", "https"), (":authority", host), (":path", PATH)]
    block = Encoder().encode(request)
    writer.write(frames.PREFACE + frames.settings(()) + frames.header_frames(1, block, end_stream=True))
    answer = b""
    taken = 0
    while taken < HEAD_BYTES_MAX:
        length_and_kind, flags, _ = frames.HEAD.unpack(await reader.readexactly(frames.HEAD.size))
        length, kind = length_and_kind >> 8, length_and_kind & 0xFF
        taken += length
        payload = await reader.readexactly(length)
        if kind in (frames.RST_STREAM, frames.GOAWAY):
            raise ValueError("the request was refused")
        if kind not in (frames.HEADERS, frames.CONTINUATION):
            continue
        answer += _without_padding(payload, flags) if kind == frames.HEADERS else payload
        if flags & frames.END_HEADERS:
            for name, value in Decoder().decode(answer, raw=True):
                if name == b"date":
                    return bytes(value).decode("latin-1")
            raise ValueError("its head has none")
    raise ValueError("its head is too long")


def _without_padding(payload: bytes, flags: int) -> bytes:
    start, end = 0, len(payload)
    if flags & frames.PADDED:
        start, end = 1, end - payload[0]
    if flags & frames.PRIORITY_FLAG:
        start += 5
    return payload[start:end]
