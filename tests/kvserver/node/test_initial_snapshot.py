"""Data directories made from a snapshot file: whole or not there at all, and of a cluster of their own."""

from __future__ import annotations

import errno
import fcntl
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from kvserver.auth.store import AuthState
from kvserver.bbolt.buckets import DatabaseMetadata
from kvserver.config import Config
from kvserver.errors import DataDirError
from kvserver.mvcc import Store
from kvserver.node.core.cluster_version import knows_format_4
from kvserver.node.start.assembly import assemble
from kvserver.node.start.bootstrap import Identity
from kvserver.node.start.initial_snapshot import InitialSnapshot, make_data_dir
from kvserver.node.start.restore_staging import UNFINISHED_SUFFIX
from kvserver.proto.auth_pb2 import Permission, Role, User, UserAddOptions
from kvserver.proto.rpc_pb2 import NOSPACE, AlarmMember
from kvserver.storage import File, OsFileSystem
from kvserver.system.runtime import system_rng
from tests.kvserver.bbolt.stores import file_of, store_of

STORE = store_of([("put", b"%d" % number, b"v" * 300) for number in range(500)])
STATE = DatabaseMetadata(
    index=70,
    term=5,
    leases=[(7, 600), (8, 600, 90)],
    alarms=[AlarmMember(memberID=3, alarm=NOSPACE)],
    users=AuthState(False, 4, [User(name=b"alice", password=b"$2b$", options=UserAddOptions())], []),
)
MEMBERS = "a=http://localhost:1,b=http://localhost:2,c=http://localhost:3"


@pytest.fixture
def snapshot(tmp_path: Path) -> InitialSnapshot:
    path = tmp_path / "saved.db"
    path.write_bytes(file_of(STORE, STATE))
    return InitialSnapshot(str(path), bump_by=10)


def config(tmp_path: Path, name: str = "a") -> Config:
    port = "abc".index(name) + 1
    return Config(
        name=name,
        data_dir=str(tmp_path / "made" / name),
        initial_cluster=MEMBERS,
        initial_advertise_peer_urls=(f"http://localhost:{port}",),
    )


def make(tmp_path: Path, snapshot: InitialSnapshot, name: str = "a") -> Identity:
    return make_data_dir(OsFileSystem(), config(tmp_path, name), snapshot)


def state_of(tmp_path: Path, name: str) -> tuple[Store, Sequence[object]]:
    """Start a member as far as its state is known; return the store, and the rest."""
    assembly = assemble(config(tmp_path, name), OsFileSystem(), system_rng())
    machine = assembly.engine.machine
    assembly.data_dir.wal.close()
    assembly.data_dir.lock.release()
    # Data format 4 is required, because lease 8 has a TTL checkpoint.
    assert knows_format_4(machine.membership.cluster_version)
    rest = (
        machine.lessor.snapshot(),
        machine.alarms(),
        machine.auth.dump(),
        [member.name for member in machine.membership.members()],
        machine.conf_state,
        machine.applied_index,
    )
    return machine.store, rest


def test_members_restored_from_one_snapshot_begin_with_the_same_state(
    tmp_path: Path, snapshot: InitialSnapshot
) -> None:
    identities = [make(tmp_path, snapshot, name) for name in "abc"]
    assert len({identity.cluster_id for identity in identities}) == 1
    assert len({identity.member_id for identity in identities}) == 3
    (store, rest), (other_store, other_rest) = (state_of(tmp_path, name) for name in "ab")
    assert store.revision == STORE.revision + 10
    assert store.range(b"\0", b"\0") == STORE.range(b"\0", b"\0")
    assert store.hash_kv() == other_store.hash_kv()
    assert rest == other_rest
    leases, alarms, users, names, conf_state, applied_index = rest
    assert (leases, alarms, users) == (STATE.leases, STATE.alarms, STATE.users)
    assert (sorted(names), applied_index) == (["a", "b", "c"], 3)  # type: ignore[call-overload]
    assert len(conf_state.voters) == 3  # type: ignore[attr-defined]


def test_restored_cluster_id_depends_on_the_snapshot_and_the_revision_bump(
    tmp_path: Path, snapshot: InitialSnapshot
) -> None:
    other = tmp_path / "other.db"
    other.write_bytes(file_of(store_of([("put", b"a", b"")]), STATE))
    cluster_ids = {
        make(tmp_path / str(number), one).cluster_id
        for number, one in enumerate((snapshot, replace(snapshot, bump_by=11), replace(snapshot, path=str(other))))
    }
    assert len(cluster_ids) == 3


def test_single_member_gets_a_new_cluster_id_from_each_restore_of_one_file(
    tmp_path: Path, snapshot: InitialSnapshot
) -> None:
    configs = [Config(data_dir=str(tmp_path / name)) for name in ("first", "second")]
    assert len({make_data_dir(OsFileSystem(), one, snapshot).cluster_id for one in configs}) == 2


