"""``python -m kvserver.storage.dump DIR``: inspect a data directory.

Prints the WAL segments and snapshots under DIR, each record's type, sizes and offset, and where each log ends. It is
read-only and safe on a running node, whose last frame may appear torn. Exits with 0 if everything is intact (including
a torn tail, which the next start truncates), 1 if a file is corrupt or missing, and 2 if there is nothing to read.

This is a command, and the only module of this package that uses the node: it runs the server's own startup checks.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

import zstandard

from kvserver.errors import DataDirError
from kvserver.node.start.data_dir import check_data_dir
from kvserver.storage import OsFileSystem
from kvserver.storage.fs import FileSystem, join
from kvserver.storage.snapshot import BROKEN_SUFFIX, Snapshotter
from kvserver.storage.snapshot import SUFFIX as SNAPSHOT_SUFFIX
from kvserver.storage.wal import SEGMENT_SUFFIX, check_newest_segment
from kvserver.storage.wal_format import FLAG_ZSTD
from kvserver.storage.wal_tail import NO_TAIL, read_tail
from kvserver.storage.wal_verification import SegmentReader, records_of


def dump(fs: FileSystem, directory: str, out: TextIO, *, records: bool = True, wal_dir: str = "") -> int:
    """Print the logs and snapshots in a directory tree.

    Args:
        fs: The file system.
        directory: The root of the tree.
        out: The output stream.
        records: Whether to list every record in addition to the segments.
        wal_dir: The log directory, if ``directory`` is a data directory whose log is elsewhere.

    Returns:
        The exit code.
    """
    found, damaged = _dump_tree(fs, directory.rstrip("/") or "/", out, records=records)
    if wal_dir:
        log_found, log_damaged = _dump_tree(fs, wal_dir, out, records=records)
        found += log_found
        damaged += log_damaged
    damaged = damaged or _check_member(fs, Path(directory), wal_dir, out)
    if not found and not damaged:
        print(f"{directory}: no WAL segments (*{SEGMENT_SUFFIX}) or snapshots (*{SNAPSHOT_SUFFIX}) found", file=out)
        return 2
    return 1 if damaged else 0


def _check_member(fs: FileSystem, path: Path, wal_dir: str, out: TextIO) -> int:
    """If the path is a member's directory, check that its files are complete and belong together."""
    data_path = path.parent if path.name == "member" else path
    member = str(data_path / "member")
    names = fs.listdir(member) if fs.is_dir(member) else []
    if not any(name == "lock" or name.startswith("pair-") for name in names):
        return 0
    if "wal" not in names and not wal_dir:
        print(f"{member} has no log: pass the member's --wal-dir to check that nothing is missing", file=out)
        return 0
    try:
        check_data_dir(fs, data_path, Path(wal_dir or join(member, "wal")))
    except DataDirError as error:
        print(f"DAMAGED: {error}", file=out)
        return 1
    return 0


def _dump_tree(fs: FileSystem, directory: str, out: TextIO, *, records: bool) -> tuple[int, int]:
    names = fs.listdir(directory)
    found = 0
    damaged = 0
    segments = [name for name in names if name.endswith(SEGMENT_SUFFIX)]
    if segments or read_tail(fs, directory) != NO_TAIL:
        found += len(segments)
        damaged += _dump_log(fs, directory, segments, out, records=records)
    if any(name.endswith((SNAPSHOT_SUFFIX, SNAPSHOT_SUFFIX + BROKEN_SUFFIX)) for name in names):
        found += 1
        damaged += _dump_snapshots(fs, directory, names, out)
    for name in names:
        path = join(directory, name)
        if fs.is_dir(path):
            below_found, below_damaged = _dump_tree(fs, path, out, records=records)
            found += below_found
            damaged += below_damaged
    return found, damaged


