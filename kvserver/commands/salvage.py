"""``kvserver salvage``: save what is left of a damaged data directory as a backup file.

The directory is only read. Restoring the file starts a new cluster and bumps the revision, like any restore, so the
lost writes can neither repeat a fencing token nor make replicas diverge.
"""

from __future__ import annotations

import argparse
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import zstandard

from kvserver import limits
from kvserver.cluster.bootstrap.cluster_dir import ClusterDir
from kvserver.config.join_flags import CLUSTER_FOLDER
from kvserver.errors import DataDirError
from kvserver.mvcc.ranges import run
from kvserver.node.core import log_records
from kvserver.node.core.backup_stream import DatabaseStream
from kvserver.node.core.response_headers import HeaderEncoder
from kvserver.node.core.state_machine import StateHeader, StateMachine
from kvserver.node.start.replay import replay
from kvserver.raft import Entry
from kvserver.storage import OsFileSystem, Snapshotter
from kvserver.storage.fs import FILE_MODE
from kvserver.storage.wal import SEGMENT_NAME, segment_path
from kvserver.storage.wal_tail import read_tail
from kvserver.storage.wal_verification import SegmentReader, records_of
from kvserver.system import disk_sync


def parser() -> argparse.ArgumentParser:
    """Return the command's argument parser."""
    command = argparse.ArgumentParser(
        prog="kvserver salvage",
        description="Save what is left of a stopped member's damaged data directory as a backup file: the newest "
        "intact snapshot, and the log after it up to the first damage. The directory is not changed.",
        epilog="Acknowledged writes may be missing from the file. Prefer a healthy member, if there is one.",
    )
    command.add_argument("file", type=Path, metavar="FILE", help="the backup file to create")
    command.add_argument("--data-dir", type=Path, metavar="DIR", required=True, help="the damaged data directory")
    command.add_argument("--wal-dir", type=Path, metavar="DIR", help="the member's --wal-dir, if it has one")
    return command


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    options = parser().parse_args(arguments)
    member_path = options.data_dir / "member"
    try:
        machine = _load_snapshot(member_path / "snap")
        replay(machine, _entries_after(machine, options.wal_dir or member_path / "wal"))
        if not machine.applied_index:
            raise DataDirError(
                f"{options.data_dir}: nothing to salvage without an intact snapshot or the start of the log; check "
                "--data-dir and --wal-dir, or restore a backup"
            )
        _save(machine, options.file)
    except (DataDirError, log_records.RecordError, OSError) as error:
        print(f"kvserver salvage: {error}", file=sys.stderr)
        return 1
    print(f"Saved {len(machine.store)} keys at revision {machine.store.revision}. Any later writes are lost.")
    print(_restore_advice(options.data_dir, options.file))
    return 0


def _restore_advice(data_path: Path, backup: Path) -> str:
    """Return how to restore the backup, which depends on how the member was started."""
    home = ClusterDir(data_path)
    file = shlex.quote(str(backup))
    if not home.has_run_with_join():
        return f"To use them: kvctl snapshot restore {file} --data-dir NEW"
    steps = "To use them, stop all members, and run this on each machine of --join, with an empty directory as NEW:"
    if home.has_keys():
        return (
            f"{steps}\n  kvserver restore {file} --authorities {shlex.quote(str(home.path))} --data-dir NEW\n"
            "That directory holds the cluster's CAs and their keys. Copy it and the file to the other machines."
        )
    return (
        f"{steps}\n  kvserver restore {file} --data-dir NEW\n"
        "This member has no CA keys. If the cluster has built-in CAs, add --authorities with a voter's "
        f"{CLUSTER_FOLDER} or a directory from 'kvserver cert save'. Otherwise it needs a token from "
        "'kvserver token create --new', and its clients need new certificates."
    )


def _load_snapshot(snap_path: Path) -> StateMachine:
    """Return the state of the newest intact snapshot, whose marker may be in the lost part of the log."""
    snapshotter = Snapshotter(OsFileSystem(), str(snap_path), read_only=True)
    info = snapshotter.newest_valid() if snap_path.is_dir() else None
    cluster_id = 0 if info is None else StateHeader.decode(next(snapshotter.open(info), b""), info.name).cluster_id
    machine = StateMachine(HeaderEncoder(cluster_id, 0), lease_ttl_min_seconds=1, progress_interval_ticks=1)
    if info is not None:
        machine.restore(snapshotter.open(info), info.name)
    return machine


def _entries_after(machine: StateMachine, wal_path: Path) -> list[Entry]:
    """Return the entries that continue the state without a gap. Acknowledged ones may not be marked as committed."""
    segments = sorted(path for path in wal_path.glob("*") if SEGMENT_NAME.fullmatch(path.name))
    if not segments:
        print(f"{wal_path} holds no log; set --wal-dir if it is elsewhere", file=sys.stderr)
    else:
        _report_missing_segments(wal_path, {int(path.stem, 16) for path in segments})
    entries: list[Entry] = []
    chain = 0
    for path in segments:
        with closing(OsFileSystem().open(str(path))) as file:
            reader = SegmentReader(file, str(path), int(path.stem, 16), last=True)
            try:
                if entries and reader.header().previous_chain != chain:
                    print(f"{path} does not continue the log, so it and later segments are not used", file=sys.stderr)
                    break
                for entry in _read_entries(reader, path):
                    place = entry.index - machine.applied_index - 1
                    # If an entry with this index was already read, a later leader has overwritten the log from there
                    # on, so drop the earlier entries.
                    del entries[max(place, 0) :]
                    if place == len(entries) and entry.term >= machine.applied_term:
                        entries.append(entry)
            except DataDirError:
                # Continue after a damaged segment, because the snapshot may cover the lost entries. If it does not, the
                # check of the next segment detects the gap.
                print(f"{path} is unreadable from byte {reader.end}", file=sys.stderr)
            chain = reader.chain
    return entries


def _report_missing_segments(wal_path: Path, present: set[int]) -> None:
    """Name the first segment of each gap, including one at the end of the log."""
    newest = max(*present, read_tail(OsFileSystem(), str(wal_path)).sequence)
    for sequence in sorted(present):
        if sequence < newest and sequence + 1 not in present:
            path = segment_path(str(wal_path), sequence + 1)
            print(f"{path} is missing; if you can find it, put it back and salvage again", file=sys.stderr)


def _read_entries(reader: SegmentReader, path: Path) -> Iterator[Entry]:
    decompressor = zstandard.ZstdDecompressor()
    for frame in reader.frames():
        for record_type, payload in records_of(frame, str(path), decompressor):
            if record_type == log_records.ENTRIES:
                yield from log_records.decode_entries(payload)


def _save(machine: StateMachine, path: Path) -> None:
    stream = DatabaseStream(machine, limits.SNAPSHOT_PIECE_BYTES)
    path.touch(FILE_MODE, exist_ok=False)
    try:
        with path.open("wb") as file:
            while not stream.done:
                file.write(run(stream.piece()))
            file.flush()
            disk_sync.fsync(file.fileno())
        disk_sync.sync_directory_if_possible(path.parent)
    except BaseException:
        path.unlink()
        raise
