"""Reads one WAL segment, verifies the checksums of its frames, and distinguishes a torn write from corruption.

A segment file is a header frame, data frames, and zeros up to its preallocated size. The reader yields every valid
frame (header CRC, chain CRC, trailer) and stops at the first invalid one. That position is one of:

- a *clean end*: only zeros follow, or the file ends;
- a *torn tail*: the remains of the write in flight at a power loss. It was never acknowledged and is truncated;
- *corruption*: anything else. :class:`CorruptionError` is raised, nothing is truncated, and no later data is served.

Distinguishing a torn write from corruption relies on the writer having one frame in flight. It starts a frame only
after the previous one is durable, and renames a segment only after its header is durable. Only the last frame of the
last segment can therefore be torn, and a valid frame after a bad one proves corruption. For the last frame, the usual
disk model applies: a 512-byte sector is written atomically, or the write stops at some byte and nothing after it is
written. The file was previously all zeros there. The writer ensures that a frame's part of any sector is never all
zeros: a frame starts with a magic number and ends with a non-zero trailer, and a raw payload is either shorter than a
sector or incompressible. Therefore:

- Valid header, bad checksum: torn if the file ends inside the frame, the frame's last byte is zero, or its part of some
  sector is all zeros. Otherwise every sector reached the disk, so it is corrupt even if nothing follows.
- Invalid header: torn if nothing after the header was written, or its part of some sector is all zeros. Else corrupt.

This cannot detect whole trailing frames being zeroed, or corruption of the last frame that looks like an unwritten
sector; a cluster's other members may. ``wal_tail`` detects that the last segment was removed or cut short.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import zstandard

from kvserver import limits
from kvserver.storage.errors import CorruptionError, WalError
from kvserver.storage.fs import File
from kvserver.storage.wal_format import (
    CRCS,
    FLAG_LIST,
    FLAG_SEGMENT_HEADER,
    FLAG_ZSTD,
    FORMAT_VERSION,
    FRAME_ALIGN,
    HEAD,
    HEAD_BYTES,
    HEADER_BYTES,
    KNOWN_FLAGS,
    MAGIC,
    MAGIC_BYTES,
    SEGMENT_HEAD,
    TRAILERS,
    crc32c_extend,
    frame_bytes,
    place_seed,
    unpack_records,
)

SECTOR_BYTES = 512

_ZEROS = bytes(limits.WAL_READ_BYTES)


class Frame(NamedTuple):
    """A verified frame."""

    offset: int
    end: int
    record_type: int
    flags: int
    stored: bytes
    raw_bytes: int
    chain: int


class SegmentHeader(NamedTuple):
    """A segment header, which identifies the log and the segment's position in it."""

    sequence: int
    previous_chain: int
    metadata: bytes
    chain: int
    end: int


