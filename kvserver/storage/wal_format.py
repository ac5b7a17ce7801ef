"""The WAL frame format. A frame stores one batch of records; ``wal_verification`` checks it when it is read.

::

    offset  size  field
         0     4  magic "KVWL"
         4     1  format version
         5     1  record type (1..255), 0 if the payload is a list of records or a segment header
         6     1  flags: 1 payload is a zstd frame, 2 payload is a list of records, 4 segment header
         7     1  reserved, 0
         8     4  stored length: bytes of payload on disk
        12     4  raw length: bytes of payload after decompression
        16     4  header CRC32-C of bytes 0..15, seeded with segment and offset
        20     4  chain CRC32-C of bytes 0..15 and the stored payload, seeded with the previous frame's chain CRC
        24     n  stored payload
      24+n   1-8  trailer: 0xff up to the next multiple of 8

All integers are little-endian. The two checksums and the trailer have different purposes:

- The *header CRC* validates the lengths even if the payload is corrupt. Its seed binds a frame to its position, so
  frame bytes that appear elsewhere (a misdirected write, a log stored as a value) are not mistaken for a frame.
- The *chain CRC* proves that no earlier frame is missing or replaced, even across segment boundaries.
- The *trailer* is never zero, so a frame whose last byte is zero was not completely written.

A list of records is a sequence of ``(type: u8, length: u32, payload)``. Frames are written and synced one at a time, so
a batch that fits in one frame is atomic.

The CRC is ``google_crc32c.extend``. Like the ``crc32c`` package, it uses the CPU instruction and takes 2.8 us for 60
KB. For a 16-byte header it takes 0.19 us instead of 0.27 us, and every write computes two of those. ``crc32c`` is 2.5
times faster at 1 MiB, but frames are rarely that large.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence

import google_crc32c

MAGIC_BYTES = b"KVWL"
MAGIC = int.from_bytes(MAGIC_BYTES, "little")
FORMAT_VERSION = 1

FLAG_ZSTD = 1
FLAG_LIST = 2
FLAG_SEGMENT_HEADER = 4
KNOWN_FLAGS = FLAG_ZSTD | FLAG_LIST | FLAG_SEGMENT_HEADER

HEAD = struct.Struct("<IBBBBII")
"""The fields covered by the header CRC: magic, version, record type, flags, reserved, stored length, raw length."""
HEAD_BYTES = HEAD.size
CRCS = struct.Struct("<II")
HEADER_BYTES = HEAD_BYTES + CRCS.size
FRAME_ALIGN = 8
TRAILERS = tuple(b"\xff" * count for count in range(FRAME_ALIGN + 1))

RECORD_HEAD = struct.Struct("<BI")
RECORD_HEAD_BYTES = RECORD_HEAD.size
SEGMENT_HEAD = struct.Struct("<QI")
"""The segment's sequence number and the previous segment's final chain CRC. The WAL metadata follows."""

crc32c_extend = google_crc32c.extend

assert HEADER_BYTES == 24
assert HEADER_BYTES % FRAME_ALIGN == 0


def place_seed(segment: int, offset: int) -> int:
    """Return the header CRC seed, which differs between offsets in a segment and between segments at an offset.

    The segment header at offset 0 has the same seed in all segments, so a renamed file can be identified by the
    sequence number inside it.
    """
    if offset == 0:
        return 0
    return (segment * 0x9E3779B1 + offset) & 0xFFFFFFFF


def frame_bytes(stored_bytes: int) -> int:
    """Return the frame length, a multiple of 8, for a stored payload size.

    >>> frame_bytes(0), frame_bytes(7), frame_bytes(8)
    (32, 32, 40)
    """
    return HEADER_BYTES + stored_bytes + FRAME_ALIGN - (stored_bytes & 7)


def encode_frame(
    segment: int, offset: int, chain: int, record_type: int, flags: int, stored: bytes, raw_bytes: int
) -> tuple[bytes, int]:
    """Encode one frame. Hot path: called for every WAL write.

    Args:
        segment: The sequence number of the target segment.
        offset: The byte offset in that segment.
        chain: The chain CRC of the previous frame.
        record_type: See the module docstring.
        flags: See the module docstring.
        stored: The payload as stored on disk.
        raw_bytes: The uncompressed payload length.

    Returns:
        The frame and its chain CRC.
    """
    stored_bytes = len(stored)
    head = HEAD.pack(MAGIC, FORMAT_VERSION, record_type, flags, 0, stored_bytes, raw_bytes)
    header_crc = crc32c_extend(place_seed(segment, offset), head)
    chain = crc32c_extend(crc32c_extend(chain, head), stored)
    trailer = TRAILERS[FRAME_ALIGN - (stored_bytes & 7)]
    return b"".join((head, CRCS.pack(header_crc, chain), stored, trailer)), chain


def encode_segment_header(segment: int, chain: int, metadata: bytes) -> tuple[bytes, int]:
    """Return a segment's header frame and its chain CRC."""
    payload = SEGMENT_HEAD.pack(segment, chain) + metadata
    return encode_frame(segment, 0, chain, 0, FLAG_SEGMENT_HEADER, payload, len(payload))


def pack_records(records: Sequence[tuple[int, bytes]]) -> bytes:
    """Encode several records as one frame payload.

    >>> list(unpack_records(pack_records([(1, b"entry"), (2, b"")])))
    [(1, b'entry'), (2, b'')]
    """
    pack = RECORD_HEAD.pack
    parts: list[bytes] = []
    for record_type, payload in records:
        parts.append(pack(record_type, len(payload)))
        parts.append(payload)
    return b"".join(parts)


def unpack_records(payload: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the records of a list payload.

    Raises:
        ValueError: A record extends past the end of the payload.
    """
    offset = 0
    end = len(payload)
    while offset < end:
        if offset + RECORD_HEAD.size > end:
            raise ValueError(f"a truncated record header at byte {offset} of {end}")
        record_type, length = RECORD_HEAD.unpack_from(payload, offset)
        offset += RECORD_HEAD.size
        if offset + length > end:
            raise ValueError(f"a record of {length} bytes at byte {offset} of {end}")
        yield record_type, payload[offset : offset + length]
        offset += length
