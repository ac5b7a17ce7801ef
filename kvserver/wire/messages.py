"""gRPC over HTTP/2: message framing, timeouts, status messages, binary metadata.

Pure functions and one assembler, shared by both roles. Source: the gRPC over HTTP/2 protocol description.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from binascii import Error as BinasciiError
from collections.abc import Iterator
from struct import Struct

from kvserver.errors import Code
from kvserver.wire.errors import GrpcError

PREFIX = Struct(">BI")
"""The 5-byte message prefix: compressed flag and length."""

_UNITS = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}

_PLAIN = [bytes([byte]) if 0x20 <= byte <= 0x7E and byte != 0x25 else b"%%%02X" % byte for byte in range(256)]


def frame_message(message: bytes) -> bytes:
    """Return the message with its 5-byte prefix."""
    return PREFIX.pack(0, len(message)) + message


def encode_status_message(text: str, bytes_max: int = 1 << 30) -> bytes:
    """Percent-encode ``text`` for ``grpc-message``, truncated to ``bytes_max`` at a character boundary."""
    if text.isascii() and text.isprintable() and "%" not in text:
        return text[:bytes_max].encode()
    out = bytearray()
    for character in text:
        piece = b"".join(_PLAIN[byte] for byte in character.encode("utf-8", "replace"))
        if len(out) + len(piece) > bytes_max:
            break
        out += piece
    return bytes(out)


def decode_status_message(value: bytes) -> str:
    """Decode a ``grpc-message`` trailer; invalid escapes are left unchanged."""
    if b"%" not in value:
        return value.decode("utf-8", "replace")
    # The import is lazy, because it is rarely needed and would slow down the start of kvctl.
    from urllib.parse import unquote_to_bytes

    return unquote_to_bytes(value).decode("utf-8", "replace")


def parse_timeout(value: bytes) -> float:
    """Parse a ``grpc-timeout`` value such as ``b"250m"`` into seconds.

    Raises:
        ValueError: the value is not one to eight digits and a unit.
    """
    unit = _UNITS.get(value[-1:])
    digits = value[:-1]
    if unit is None or not 1 <= len(digits) <= 8 or not digits.isdigit():
        raise ValueError(f"malformed grpc-timeout: {value!r}")
    return int(digits) * unit


def format_timeout(seconds: float) -> bytes:
    """Return the ``grpc-timeout`` value of a duration, rounded up, in the coarsest exact unit."""
    if seconds <= 0:
        return b"1n"
    nanoseconds = round(seconds * 1e9)
    for unit, size in ((b"S", 1_000_000_000), (b"m", 1_000_000), (b"u", 1_000), (b"n", 1)):
        if nanoseconds % size == 0 and nanoseconds // size <= 99_999_999:
            return b"%d%b" % (nanoseconds // size, unit)
    for unit, size in (
        (b"n", 1),
        (b"u", 1_000),
        (b"m", 1_000_000),
        (b"S", 1_000_000_000),
        (b"M", 60_000_000_000),
    ):
        if nanoseconds // size < 99_999_999:
            return b"%d%b" % (-(-nanoseconds // size), unit)
    return b"99999999H"


def encode_binary(value: bytes) -> bytes:
    """Encode a ``-bin`` metadata value as unpadded base64."""
    return b64encode(value).rstrip(b"=")


def decode_binary(value: bytes) -> bytes:
    """Decode a ``-bin`` metadata value, padded or not; comma-separated values stay comma-separated.

    Raises:
        ValueError: the value is not base64.
    """
    try:
        return b",".join(b64decode(part + b"=" * (-len(part) % 4), validate=True) for part in value.split(b","))
    except BinasciiError as error:
        raise ValueError(f"malformed binary metadata: {error}") from None


def _gunzip(data: bytes, bytes_max: int) -> bytes:
    """Decompress a message, stopping at the size limit.

    Raises:
        GrpcError: the data is invalid, truncated, or larger than ``bytes_max``; messages match grpc-go's.
    """
    unpacker = zlib.decompressobj(16 + zlib.MAX_WBITS)
    try:
        message = unpacker.decompress(data, bytes_max + 1)
    except zlib.error as error:
        raise GrpcError(Code.INTERNAL, f"grpc: failed to decompress the received message: {error}") from None
    if len(message) > bytes_max:
        text = f"grpc: received message after decompression larger than max {bytes_max}"
        raise GrpcError(Code.RESOURCE_EXHAUSTED, text)
    if not unpacker.eof:
        raise GrpcError(Code.INTERNAL, "grpc: failed to decompress the received message: unexpected EOF")
    return message


class MessageAssembler:
    """Reassembles gRPC messages from a stream's DATA payloads.

    Args:
        bytes_max: the largest accepted message.
        gzip: whether the stream's encoding is gzip, so that messages flagged as compressed are decompressed.
    """

    __slots__ = ("_bytes_max", "_gzip", "_needed", "_parts", "held_bytes")

    def __init__(self, bytes_max: int, *, gzip: bool = False) -> None:
        self._bytes_max = bytes_max
        self._gzip = gzip
        self._parts: list[bytes] = []
        self._needed = 5
        self.held_bytes = 0
        """The buffered size of an incomplete message, including its prefix."""

    @property
    def declared_bytes(self) -> int:
        """The full size of the incomplete message, or the size of a prefix while the prefix is still incomplete."""
        return self._needed

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Consume one DATA payload and yield the completed messages.

        Raises:
            GrpcError: a message is corrupt, too large, or compressed without an encoding; the stream must end.
        """
        held = self.held_bytes + len(data)
        if held < self._needed:
            if data:
                self._parts.append(data)
                self.held_bytes = held
            return
        if held == self._needed > 5:
            # This payload ends a message whose prefix was checked earlier. Remove the prefix before joining the parts,
            # because removing it afterwards would copy the whole message again.
            first, *others = self._parts
            message = b"".join((first[5:], *others, data))
            self._parts = []
            self._needed = 5
            self.held_bytes = 0
            yield _gunzip(message, self._bytes_max) if first[0] else message
            return
        if self._parts:
            self._parts.append(data)
            data = b"".join(self._parts)
            self._parts = []
            self.held_bytes = 0
        position = 0
        size = len(data)
        self._needed = 5
        while size - position >= 5:
            compressed, length = PREFIX.unpack_from(data, position)
            if compressed and not self._gzip:
                raise GrpcError(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
            if length > self._bytes_max:
                raise GrpcError(
                    Code.RESOURCE_EXHAUSTED,
                    f"grpc: received message larger than max ({length} vs. {self._bytes_max})",
                )
            end = position + 5 + length
            if end > size:
                self._needed = 5 + length
                break
            message = data[position + 5 : end]
            position = end
            yield _gunzip(message, self._bytes_max) if compressed else message
        if position < size:
            rest = data[position:] if position else data
            self._parts.append(rest)
            self.held_bytes = len(rest)
