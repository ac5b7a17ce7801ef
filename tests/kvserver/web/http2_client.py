"""An HTTP/2 client that records what arrives on each stream."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection

from tests.kvserver.web.support import Answer, Raw, Served


class Client:
    """One connection, and what came on each of its streams."""

    def __init__(self, raw: Raw) -> None:
        self.raw = raw
        self.h2 = H2Connection(H2Configuration(header_encoding="latin1", validate_outbound_headers=False))
        self.h2.initiate_connection()
        self.answers: dict[int, Answer] = {}
        self.ended: set[int] = set()
        self.resets: dict[int, int] = {}
        self.pongs = 0

    def begin(self, method: str, path: str, headers: Mapping[str, str] | None = None, *, end: bool = False) -> int:
        stream = self.h2.get_next_available_stream_id()
        others = dict(headers or {})
        fields = {":method": method, ":scheme": "http", ":authority": others.pop("Host", "localhost"), ":path": path}
        self.h2.send_headers(stream, list((fields | others).items()), end_stream=end)
        self.answers[stream] = Answer(0, {}, b"")
        return stream

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self.raw.send(self.h2.data_to_send())
            data = await self.raw.reader.read(65_536)
            assert data, "the server closed the connection"
            for event in self.h2.receive_data(data):
                if isinstance(event, events.ResponseReceived | events.InformationalResponseReceived):
                    headers = {name: value.lower() for name, value in event.headers}
                    self.answers[event.stream_id] = Answer(int(headers.pop(":status")), headers, b"")
                elif isinstance(event, events.DataReceived):
                    self.answers[event.stream_id].body += event.data
                    self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                elif isinstance(event, events.StreamEnded):
                    self.ended.add(event.stream_id)
                elif isinstance(event, events.StreamReset):
                    self.resets[event.stream_id] = event.error_code
                elif isinstance(event, events.PingAckReceived):
                    self.pongs += 1

    async def round_trip(self) -> None:
        """Wait until the server has read all that was sent, and its answers so far are here."""
        before = self.pongs
        self.h2.ping(bytes(8))
        await self.until(lambda: self.pongs > before)

    async def request(
        self, method: str, path: str, body: bytes = b"", headers: Mapping[str, str] | None = None
    ) -> Answer:
        stream = self.begin(method, path, headers, end=not body)
        for start in range(0, len(body), 16_000):
            await self.until(lambda: self.h2.local_flow_control_window(stream) >= 16_000)
            self.h2.send_data(stream, body[start : start + 16_000], end_stream=start + 16_000 >= len(body))
        await self.until(lambda: stream in self.ended)
        return self.answers[stream]


@asynccontextmanager
async def connected(served: Served, context: ssl.SSLContext | None = None) -> AsyncIterator[Client]:
    raw = await served.connect(context)
    try:
        yield Client(raw)
    finally:
        raw.writer.transport.abort()
