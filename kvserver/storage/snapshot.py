"""Snapshot files: a stream of individually compressed and checksummed chunks.

A file ``<term, 16 hex digits>-<index, 16 hex digits>.snap`` is a header, chunk frames and one footer::

    header   magic "KVSS", version u8, 3 zero bytes, term u64, index u64, CRC32-C of these bytes u32
    frame    kind u8 (1 chunk, 2 footer), 3 zero bytes, stored length u32, raw length u32, chain CRC32-C u32, payload
    footer   a frame whose payload is: chunks u64, their raw bytes u64, their stored bytes u64; then the file ends

Each chunk is an independent zstd frame that is verified and then decompressed with a size bound, so memory use is one
chunk regardless of the snapshot size. The chain CRC runs from the header through all frames, and the footer holds the
totals, so lost, replaced or truncated data is always detected.

A snapshot is written as ``<name>.tmp``. :meth:`SnapshotWriter.commit` syncs it, renames it and syncs the directory, so
a file with its final name is complete unless the disk corrupted it. :meth:`Snapshotter.newest_valid` renames corrupt
files to ``<name>.broken`` for the operator. Temporary files left by a crash are removed on the next start.

A snapshot is valid only once the log refers to it. The caller writes that record after ``commit`` returns. This module
must not interpret chunks or know which snapshots the log refers to.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import re
import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import zstandard

from kvserver import limits
from kvserver.storage.errors import CorruptionError, SnapshotError, StorageFailedError
from kvserver.storage.fs import File, FileSystem, Volume, join, write_all
from kvserver.storage.wal_format import crc32c_extend

log = logging.getLogger(__name__)

MAGIC = b"KVSS"
FORMAT_VERSION = 1
KIND_CHUNK = 1
KIND_FOOTER = 2
SUFFIX = ".snap"
TEMPORARY_SUFFIX = ".snap.tmp"
BROKEN_SUFFIX = ".broken"

_HEADER = struct.Struct("<4sB3xQQ")
_FRAME = struct.Struct("<B3xII")
_FOOTER = struct.Struct("<QQQ")
_CRC = struct.Struct("<I")
_HEADER_BYTES = _HEADER.size + _CRC.size
_FRAME_BYTES = _FRAME.size + _CRC.size
_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.snap")
_STORED_BYTES_MAX = limits.SNAPSHOT_CHUNK_BYTES_MAX + limits.SNAPSHOT_CHUNK_BYTES_MAX // 128 + 1024
"""The worst-case zstd output size for the largest chunk."""

COMPRESSION_LEVEL = 1
"""Low, because snapshots compete with request handling for CPU."""

FAST_COMPRESSION_LEVEL = -100
"""Used when a caller is waiting: four times faster, but twice the file size until the next snapshot."""

_HINT = "this snapshot is not used; an older snapshot or another member has the state"


@dataclass(frozen=True, slots=True, order=True)
class SnapshotInfo:
    """The metadata of a snapshot file, ordered by index."""

    index: int
    term: int
    size_bytes: int
    """The file size."""

    @property
    def name(self) -> str:
        """The file's name.

        >>> SnapshotInfo(index=10, term=2, size_bytes=0).name
        '0000000000000002-000000000000000a.snap'
        """
        return f"{self.term:016x}-{self.index:016x}{SUFFIX}"


class SnapshotWriter:
    """Writes one snapshot. Use from one thread at a time, and finish with :meth:`commit` or :meth:`abort`."""

    def __init__(self, fs: FileSystem, directory: str, index: int, term: int, *, fast: bool) -> None:
        """Internal. Use :meth:`Snapshotter.create` instead."""
        self._fs = fs
        self._directory = directory
        self._index = index
        self._term = term
        self._path = join(directory, SnapshotInfo(index, term, 0).name)
        self._temporary = self._path.removesuffix(SUFFIX) + TEMPORARY_SUFFIX
        self._fast = fast
        level = FAST_COMPRESSION_LEVEL if fast else COMPRESSION_LEVEL
        self._compress = zstandard.ZstdCompressor(level=level).compress
        self._chunks = 0
        self._raw_bytes = 0
        self._stored_bytes = 0
        self._offset = 0
        self._unsynced = 0
        self._chain = 0
        self._file: File | None = None
        try:
            try:
                self._file = fs.open(self._temporary, create=True)
            except FileExistsError:
                fs.unlink(self._temporary)
                self._file = fs.open(self._temporary, create=True)
            header = _HEADER.pack(MAGIC, FORMAT_VERSION, term, index)
            self._chain = crc32c_extend(0, header)
            self._put(header + _CRC.pack(self._chain))
        except OSError as error:
            raise self._failed(error) from error

    def write(self, chunk: bytes) -> None:
        """Append a chunk. :meth:`Snapshotter.open` preserves chunk boundaries.

        Args:
            chunk: At most ``limits.SNAPSHOT_CHUNK_BYTES_MAX`` bytes. Empty chunks are skipped.

        Raises:
            ValueError: The chunk is too large.
            StorageFailedError: An I/O error occurred. The snapshot is discarded, and the log is unaffected.
        """
        if len(chunk) > limits.SNAPSHOT_CHUNK_BYTES_MAX:
            raise ValueError(f"snapshot chunk too large: {len(chunk)} bytes, at most {limits.SNAPSHOT_CHUNK_BYTES_MAX}")
        file = self._open_file()
        if not chunk:
            return
        stored = self._compress(chunk)
        try:
            self._put_frame(KIND_CHUNK, stored, len(chunk))
            self._chunks += 1
            self._raw_bytes += len(chunk)
            self._stored_bytes += len(stored)
            if self._unsynced >= limits.SNAPSHOT_SYNC_BYTES:
                if self._fast:
                    file.start_writeback(self._offset - self._unsynced, self._unsynced)
                else:
                    file.fdatasync()
                self._unsynced = 0
        except OSError as error:
            raise self._failed(error) from error

    def commit(self) -> SnapshotInfo:
        """Write the footer, sync the file and rename it to its final name.

        Raises:
            StorageFailedError: An I/O error occurred. Treat the snapshot as not written.
        """
        file = self._open_file()
        footer = _FOOTER.pack(self._chunks, self._raw_bytes, self._stored_bytes)
        try:
            self._put_frame(KIND_FOOTER, footer, len(footer))
            file.fdatasync()
            file.close()
            self._fs.rename(self._temporary, self._path)
            self._fs.fsync_dir(self._directory)
        except OSError as error:
            raise self._failed(error) from error
        self._file = None
        return SnapshotInfo(self._index, self._term, self._offset)

    def abort(self) -> None:
        """Discard the snapshot and remove its file. Does nothing after a commit, abort or failure."""
        file = self._file
        self._file = None
        if file is None:
            return
        file.close()
        # If the temporary file cannot be deleted now, the next start removes it.
        with contextlib.suppress(OSError):
            self._fs.unlink(self._temporary)

    def _open_file(self) -> File:
        if self._file is None:
            raise SnapshotError(f"{self._temporary}: the snapshot was already committed or aborted")
        return self._file

    def _put_frame(self, kind: int, stored: bytes, raw_bytes: int) -> None:
        head = _FRAME.pack(kind, len(stored), raw_bytes)
        self._chain = crc32c_extend(crc32c_extend(self._chain, head), stored)
        self._put(b"".join((head, _CRC.pack(self._chain), stored)))

    def _put(self, data: bytes) -> None:
        write_all(self._open_file(), data, self._offset)
        self._offset += len(data)
        self._unsynced += len(data)

    def _failed(self, error: OSError) -> StorageFailedError:
        self.abort()
        space = " (free some space)" if error.errno == errno.ENOSPC else ""
        return StorageFailedError(f"{self._temporary}: cannot write the snapshot: {error}{space}")


class Snapshotter:
    """Manages the snapshots in one directory. Use from one thread at a time."""

    def __init__(self, fs: FileSystem, directory: str, *, read_only: bool = False) -> None:
        """Create the directory if needed and remove leftover temporary files.

        Args:
            fs: The file system.
            directory: The snapshot directory.
            read_only: Skip both steps, and do not rename corrupt snapshots. For inspecting a directory.

        Raises:
            StorageFailedError: An I/O error occurred.
        """
        self._fs = fs
        self.directory = directory
        self._is_read_only = read_only
        self.corrupt: dict[SnapshotInfo, str] = {}
        """The snapshots that :meth:`newest_valid` has skipped in read-only mode, with the reasons."""
        if read_only:
            return
        try:
            fs.mkdir(directory)
            for name in fs.listdir(directory):
                if name.endswith(TEMPORARY_SUFFIX):
                    fs.unlink(join(directory, name))
        except OSError as error:
            raise StorageFailedError(f"{directory}: cannot use the snapshot directory: {error}") from error

    def create(self, index: int, term: int, *, fast: bool = False) -> SnapshotWriter:
        """Start writing a snapshot.

        Args:
            index: The Raft index of the state.
            term: The term at that index.
            fast: Favour speed over size. Use when a caller is waiting and the log is not being written.

        Raises:
            StorageFailedError: An I/O error occurred.
        """
        return SnapshotWriter(self._fs, self.directory, index, term, fast=fast)

    def volume(self) -> Volume:
        """Measure the volume and the snapshots on it, including unfinished ones. Thread-safe. Raises ``OSError``."""
        return self._fs.volume(self.directory, (SUFFIX, TEMPORARY_SUFFIX))

    def list(self) -> list[SnapshotInfo]:
        """List the snapshots by file name, newest first, without verifying their contents.

        Raises:
            StorageFailedError: An I/O error occurred.
        """
        try:
            infos = []
            for name in self._fs.listdir(self.directory):
                if match := _NAME.fullmatch(name):
                    file = self._fs.open(join(self.directory, name))
                    try:
                        infos.append(SnapshotInfo(int(match[2], 16), int(match[1], 16), file.size()))
                    finally:
                        file.close()
        except OSError as error:
            raise StorageFailedError(f"{self.directory}: cannot read the snapshots: {error}") from error
        return sorted(infos, reverse=True)

    def open(self, info: SnapshotInfo) -> Iterator[bytes]:
        """Yield a snapshot's chunks, verifying each one first.

        The snapshot is complete only if the iterator finishes without an error.

        Raises:
            SnapshotError: The file is missing or has an unsupported format.
            CorruptionError: The file is corrupt.
            StorageFailedError: An I/O error occurred.
        """
        path = join(self.directory, info.name)
        decompressor = zstandard.ZstdDecompressor()
        for offset, stored, raw_bytes in self._frames(info, path):
            try:
                if zstandard.frame_content_size(stored) != raw_bytes:
                    raise ValueError(f"a zstd frame of {zstandard.frame_content_size(stored)} bytes")
                chunk = decompressor.decompress(stored, max_output_size=raw_bytes)
            except (zstandard.ZstdError, ValueError) as error:
                raise CorruptionError(path, offset, f"a chunk of {raw_bytes} bytes", str(error), _HINT) from error
            yield chunk

    def verify(self, info: SnapshotInfo) -> None:
        """Read a whole snapshot and verify all checksums and the footer's totals.

        Raises:
            SnapshotError, CorruptionError, StorageFailedError: As for :meth:`open`.
        """
        for _ in self._frames(info, join(self.directory, info.name)):
            pass

    def newest_valid(self, accept: Callable[[SnapshotInfo], bool] | None = None) -> SnapshotInfo | None:
        """Return the newest accepted and intact snapshot, marking corrupt ones as broken along the way.

        Args:
            accept: Returns whether the log refers to a snapshot. Defaults to accepting all.

        Raises:
            SnapshotError: A snapshot has an unsupported format.
            StorageFailedError: An I/O error occurred.
        """
        for info in self.list():
            if accept is not None and not accept(info):
                continue
            try:
                self.verify(info)
            except CorruptionError as error:
                if self._is_read_only:
                    self.corrupt[info] = str(error)
                else:
                    self.mark_broken(info, str(error))
                continue
            return info
        return None

    def mark_broken(self, info: SnapshotInfo, reason: str) -> None:
        """Rename a bad snapshot to ``<name>.broken``, so that it is kept but not used.

        Raises:
            StorageFailedError: An I/O error occurred.
        """
        self.rename(info, BROKEN_SUFFIX)
        log.error("renamed a corrupt snapshot to %s%s: %s", info.name, BROKEN_SUFFIX, reason)

    def rename(self, info: SnapshotInfo, suffix: str) -> None:
        """Durably add a suffix to a snapshot's name, which hides it from :meth:`list`.

        Raises:
            StorageFailedError: An I/O error occurred.
        """
        path = join(self.directory, info.name)
        try:
            self._fs.rename(path, path + suffix)
            self._fs.fsync_dir(self.directory)
        except OSError as error:
            raise StorageFailedError(f"{path}: cannot rename the snapshot: {error}") from error

    def prune(self, needed: Callable[[SnapshotInfo], bool]) -> Sequence[SnapshotInfo]:
        """Remove snapshots that are no longer needed. I/O errors are only logged, because a leftover file is harmless.

        The caller decides which to keep, because only the log knows which snapshots are valid. The newest file may
        never become valid and must not displace one that is.

        Args:
            needed: Returns whether to keep a snapshot.

        Returns:
            The removed snapshots.
        """
        removed = []
        try:
            for info in self.list():
                if not needed(info):
                    self._fs.unlink(join(self.directory, info.name))
                    removed.append(info)
            if removed:
                self._fs.fsync_dir(self.directory)
        except (OSError, StorageFailedError) as error:
            log.warning("%s: cannot remove old snapshots: %s", self.directory, error)
        return removed

    def _frames(self, info: SnapshotInfo, path: str) -> Iterator[tuple[int, bytes, int]]:
        """Yield (offset, stored payload, raw length) for each verified chunk, then check the footer."""
        try:
            file = self._fs.open(path)
        except FileNotFoundError as error:
            raise SnapshotError(f"{path}: no such snapshot") from error
        except OSError as error:
            raise StorageFailedError(f"{path}: cannot read the snapshot: {error}") from error
        try:
            yield from _read_frames(file, path, info)
        except OSError as error:
            raise StorageFailedError(f"{path}: cannot read the snapshot: {error}") from error
        finally:
            file.close()


def _read_frames(file: File, path: str, info: SnapshotInfo) -> Iterator[tuple[int, bytes, int]]:
    header = file.pread(_HEADER_BYTES, 0)
    if len(header) < _HEADER_BYTES:
        raise CorruptionError(path, len(header), "a snapshot header", "the end of the file", _HINT)
    magic, version, term, index = _HEADER.unpack_from(header)
    chain = crc32c_extend(0, header[: _HEADER.size])
    if chain != _CRC.unpack_from(header, _HEADER.size)[0]:
        raise CorruptionError(path, 0, "a snapshot header", header.hex(), _HINT)
    if magic != MAGIC or version != FORMAT_VERSION:
        raise SnapshotError(
            f"{path}: snapshot format {magic!r} version {version}, this program reads {MAGIC!r} version "
            f"{FORMAT_VERSION}; start the version that wrote it"
        )
    if (index, term) != (info.index, info.term):
        raise CorruptionError(path, 5, f"term {info.term}, index {info.index}", f"term {term}, index {index}", _HINT)
    offset = _HEADER_BYTES
    chunks = 0
    raw_total = 0
    stored_total = 0
    while True:
        head = file.pread(_FRAME_BYTES, offset)
        if len(head) < _FRAME_BYTES:
            raise CorruptionError(path, offset, "a chunk or the footer", "the end of the file", _HINT)
        kind, stored_bytes, raw_bytes = _FRAME.unpack_from(head)
        if stored_bytes > _STORED_BYTES_MAX or raw_bytes > limits.SNAPSHOT_CHUNK_BYTES_MAX:
            raise CorruptionError(path, offset, "a chunk or the footer", f"a length of {stored_bytes} bytes", _HINT)
        stored = file.pread(stored_bytes, offset + _FRAME_BYTES)
        chain = crc32c_extend(crc32c_extend(chain, head[: _FRAME.size]), stored)
        if len(stored) < stored_bytes or chain != _CRC.unpack_from(head, _FRAME.size)[0]:
            raise CorruptionError(path, offset, "a chunk or the footer", "a checksum mismatch", _HINT)
        end = offset + _FRAME_BYTES + stored_bytes
        if kind == KIND_FOOTER:
            break
        if kind != KIND_CHUNK:
            raise CorruptionError(path, offset, "a chunk or the footer", f"a frame of kind {kind}", _HINT)
        yield offset, stored, raw_bytes
        chunks += 1
        raw_total += raw_bytes
        stored_total += stored_bytes
        offset = end
    if len(stored) != _FOOTER.size or _FOOTER.unpack(stored) != (chunks, raw_total, stored_total):
        raise CorruptionError(path, offset, f"a footer counting {chunks} chunks", stored.hex(), _HINT)
    if file.size() != end:
        raise CorruptionError(path, end, "the end of the file", f"{file.size() - end} more bytes", _HINT)
