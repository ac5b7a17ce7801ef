"""Which entries at the end of an etcd's log are writes that its database lacks."""

from __future__ import annotations

import struct
import tarfile
from pathlib import Path

import pytest

from kvserver.bbolt.etcd_log import entries_after, first_missing_write
from kvserver.bbolt.pages import DatabaseError
from kvserver.config import Config
from kvserver.node.start.initial_snapshot import InitialSnapshot, make_data_dir
from kvserver.proto.rpc_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from kvserver.proto.wal_pb2 import Entry, Record, Request
from kvserver.storage import OsFileSystem
from tests.kvserver.bbolt.etcd34 import DIRECTORIES
from tests.support.archives import extract


def restore(tmp_path: Path, *, database: str, log: str) -> None:
    """Take over the database that etcd 3.4 had after one step, beside the log that it had after another."""
    with tarfile.open(DIRECTORIES) as archive:
        extract(archive, tmp_path)
    path = (tmp_path / database / "snap/db").replace(tmp_path / log / "snap/db")
    config = Config(data_dir=str(tmp_path / "made"))
    make_data_dir(OsFileSystem(), config, InitialSnapshot(str(path), needs_digest=False))


@pytest.mark.parametrize("step", ["put", "idle", "granted", "compacted", "put-again"])
def test_restore_imports_the_data_dir_of_a_cleanly_stopped_etcd_3_4(tmp_path: Path, step: str) -> None:
    restore(tmp_path, database=step, log=step)
    assert list(tmp_path.glob("made/member/snap/*.snap"))


@pytest.mark.parametrize(
    ("database", "log"), [("idle", "granted"), ("compacted", "put-again"), ("deleted-nothing", "deleted-nothing")]
)
def test_restore_rejects_an_etcd_database_that_may_lack_a_write_found_in_its_wal(
    tmp_path: Path, database: str, log: str
) -> None:
    with pytest.raises(DatabaseError, match="put any key and stop it with SIGTERM"):
        restore(tmp_path, database=database, log=log)


def test_data_dir_import_compares_each_lease_with_its_last_wal_entry_to_find_missing_writes() -> None:
    grant = Request(lease_grant=LeaseGrantRequest(ID=7, TTL=5).SerializeToString())
    revoke = Request(lease_revoke=LeaseRevokeRequest(ID=7).SerializeToString())
    entries = [Entry(Index=1, Data=grant.SerializeToString()), Entry(Index=2, Data=revoke.SerializeToString())]
    assert first_missing_write(entries, set()) is None
    assert first_missing_write(entries, {7}) == 2


def test_etcd_wal_reader_reads_all_segments_and_skips_overwritten_entries(tmp_path: Path) -> None:
    for number, entries in enumerate(([(1, 1), (1, 2), (1, 3), (1, 4)], [(2, 3)], [])):
        data = [Entry(Term=term, Index=index).SerializeToString() for term, index in entries]
        records = [Record(type=2, data=entry).SerializeToString() for entry in data]
        (tmp_path / f"{number}-0.wal").write_bytes(b"".join(struct.pack("<q", len(one)) + one for one in records))
    assert [(entry.Term, entry.Index) for entry in entries_after(tmp_path, 1)] == [(1, 2), (2, 3)]
