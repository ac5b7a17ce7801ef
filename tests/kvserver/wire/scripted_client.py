"""A client connection whose server the test plays, and calls that record their results."""

from __future__ import annotations

from hpack import Decoder, Encoder

from kvserver.wire.client_connection import CallStream, ClientConnection
from kvserver.wire.errors import GrpcError
from kvserver.wire.limits import WireLimits
from tests.kvserver.wire.raw import DATA, HEADERS, PREFACE, FakeClock, Frame, frame, message, parse, settings


class Outcome:
    """A completion that records."""

    def __init__(self, deadline: float | None = None) -> None:
        self.message: bytes | None = None
        self.deadline = deadline
        self.stream_id = 0
        self.result: bytes | None = None
        self.error: GrpcError | None = None

    def done(self) -> bool:
        return self.result is not None or self.error is not None

    def set_result(self, result: bytes) -> None:
        assert not self.done()
        self.result = result

    def set_exception(self, error: GrpcError) -> None:
        assert not self.done()
        self.error = error


class Recorder(CallStream):
    """A streaming call that records."""

    def __init__(self, machine: ClientConnection) -> None:
        super().__init__(machine)
        self.messages: list[bytes] = []
        self.ends: list[GrpcError | None] = []
        self.unread = 0

    def on_message(self, body: bytes) -> None:
        self.messages.append(body)
        self.unread += len(body) + 5

    def on_end(self, error: GrpcError | None) -> None:
        self.ends.append(error)

    def unread_bytes(self) -> int:
        return self.unread


class Client:
    """A client machine with a scripted server behind it."""

    def __init__(self, limits: WireLimits | None = None, greeting: bytes | None = None) -> None:
        self.clock = FakeClock()
        self.machine = ClientConnection(
            "test:1",
            scheme="http",
            user_agent="tests",
            limits=limits or WireLimits(),
            clock=self.clock,
            completion_type=Outcome,
        )
        self.encoder = Encoder()
        self.decoder = Decoder()
        first = self.machine.data_to_send()
        assert first.startswith(PREFACE)
        self.greeting = parse(first[24:])
        self.feed(settings((3, 1000)) if greeting is None else greeting)

    def feed(self, data: bytes) -> list[Frame]:
        self.machine.receive(data)
        return self.out()

    def out(self) -> list[Frame]:
        return parse(self.machine.data_to_send(), self.decoder)

    def unary(self, body: bytes = b"hi", path: bytes = b"/a.B/C", timeout: float | None = None) -> Outcome:
        outcome = Outcome(None if timeout is None else self.clock.now + timeout)
        self.machine.start_unary(outcome, path, body, timeout)
        return outcome

    def headers(self, stream_id: int, *fields: tuple[str, str], end: bool = False) -> bytes:
        return frame(HEADERS, 5 if end else 4, stream_id, bytes(self.encoder.encode(list(fields))))

    def initial(self, stream_id: int) -> bytes:
        return self.headers(stream_id, (":status", "200"), ("content-type", "application/grpc"))

    def trailers(self, stream_id: int, status: int = 0, text: str = "") -> bytes:
        fields = [("grpc-status", str(status))]
        return self.headers(stream_id, *fields, *([("grpc-message", text)] if text else []), end=True)

    def answer(self, stream_id: int, body: bytes) -> bytes:
        return self.initial(stream_id) + frame(DATA, 0, stream_id, message(body)) + self.trailers(stream_id)