class SegmentReader:
    """Reads one segment from the start.

    Once :meth:`frames` is exhausted, ``end`` is the offset after the last valid frame and ``chain`` is the CRC there.
    ``torn`` describes the torn tail to truncate, or is None.
    """

    def __init__(self, file: File, path: str, sequence: int, *, last: bool) -> None:
        self._file = file
        self._path = path
        self._sequence = sequence
        self._last = last
        self.size = file.size()
        self.end = 0
        self.chain = 0
        self.last_start = 0
        """The offset of the last valid frame, or 0 for the header."""
        self.torn: str | None = None
        self.torn_end = 0
        """The offset after the last non-zero byte of the torn tail."""
        self.has_unused_space = False
        """Whether the file continues after its last frame, valid or torn, so that no frame can have been cut off."""

    def header(self) -> SegmentHeader:
        """Read the header frame.

        Raises:
            WalError: The file has an unsupported format.
            CorruptionError: The header is corrupt or does not match the file name.
        """
        start = self._file.pread(HEADER_BYTES, 0)
        expected = f"the header of WAL segment {self._sequence}"
        if len(start) < HEADER_BYTES:
            raise CorruptionError(self._path, 0, expected, f"a file of {self.size} bytes")
        magic, version, record_type, flags, reserved, stored_bytes, _ = HEAD.unpack_from(start)
        header_crc, chain = CRCS.unpack_from(start, HEAD_BYTES)
        intact = crc32c_extend(0, start[:HEAD_BYTES]) == header_crc
        if magic != MAGIC and not intact and crc32c_extend(0, MAGIC_BYTES + start[4:HEAD_BYTES]) != header_crc:
            if not start.strip(b"\0"):
                raise CorruptionError(self._path, 0, expected, "zeros")
            found = f"{start[:4].hex()}: the file was overwritten, or is from another program"
            raise CorruptionError(self._path, 0, f"{expected} (magic {MAGIC_BYTES.hex()})", found)
        if version != FORMAT_VERSION and intact:
            raise WalError(
                f"{self._path}: WAL format version {version} at byte 4, this program reads version {FORMAT_VERSION}; "
                "start the version that wrote it"
            )
        if not intact:
            other = f" (format version {version}?)" if version != FORMAT_VERSION else ""
            raise CorruptionError(self._path, 0, f"{expected} (header CRC)", start.hex() + other)
        if flags != FLAG_SEGMENT_HEADER or record_type or reserved or stored_bytes < SEGMENT_HEAD.size:
            raise CorruptionError(self._path, 0, expected, f"a frame with flags {flags}, type {record_type}")
        end = frame_bytes(stored_bytes)
        rest = self._file.pread(end - HEADER_BYTES, HEADER_BYTES)
        stored = rest[:stored_bytes]
        if len(stored) < SEGMENT_HEAD.size:
            raise CorruptionError(self._path, 0, expected, f"a file of {self.size} bytes")
        sequence, previous_chain = SEGMENT_HEAD.unpack_from(stored)
        computed_chain = crc32c_extend(crc32c_extend(previous_chain, start[:HEAD_BYTES]), stored)
        if computed_chain != chain or rest[stored_bytes:] != _trailer(stored_bytes):
            raise CorruptionError(self._path, HEADER_BYTES, f"{expected} (payload CRC)", "other bytes")
        if sequence != self._sequence:
            raise CorruptionError(
                self._path, HEADER_BYTES, expected, f"segment {sequence}: the file was renamed or copied"
            )
        return SegmentHeader(sequence, previous_chain, stored[SEGMENT_HEAD.size :], chain, end)

    def frames(self, resume: tuple[int, int] | None = None) -> Iterator[Frame]:
        """Yield the verified frames after the header, then set ``torn``.

        Args:
            resume: The offset of a frame to start at, and the chain CRC before it, both from an earlier read.

        Raises:
            WalError: The file has an unsupported format.
            CorruptionError: The segment is corrupt. See the module docstring.
        """
        header = self.header()
        offset, chain = resume or (header.end, header.chain)
        self.end = offset
        self.chain = chain
        window = b""
        base = offset
        size = self.size
        sequence = self._sequence
        while True:
            start = offset - base
            if start + HEADER_BYTES > len(window) and base + len(window) < size:
                window = self._file.pread(limits.WAL_READ_BYTES, offset)
                base = offset
                start = 0
            if start + HEADER_BYTES > len(window):
                break
            head = window[start : start + HEAD_BYTES]
            header_crc, stored_chain = CRCS.unpack_from(window, start + HEAD_BYTES)
            if crc32c_extend(place_seed(sequence, offset), head) != header_crc:
                break
            magic, version, record_type, flags, reserved, stored_bytes, raw_bytes = HEAD.unpack(head)
            if magic != MAGIC:
                break
            self._check_head(offset, version, flags, reserved, stored_bytes, raw_bytes)
            end = offset + frame_bytes(stored_bytes)
            if end - base > len(window):
                if end > size:
                    break
                window = self._file.pread(max(end - offset, limits.WAL_READ_BYTES), offset)
                base = offset
                start = 0
            payload_start = start + HEADER_BYTES
            stored = window[payload_start : payload_start + stored_bytes]
            chain = crc32c_extend(crc32c_extend(chain, head), stored)
            if chain != stored_chain or window[payload_start + stored_bytes : end - base] != _trailer(stored_bytes):
                break
            frame = Frame(offset, end, record_type, flags, stored, raw_bytes, chain)
            offset = end
            # Set before yielding, so that a caller that stops early knows how much of the log is valid.
            self.end = offset
            self.chain = chain
            self.last_start = frame.offset
            yield frame
        self.torn = self._classify_end(offset)

    def _check_head(
        self, offset: int, version: int, flags: int, reserved: int, stored_bytes: int, raw_bytes: int
    ) -> None:
        """Reject header values that this version never writes."""
        if version != FORMAT_VERSION or flags & ~KNOWN_FLAGS or reserved:
            raise WalError(
                f"{self._path}: frame at byte {offset} has format version {version}, flags {flags:#x}; this program "
                f"reads version {FORMAT_VERSION}; start the version that wrote it"
            )
        if raw_bytes > limits.WAL_FRAME_BYTES_MAX or stored_bytes > limits.WAL_FRAME_BYTES_MAX:
            raise WalError(
                f"{self._path}: frame at byte {offset} has {raw_bytes} bytes, over the limit of "
                f"{limits.WAL_FRAME_BYTES_MAX}; start the version that wrote it"
            )
        if flags & FLAG_SEGMENT_HEADER:
            raise CorruptionError(self._path, offset, "a frame of records", "a segment header")

    def _classify_end(self, offset: int) -> str | None:
        """Return None for a clean end at ``offset``, or a description of the torn tail. Raise on corruption."""
        nonzero_end = self._nonzero_end(offset)
        if nonzero_end == offset:
            self.has_unused_space = offset < self.size
            return None
        header_end = offset + HEADER_BYTES
        header = self._file.pread(HEADER_BYTES, offset)
        # `end` is the offset at which the bad frame ends. It is known only if the frame's header is valid.
        end = None
        if self._belongs(header, offset):
            end = offset + frame_bytes(HEAD.unpack_from(header)[5])
        what = "a valid frame or zeros to the end of the file"
        found = "a frame with a checksum mismatch" if end is not None else f"bytes {header.hex()}"
        if not self._last:
            raise CorruptionError(self._path, offset, what, f"{found}, in a segment that is not the last")
        valid = self._find_valid_frame(offset + FRAME_ALIGN if end is None else end)
        if valid is not None:
            raise CorruptionError(self._path, offset, what, f"{found}, followed by a valid frame at byte {valid}")
        self.torn_end = nonzero_end
        self.has_unused_space = (end or header_end) < self.size
        if end is None:
            if self.size < header_end or nonzero_end <= header_end:
                return "a partially written frame header"
            if self._zero_sector(offset, header_end, whole=True):
                return "a frame header with an unwritten sector"
            raise CorruptionError(self._path, offset, what, found)
        if end > self.size:
            return f"a frame that extends to byte {end} in a file of {self.size} bytes"
        if nonzero_end > end:
            raise CorruptionError(self._path, end, "zeros to the end of the file", f"other bytes after {found}")
        if nonzero_end < end:
            return "a partially written frame"
        if self._zero_sector(offset, end):
            return "a frame with an unwritten sector"
        raise CorruptionError(self._path, offset, what, f"{found}, although all its sectors were written")

    def _belongs(self, header: bytes, offset: int) -> bool:
        """Return whether the bytes are the header of a frame written at this offset of this segment."""
        return (
            len(header) == HEADER_BYTES
            and header.startswith(MAGIC_BYTES)
            and crc32c_extend(place_seed(self._sequence, offset), header[:HEAD_BYTES])
            == CRCS.unpack_from(header, HEAD_BYTES)[0]
        )

    def _zero_sector(self, start: int, end: int, *, whole: bool = False) -> bool:
        """Return whether the part of ``[start, end)`` in any one sector is all zeros.

        Args:
            start: The first byte.
            end: The exclusive end.
            whole: Check all of the last sector, because the frame's end is unknown.
        """
        while start < end:
            boundary = (start // SECTOR_BYTES + 1) * SECTOR_BYTES
            stop = boundary if whole else min(boundary, end)
            part = self._file.pread(stop - start, start)
            if not part.strip(b"\0"):
                return True
            start = boundary
        return False

    def _nonzero_end(self, start: int) -> int:
        """Return the offset after the last non-zero byte from ``start`` on, or ``start`` if there is none."""
        result = start
        # Read only the ranges that have been written, because most of a segment is preallocated and empty.
        for begin, end in self._file.written(start):
            for offset in range(begin, end, limits.WAL_READ_BYTES):
                window = self._file.pread(min(limits.WAL_READ_BYTES, end - offset), offset)
                if window != _ZEROS[: len(window)]:
                    result = offset + len(window.rstrip(b"\0"))
        return result

    def _find_valid_frame(self, start: int) -> int | None:
        """Return the offset of the first frame header from ``start`` on that is valid for its position."""
        while start < self.size:
            window = self._file.pread(limits.WAL_READ_BYTES, start)
            at = window.find(MAGIC_BYTES)
            while at >= 0:
                offset = start + at
                if offset % FRAME_ALIGN == 0 and self._belongs(window[at : at + HEADER_BYTES], offset):
                    return offset
                at = window.find(MAGIC_BYTES, at + 1)
            if len(window) <= HEADER_BYTES:
                break
            # Consecutive windows overlap, because a frame header may span two of them.
            start += len(window) - HEADER_BYTES
        return None


def raw_payload(frame: Frame, path: str, decompressor: zstandard.ZstdDecompressor) -> bytes:
    """Return the frame's uncompressed payload. Decompression is bounded by the raw length.

    Raises:
        CorruptionError: The checksum matches but the content is invalid (a writer bug or a forged file).
    """
    stored = frame.stored
    if frame.flags & FLAG_ZSTD:
        try:
            if zstandard.frame_content_size(stored) != frame.raw_bytes:
                raise ValueError(f"a zstd frame of {zstandard.frame_content_size(stored)} bytes")
            stored = decompressor.decompress(stored, max_output_size=frame.raw_bytes)
        except (zstandard.ZstdError, ValueError) as error:
            raise CorruptionError(path, frame.offset, f"a zstd frame of {frame.raw_bytes} bytes", str(error)) from error
    if len(stored) != frame.raw_bytes:
        raise CorruptionError(path, frame.offset, f"a payload of {frame.raw_bytes} bytes", f"{len(stored)} bytes")
    return stored


def records_of(frame: Frame, path: str, decompressor: zstandard.ZstdDecompressor) -> list[tuple[int, bytes]]:
    """Return the type and payload of each record in a frame. Raises the same error as :func:`raw_payload`."""
    payload = raw_payload(frame, path, decompressor)
    if not frame.flags & FLAG_LIST:
        return [(frame.record_type, payload)]
    try:
        return list(unpack_records(payload))
    except ValueError as error:
        raise CorruptionError(path, frame.offset, "a list of records", str(error)) from error


def _trailer(stored_bytes: int) -> bytes:
    return TRAILERS[FRAME_ALIGN - (stored_bytes & 7)]
