"""Protocol conventions beyond the message definitions: varint encoding, range ends and sentinel IDs.

Shared by the server and the clients, so it has no dependencies.
"""

from __future__ import annotations

INVALID_WATCH_ID = -1
"""The watch ID of responses that belong to no watcher: a rejected create request, or stream-wide progress."""

EVERY_KEY = b"\0"
"""The range end that selects all keys from the start key on."""

VARINT_BYTES_MAX = 10

_BYTES = [bytes((byte,)) for byte in range(0x100)]

NUMBERS = (*_BYTES[:0x80], *[low + high for high in _BYTES[1:0x80] for low in _BYTES[0x80:]])
"""Precomputed one-byte and two-byte varints, indexed by value."""


def varint(number: int) -> bytes:
    """Encode a non-negative int, or a negative int64 as its two's complement, as a protobuf varint."""
    if 0 <= number < 0x4000:
        return NUMBERS[number]
    if 0 < number < 0x200000:
        return _BYTES[number & 0x7F | 0x80] + NUMBERS[number >> 7]
    if 0 < number < 0x10000000:
        return _BYTES[number & 0x7F | 0x80] + _BYTES[number >> 7 & 0x7F | 0x80] + NUMBERS[number >> 14]
    number &= 0xFFFF_FFFF_FFFF_FFFF
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def prefix_end(prefix: bytes) -> bytes:
    r"""Return the end of the range of all keys that begin with ``prefix``.

    >>> prefix_end(b"a/"), prefix_end(b"a\xff"), prefix_end(b"\xff")
    (b'a0', b'b', b'\x00')
    """
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else EVERY_KEY


def exclusive_end(key: bytes, range_end: bytes) -> bytes | None:
    """Return the exclusive end of a request's range, or None if the range is unbounded."""
    return None if range_end == EVERY_KEY else range_end or key + b"\0"