def test_restore_of_a_corrupt_snapshot_fails_and_leaves_no_files(tmp_path: Path, snapshot: InitialSnapshot) -> None:
    path = Path(snapshot.path)
    data = bytearray(path.read_bytes())
    data[100_000] ^= 1
    path.write_bytes(data)
    with pytest.raises(DataDirError, match=rf"{path}: corrupt: "):
        make(tmp_path, snapshot)
    assert not any((tmp_path / "made").iterdir())


class FullDisk(OsFileSystem):
    """A file system that has room for so many bytes and no more."""

    def __init__(self, room: int) -> None:
        self.room = room

    def open(self, path: str, *, create: bool = False, write: bool = False) -> File:
        """Open a file whose writes count."""
        return cast(File, CountedFile(self, super().open(path, create=create, write=write)))


class CountedFile:
    """A file on a :class:`FullDisk`."""

    def __init__(self, disk: FullDisk, file: File) -> None:
        self._disk = disk
        self._file = file

    def pwritev(self, buffers: Sequence[bytes], offset: int, *, durable: bool = False) -> int:
        """Write as long as there is room."""
        self._disk.room -= sum(map(len, buffers))
        if self._disk.room < 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        return self._file.pwritev(buffers, offset, durable=durable)

    def __getattr__(self, name: str) -> object:
        return getattr(self._file, name)


@pytest.mark.parametrize("room", [0, 1000, 20_000])
def test_restore_on_a_full_disk_fails_and_leaves_no_files(tmp_path: Path, snapshot: InitialSnapshot, room: int) -> None:
    with pytest.raises(DataDirError, match="No space left on device"):
        make_data_dir(FullDisk(room), config(tmp_path), snapshot)
    assert not any((tmp_path / "made").iterdir())


def test_interrupted_restore_can_be_retried(tmp_path: Path, snapshot: InitialSnapshot) -> None:
    made = Path(config(tmp_path).data_dir)
    unfinished = made.with_name(made.name + UNFINISHED_SUFFIX) / "member"
    unfinished.mkdir(parents=True)
    lock = OsFileSystem().lock(str(unfinished / "lock"))
    with pytest.raises(DataDirError, match="the directory is in use by process"):
        make(tmp_path, snapshot)
    lock.release()
    make(tmp_path, snapshot)
    assert [path.name for path in made.parent.iterdir()] == ["a"]


def test_restore_of_a_snapshot_without_a_checksum_needs_an_explicit_opt_in(
    tmp_path: Path, snapshot: InitialSnapshot
) -> None:
    path = Path(snapshot.path)
    path.write_bytes(path.read_bytes()[:-32])
    with pytest.raises(DataDirError, match="snapshot missing hash: the file is truncated, or "):
        make(tmp_path, snapshot)
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(DataDirError, match="in use by a running etcd"):
            make(tmp_path, replace(snapshot, needs_digest=False))
    make(tmp_path, replace(snapshot, needs_digest=False))


@pytest.mark.parametrize("place", ["log", "made/a/log"])
def test_restore_honours_a_separate_wal_dir(tmp_path: Path, snapshot: InitialSnapshot, place: str) -> None:
    elsewhere = replace(config(tmp_path), wal_dir=str(tmp_path / place))
    make_data_dir(OsFileSystem(), elsewhere, snapshot)
    assert not (Path(elsewhere.data_dir) / "member" / "wal").exists()
    assembly = assemble(elsewhere, OsFileSystem(), system_rng())
    assert assembly.engine.machine.store.revision == STORE.revision + 10
    assembly.data_dir.wal.close()
    assembly.data_dir.lock.release()


def test_restore_combines_the_permissions_that_etcd_has_stored_for_one_range(
    tmp_path: Path, snapshot: InitialSnapshot
) -> None:
    granted = [Permission(permType=kind, key=b"a", range_end=b"b") for kind in (Permission.READ, Permission.WRITE)]
    users = AuthState(False, 4, [], [Role(name=b"app", keyPermission=granted)])
    Path(snapshot.path).write_bytes(file_of(STORE, replace(STATE, users=users)))
    make(tmp_path, snapshot)
    _, (_, _, restored, *_) = state_of(tmp_path, "a")
    combined = Permission(permType=Permission.READWRITE, key=b"a", range_end=b"b")
    assert restored == users._replace(roles=[Role(name=b"app", keyPermission=[combined])])


def test_restore_explains_a_user_name_that_is_not_utf8(tmp_path: Path, snapshot: InitialSnapshot) -> None:
    users = AuthState(False, 2, [User(name=b"ren\xe9")], [])
    Path(snapshot.path).write_bytes(file_of(STORE, replace(STATE, users=users)))
    with pytest.raises(DataDirError, match=r"b'ren\\xe9', which is not UTF-8"):
        make(tmp_path, snapshot)