def _dump_log(fs: FileSystem, directory: str, names: list[str], out: TextIO, *, records: bool) -> int:
    damaged = 0
    previous: tuple[int, int] | None = None  # sequence and final chain CRC of the previous segment, if it was intact
    print(f"log {directory}: {len(names)} segments", file=out)
    try:
        check_newest_segment(fs, directory)
    except DataDirError as error:
        print(f"  DAMAGED: {error}", file=out)
        damaged += 1
    for name in names:
        path = join(directory, name)
        try:
            sequence = int(name.removesuffix(SEGMENT_SUFFIX), 16)
        except ValueError:
            print(f"  {name}: DAMAGED: invalid WAL segment name", file=out)
            damaged += 1
            continue
        file = fs.open(path)
        try:
            reader = SegmentReader(file, path, sequence, last=name == names[-1])
            header = reader.header()
            print(
                f"  segment {sequence}: {file.size()} bytes, follows chain CRC {header.previous_chain:08x}, "
                f"metadata {header.metadata.hex() or '-'}",
                file=out,
            )
            if previous is not None and previous != (sequence - 1, header.previous_chain):
                print(
                    f"    DAMAGED: segment {previous[0]} ends with chain CRC {previous[1]:08x}: "
                    "frames or a whole segment are missing between the two",
                    file=out,
                )
                damaged += 1
            previous = None
            count = _dump_frames(reader, path, out, records=records)
            if name == names[-1]:
                read_tail(fs, directory).check_size(sequence, path, reader)
            if reader.torn is not None:
                print(
                    f"    torn tail at byte {reader.end}: {reader.torn}; the next start will truncate it (or "
                    "a running node is still writing it)",
                    file=out,
                )
            print(f"    {count} records, end at byte {reader.end}, chain CRC {reader.chain:08x}", file=out)
            previous = (sequence, reader.chain)
        except DataDirError as error:
            print(f"    DAMAGED: {error}", file=out)
            damaged += 1
        finally:
            file.close()
    return damaged


def _dump_frames(reader: SegmentReader, path: str, out: TextIO, *, records: bool) -> int:
    decompressor = zstandard.ZstdDecompressor()
    count = 0
    for frame in reader.frames():
        for number, (record_type, record) in enumerate(records_of(frame, path, decompressor)):
            count += 1
            if records:
                place = f"{frame.offset:>10} {frame.end - frame.offset:>9}" if number == 0 else " " * 20
                kind = "zstd" if frame.flags & FLAG_ZSTD else "raw"
                print(f"    {place}  type {record_type:<3} {len(record):>9} bytes  {kind:<4}  crc ok", file=out)
    return count


def _dump_snapshots(fs: FileSystem, directory: str, names: list[str], out: TextIO) -> int:
    damaged = 0
    snapshotter = Snapshotter(fs, directory, read_only=True)
    print(f"snapshots {directory}:", file=out)
    for info in snapshotter.list():
        try:
            chunks = 0
            raw_bytes = 0
            for chunk in snapshotter.open(info):
                chunks += 1
                raw_bytes += len(chunk)
            state = f"{chunks} chunks of {raw_bytes} bytes, crc ok"
        except DataDirError as error:
            state = f"DAMAGED: {error}"
            damaged += 1
        print(f"  {info.name}: index {info.index}, term {info.term}, {info.size_bytes} bytes, {state}", file=out)
    for name in names:
        if name.endswith(BROKEN_SUFFIX):
            print(f"  {name}: previously marked as broken", file=out)
    return damaged


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m kvserver.storage.dump", description="Print the WAL segments and snapshots in a data directory."
    )
    parser.add_argument("directory", metavar="DIR", help="a data, WAL or snapshot directory")
    parser.add_argument("-q", "--quiet", action="store_true", help="list segments and snapshots, but not records")
    parser.add_argument("--wal-dir", default="", metavar="DIR", help="the member's --wal-dir, if it has one")
    options = parser.parse_args(arguments)
    try:
        return dump(OsFileSystem(), options.directory, sys.stdout, records=not options.quiet, wal_dir=options.wal_dir)
    except OSError as error:
        print(f"{options.directory}: {error.strerror or error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
