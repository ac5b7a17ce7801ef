"""The bytes of answers: header blocks that are alike in all calls, and whole answers packed in one step.

Answers never use HPACK's compression table, so a header has the same bytes in every call. A *head* here is the first
word of a frame: its length and its kind.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from struct import Struct

from kvserver.limits import WIRE_STATUS_MESSAGE_BYTES_MAX
from kvserver.wire import frames
from kvserver.wire.messages import encode_status_message

_STATUS_200 = b"\x88"
_CONTENT_TYPE = b"\x0f\x10\x10application/grpc"
_ACCEPT_ENCODING = b"\x00\x14grpc-accept-encoding\x0didentity,gzip"

INITIAL = _STATUS_200 + _CONTENT_TYPE
"""The headers before the first message."""
TRAILERS_OK = b"\x00\x0bgrpc-status\x010"
"""The headers after the last message of a call that went well."""
INITIAL_HEAD = len(INITIAL) << 8 | 1
TRAILERS_HEAD = len(TRAILERS_OK) << 8 | 1

Pack = Callable[..., bytes]

pack_answer_start: Pack = Struct(f">IBI{len(INITIAL)}sIBIBI").pack
"""Packs what comes before the message of a unary answer."""
pack_answer_end: Pack = Struct(f">IBI{len(TRAILERS_OK)}s").pack
"""Packs what comes after it."""
pack_message_start: Pack = Struct(">IBIBI").pack
"""Packs what comes before a message of a stream: the head of its DATA frame and gRPC's prefix."""


def make_answer_shape(size: int) -> Pack:
    """Return what packs a whole unary answer with a message of ``size`` bytes."""
    return Struct(f">IBI{len(INITIAL)}sIBIBI{size}sIBI{len(TRAILERS_OK)}s").pack


def initial_frame(stream_id: int) -> bytes:
    """Return the HEADERS frame before the first message."""
    return frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, INITIAL)


def trailer_block(code: int, message: str) -> bytes:
    """Return the headers that end a call with a status."""
    block = _literal(b"grpc-status", b"%d" % code)
    if message:
        block += _literal(b"grpc-message", encode_status_message(message, WIRE_STATUS_MESSAGE_BYTES_MAX))
    return block


def refusal_block(code: int, message: str, extra: bytes) -> bytes:
    """Return the only headers of the answer to a request that no handler gets.

    Args:
        code: the status.
        message: its text.
        extra: an HTTP status such as ``b"415"``; ``b"encoding"`` to say which encodings would do; or nothing.
    """
    status = _literal(b":status", extra) if extra[:1] == b"4" else _STATUS_200
    block = status + _CONTENT_TYPE + trailer_block(code, message)
    return block + _ACCEPT_ENCODING if extra == b"encoding" else block


def http_block(status: int, fields: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return the headers of an answer that is not gRPC; names are in lower case."""
    first = _STATUS_200 if status == 200 else _literal(b":status", b"%d" % status)
    return first + b"".join(_literal(name, value) for name, value in fields)


def content_length_field(size: int) -> bytes:
    """Return a ``content-length`` to put behind a block."""
    digits = b"%d" % size
    return b"\x0f\x0d%c%b" % (len(digits), digits)


def _literal(name: bytes, value: bytes) -> bytes:
    """Return a header field as a literal without indexing."""
    return b"\x00" + _length(len(name)) + name + _length(len(value)) + value


def _length(size: int) -> bytes:
    if size < 127:
        return bytes((size,))
    out = bytearray((127,))
    size -= 127
    while size >= 128:
        out.append(size & 127 | 128)
        size >>= 7
    out.append(size)
    return bytes(out)
