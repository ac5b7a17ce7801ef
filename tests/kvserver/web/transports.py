"""The bytes of one call on each of the client port's four transports, for clients that misbehave on a raw socket."""

from __future__ import annotations

from google.protobuf.json_format import MessageToJson
from google.protobuf.message import Message
from hpack import Encoder

from kvserver.wire import frames
from kvserver.wire.messages import frame_message

HANDSHAKE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Key": "YWFhYWFhYWFhYWFhYWFhYQ==",
    "Sec-WebSocket-Version": "13",
}
TEXT, PING = 0x81, 0x89


def frame(first_byte, payload):
    """Return a client's frame. Its mask is zero, which leaves the payload unchanged."""
    size = bytes([0x80 | len(payload)]) if len(payload) < 126 else b"\xfe" + len(payload).to_bytes(2)
    return bytes([first_byte]) + size + bytes(4) + payload


class Http1:
    """The bytes of a call in a chunked ``POST``. Its subclasses are the other transports."""

    end = b"0\r\n\r\n"
    cancel = b"not a chunk\r\n"

    def head(self, route: str, method: str, headers: dict[str, str]) -> bytes:
        return self._head("POST", route, {**headers, "Transfer-Encoding": "chunked"})

    def _head(self, verb: str, route: str, headers: dict[str, str]) -> bytes:
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"{verb} /v3/{route} HTTP/1.1\r\nHost: x\r\n{lines}\r\n".encode("latin1")

    def encode(self, request: Message) -> bytes:
        return MessageToJson(request, indent=None).encode()

    def data(self, data: bytes) -> bytes:
        return b"%x\r\n%b\r\n" % (len(data), data)


class WebSocket(Http1):
    end = frame(0x88, b"\x03\xe8")
    cancel = frame(0x8F, b"")

    def head(self, route: str, method: str, headers: dict[str, str]) -> bytes:
        return self._head("GET", route, headers | HANDSHAKE)

    def data(self, data: bytes) -> bytes:
        return frame(TEXT, data)


class Http2(Http1):
    end = frames.frame(frames.DATA, frames.END_STREAM, 1)
    cancel = frames.rst_stream(1, frames.ErrorCode.CANCEL)

    def head(self, route: str, method: str, headers: dict[str, str]) -> bytes:
        return self._head("POST", f"/v3/{route}", headers)

    def _head(self, verb: str, route: str, headers: dict[str, str]) -> bytes:
        fields = {":method": verb, ":scheme": "http", ":path": route, ":authority": "x", **headers}
        block = Encoder().encode([(name, value.encode("latin1")) for name, value in fields.items()])
        return frames.PREFACE + frames.settings([]) + frames.header_frames(1, block, end_stream=False)

    def data(self, data: bytes) -> bytes:
        size = frames.FRAME_BYTES_DEFAULT
        return b"".join(frames.frame(frames.DATA, 0, 1, data[at : at + size]) for at in range(0, len(data), size))


class Grpc(Http2):
    def head(self, route: str, method: str, headers: dict[str, str]) -> bytes:
        return self._head("POST", method, {**headers, "content-type": "application/grpc", "te": "trailers"})

    def encode(self, request: Message) -> bytes:
        return frame_message(request.SerializeToString())
