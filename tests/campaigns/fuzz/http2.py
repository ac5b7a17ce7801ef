"""Two HTTP/2 connections, with gRPC and the JSON gateway, that share small request and response budgets.

The input is a script of frames, uploads, responses, timer steps and disconnects. The budget must hold at every step,
and nothing may stay reserved once the connections are gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from hpack import Encoder, NeverIndexedHeaderTuple

from kvserver import limits
from kvserver.metrics import Metrics
from kvserver.node.service import NodeService
from kvserver.request_budget import RequestBudget, RequestShares
from kvserver.response_budget import ResponseBudget
from kvserver.web.http2 import Http2Requests
from kvserver.web.routing import Site
from kvserver.web.status_pages import Pages
from kvserver.wire.handlers import StreamMethod, UnaryMethod
from kvserver.wire.limits import WireLimits
from kvserver.wire.server_connection import ServerConnection
from tests.campaigns.fuzz.choices import Choices, pieces
from tests.kvserver.web.support import FakeNode
from tests.kvserver.wire import raw
from tests.support.timers import Timers

MESSAGE_BYTES_MAX = 150_000
SHARES = RequestShares(admitted_bytes=150_000, unadmitted_bytes=300_000)
LIMITS = WireLimits(message_bytes_max=MESSAGE_BYTES_MAX, stream_window_bytes=65_536, streams_max=16)
SIZES = (0, 1, 5, 1020, 1500, 16_000, 60_000, 70_000, 140_000, 200_000)
STEPS_MAX = 300
GRPC_PATHS = tuple(f"/test.Echo/{name}" for name in ("Hold", "Echo", "Chat", "Watch", "Unknown"))
HTTP_PATHS = ("/v3/kv/put", "/v3/watch", "/readyz", "/unknown")


class _Connection(ServerConnection):
    """Records the exceptions that a real connection logs and survives."""

    errors: list[Exception]

    def _report(self, error: Exception) -> None:
        self.errors.append(error)


class _Client:
    """One connection, and the part of each request body that has not been sent yet."""

    def __init__(self, connection: _Connection) -> None:
        self.connection = connection
        self.bodies: dict[int, memoryview] = {}
        self.last_stream_id = -1
        self.send(raw.PREFACE + raw.settings())

    def send(self, data: bytes) -> None:
        self.connection.receive(data)
        # Parsing checks that the output consists of whole frames.
        raw.parse(self.connection.data_to_send())

    def stream_id(self, choices: Choices) -> int:
        """Choose one of the recent streams."""
        return max(self.last_stream_id - 2 * (choices.byte() % 8), 0)

    def open(self, choices: Choices) -> None:
        path = choices.pick(GRPC_PATHS + HTTP_PATHS)
        size = choices.pick(SIZES)
        headers = {":method": "GET" if path == "/readyz" else "POST", ":scheme": "http", ":path": path}
        if path in GRPC_PATHS:
            headers |= {"content-type": "application/grpc", **choices.pick(({}, {"grpc-timeout": "1S"}))}
            body = raw.message(b"echo".ljust(size)) * choices.pick((1, 1, 2))
        else:
            body = b'{"key":"%b"}' % (b"a" * (size // 4 * 4))
            headers |= choices.pick(({}, {"content-length": str(len(body))}))
        self.last_stream_id += 2
        self.bodies[self.last_stream_id] = memoryview(body)
        block = Encoder().encode([NeverIndexedHeaderTuple(*field) for field in headers.items()], huffman=False)
        self.send(raw.frame(raw.HEADERS, 4, self.last_stream_id, block))

    def upload(self, choices: Choices) -> None:
        """Send more of a body, whether or not there is window for it."""
        stream_id = self.stream_id(choices)
        size = choices.pick(SIZES)
        if stream_id not in self.bodies:
            return
        body = self.bodies[stream_id]
        self.bodies[stream_id] = body[size:]
        for piece in pieces(bytes(body[:size]), 16_384):
            self.send(raw.frame(raw.DATA, 0, stream_id, piece))
        if size >= len(body) and choices.byte() % 4 != 3:
            del self.bodies[stream_id]
            self.send(raw.frame(raw.DATA, 1, stream_id))

    def send_frame(self, choices: Choices) -> None:
        kind = choices.byte() % 11
        flags = choices.byte()
        stream_id = choices.pick((self.stream_id(choices), 0, self.last_stream_id + 2))
        self.send(raw.frame(kind, flags, stream_id, choices.blob()))

    def send_bytes(self, choices: Choices) -> None:
        self.send(choices.blob())

    def reset(self, choices: Choices) -> None:
        self.send(raw.frame(raw.RST, 0, self.stream_id(choices), bytes(4)))

    def add_window(self, choices: Choices) -> None:
        increment = (choices.pick(SIZES) + 1).to_bytes(4, "big")
        self.send(raw.frame(raw.WINDOW, 0, self.stream_id(choices), increment) + raw.frame(raw.WINDOW, 0, 0, increment))


class _Script:
    """The server side, and the steps that concern all connections."""

    def __init__(self) -> None:
        self.timer = Timers()
        self.backlog_bytes = 0
        self.requests = RequestBudget(SHARES, self.timer.call_later, lambda: self.backlog_bytes)
        self.responses = ResponseBudget(1 << 20, self.timer.call_later)
        self.server = raw.Server(greet=False)
        self.errors: list[Exception] = []
        methods = {
            b"/etcdserverpb.KV/Put": UnaryMethod(lambda *call: self.server.calls.append(call)),
            b"/etcdserverpb.Watch/Watch": StreamMethod(raw.Chat, endless=True),
        }
        pages = Pages(cast(NodeService, FakeNode()), Metrics())
        site = Site(pages, methods, max_request_bytes=0, budget=self.responses, requests=self.requests)
        site.body_bytes_max = MESSAGE_BYTES_MAX
        self.http = Http2Requests(site)
        self.clients = [self.connect(), self.connect()]

    def connect(self) -> _Client:
        server = self.server
        connection = _Connection(server.routes, LIMITS, server.clock, self.http.route, self.responses, self.requests)
        connection.errors = self.errors
        return _Client(connection)

    def respond(self, choices: Choices) -> None:
        if self.server.calls:
            responder, stream_id, _, _ = self.server.calls.pop(choices.byte() % len(self.server.calls))
            responder.respond(stream_id, b"")

    def wait(self, choices: Choices) -> None:
        seconds = choices.pick((0, 0.2, limits.REQUEST_STALL_SECONDS, limits.REQUEST_STUCK_SECONDS))
        self.timer.advance(seconds)
        self.server.clock.now += seconds
        for client in self.clients:
            client.connection.on_tick(self.server.clock())

    def congest(self, choices: Choices) -> None:
        self.backlog_bytes = 4 * choices.pick(SIZES)
        if self.requests.note_read(limits.REQUEST_SAMPLE_BYTES):
            choices.pick(self.clients).connection.throttle()

    def reconnect(self, choices: Choices) -> None:
        client = choices.pick(self.clients)
        if choices.byte() % 4 == 3:
            client.connection.drain()
            return
        client.connection.connection_failed("closed")
        self.clients[self.clients.index(client)] = self.connect()

    def step(self, choices: Choices) -> None:
        client = choices.pick(self.clients)
        steps: tuple[Callable[[Choices], None], ...] = (
            *(client.open, client.open, client.upload, client.upload, client.upload, client.upload),
            *(client.send_frame, client.send_bytes, client.reset, client.add_window),
            *(self.respond, self.wait, self.wait, self.congest, self.reconnect),
        )
        choices.pick(steps)(choices)
        if self.errors:
            raise self.errors[0]
        # The request budget has separate lanes, and each can also admit one oversized request. Both unfinished uploads
        # and requests that are being handled can fill a lane.
        admitted_bytes_max = 2 * (SHARES.admitted_bytes * 3 // 2 + MESSAGE_BYTES_MAX)
        assert 0 <= self.requests.used_bytes <= admitted_bytes_max + SHARES.unadmitted_bytes

    def finish(self) -> None:
        for client in self.clients:
            client.connection.connection_failed("closed")
        self.backlog_bytes = 0
        self.timer.advance(60)
        assert not self.errors
        assert (self.requests.used_bytes, self.requests.waiting, self.requests._buffered_bytes) == (0, 0, 0)
        assert self.responses.used_bytes == 0
        assert not self.timer.pending


async def _run(choices: Choices) -> None:
    script = _Script()
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: script.errors.append(context["exception"]))
    for _ in range(STEPS_MAX):
        if not choices:
            break
        script.step(choices)
    # Let the gateway's callbacks run.
    await asyncio.sleep(0)
    script.finish()


def check(data: bytes) -> None:
    """Run one script."""
    asyncio.run(_run(Choices(data)))


def _seed(path: int, size: int) -> bytes:
    """Return a script in which each client opens three calls and uploads them in turns, and the server responds."""
    is_grpc = path < len(GRPC_PATHS)
    opening = b"".join(bytes([client, 0, path, size, 1, *[0] * is_grpc]) for client in (0, 1) * 3)
    uploads = b"".join(bytes([client, 2, stream, 6]) for stream in range(3) for client in (0, 1))
    return opening + uploads + bytes([0, 11, 2]) + uploads + bytes([0, 10, 0, 0, 11, 0]) * 3 + uploads


SEEDS = [_seed(path, size) for path in (0, 1, 2, 5, 6) for size in (3, 6, 8)]
