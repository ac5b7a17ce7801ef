"""Response encoding: constant header blocks, and packers that build a whole response in one step.

Responses never use HPACK's dynamic table, so a header has the same bytes in every call. A *head* here is the first word
of a frame: its length and type.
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
"""The trailers of a successful call."""
INITIAL_HEAD = len(INITIAL) << 8 | 1
TRAILERS_HEAD = len(TRAILERS_OK) << 8 | 1

Pack = Callable[..., bytes]

pack_response_start: Pack = Struct(f">IBI{len(INITIAL)}sIBIBI").pack
"""Packs the bytes before the message of a unary response."""
pack_response_end: Pack = Struct(f">IBI{len(TRAILERS_OK)}s").pack
"""Packs the bytes after the message of a unary response."""
pack_message_start: Pack = Struct(">IBIBI").pack
"""Packs the bytes before a stream message: the DATA frame header and the gRPC prefix."""


def make_response_packer(size: int) -> Pack:
    """Return a packer for a whole unary response with a message of ``size`` bytes."""
    return Struct(f">IBI{len(INITIAL)}sIBIBI{size}sIBI{len(TRAILERS_OK)}s").pack


def initial_frame(stream_id: int) -> bytes:
    """Return the HEADERS frame before the first message."""
    return frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, INITIAL)


def trailer_block(code: int, message: str) -> bytes:
    """Return the trailers that end a call with this status."""
    block = _literal(b"grpc-status", b"%d" % code)
    if message:
        block += _literal(b"grpc-message", encode_status_message(message, WIRE_STATUS_MESSAGE_BYTES_MAX))
    return block


def rejection_block(code: int, message: str, extra: bytes) -> bytes:
    """Return the trailers-only response for a request that is rejected before reaching a handler.

    Args:
        code: the gRPC status code.
        message: the status message.
        extra: an HTTP status such as ``b"415"``, ``b"encoding"`` to list the accepted encodings, or empty.
    """
    status = _literal(b":status", extra) if extra[:1] == b"4" else _STATUS_200
    block = status + _CONTENT_TYPE + trailer_block(code, message)
    return block + _ACCEPT_ENCODING if extra == b"encoding" else block


def http_block(status: int, fields: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return the header block of a non-gRPC response; names must be lower case."""
    first = _STATUS_200 if status == 200 else _literal(b":status", b"%d" % status)
    return first + b"".join(_literal(name, value) for name, value in fields)


def content_length_field(size: int) -> bytes:
    """Return a ``content-length`` field to append to a block."""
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
