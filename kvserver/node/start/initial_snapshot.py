"""A new cluster that begins with the data of a file: a snapshot of kvserver or of etcd, or the database of an etcd.

Each founding member makes its data directory from the same file, without a word between them: the state after the
entries that add the founders, as ``etcdutl snapshot restore`` does. The cluster's id is made from the data too. So a
member of the old cluster that comes back with its old data, or one that was given another file, is refused by the
others; with the ids of etcd they would form one cluster whose members hold different data.

Nothing counts before the log is made, which is the last step. Until then the directory has at most a snapshot more.
"""

from __future__ import annotations

import logging
import shutil
import sys
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import BinaryIO

from kvserver.auth.store import AuthStore
from kvserver.bbolt.buckets import Surroundings
from kvserver.bbolt.contents import Contents
from kvserver.bbolt.etcd_log import entries_after, first_missing_write
from kvserver.bbolt.pages import DatabaseError
from kvserver.bbolt.reader import Database
from kvserver.config import Config
from kvserver.errors import DataDirError
from kvserver.node.core.membership import Member, Membership
from kvserver.node.core.state_machine import StateHeader
from kvserver.node.start import bootstrap
from kvserver.node.start.bootstrap import ClusterView, Identity
from kvserver.node.start.data_dir import open_data_dir
from kvserver.node.start.wal_pairing import FOUNDING_TERM
from kvserver.raft import ConfState
from kvserver.storage import FileSystem, Snapshotter, SnapshotWriter
from kvserver.system.runtime import Clock, SystemClock
from kvserver.version import ETCD_VERSION, PEER_VERSION, cluster_version_of

log = logging.getLogger(__name__)

PROGRESS_SECONDS = 2.0

UNFINISHED_SUFFIX = ".restoring"

ProgressCallback = Callable[[int, int], None]
"""Is told how many bytes of how many are done."""


@dataclass(frozen=True, slots=True)
class InitialSnapshot:
    """The file that a cluster begins with.

    Attributes:
        path: where it is.
        raise_by: revisions that the store is raised by; see ``interop.contents``. By default it is raised by one now,
            and to the clock at its first start; see ``revision_bump``.
        needs_digest: whether to refuse a file without a checksum at its end; without one, every value is checked.
        progress: is told how far it is.
        identity: who the member is, where the founders have agreed on that and on the file.
    """

    path: str
    raise_by: int | None = None
    needs_digest: bool = True
    progress: ProgressCallback = lambda done, total: None
    identity: Identity | None = None

    def found(self, config: Config, view: ClusterView | None, snapshotter: Snapshotter) -> Identity:
        """Save the file's data as the snapshot that this member begins with, and return who the member is.

        Args:
            config: the member's configuration.
            view: what another member said of the cluster, None if nobody answered.
            snapshotter: the member's snapshots.

        Raises:
            ConfigError: the flags found no cluster.
            DatabaseError: the file cannot be used; says what is wrong and where.
            StorageFailedError: the data directory cannot be written.
        """
        try:
            with open(self.path, "rb", buffering=0) as file:
                return self._found(config, view, snapshotter, file)
        except OSError as error:
            raise DatabaseError(f"open {self.path}: {(error.strerror or str(error)).lower()}") from error

    def _found(self, config: Config, view: ClusterView | None, snapshotter: Snapshotter, file: BinaryIO) -> Identity:
        contents = self._open(file)
        database = contents.database
        with ThreadPoolExecutor(1) as thread:
            digest = thread.submit(self._digest)
            bump = b"clock" if self.raise_by is None else self.raise_by.to_bytes(8, "big")
            content = (database.stored_digest() or digest.result()) + bump
            identity = self.identity or bootstrap.found(config, view, content)
            index = len(identity.founders)

            def state() -> Iterator[bytes]:
                yield _header(contents, identity, index, is_bump_pending=self.raise_by is None).encode()
                chunks = contents.store_chunks(thorough=not database.has_digest)
                yield from counted(chunks, database.used_bytes, self.progress)
                digest.result()  # nothing counts of a damaged file

            _save(snapshotter.create(index, FOUNDING_TERM, in_haste=True), state())
        log.info("restored %s at revision %d as cluster %x", self.path, contents.revision, identity.cluster_id)
        return replace(identity, founders=(), snapshot=(index, FOUNDING_TERM))

    def _digest(self) -> bytes:
        """Check the file's checksum, on another thread than the one that takes the file apart."""
        with open(self.path, "rb", buffering=0) as file:
            return Database(file, self.path).digest()

    def _open(self, file: BinaryIO) -> Contents:
        if _is_locked(file):
            raise DatabaseError(
                f"{self.path}: a running etcd writes to it: stop that etcd, or take a snapshot of it with "
                "'kvctl snapshot save'"
            )
        contents = Contents(file, self.path, 1 if self.raise_by is None else self.raise_by)
        if self.needs_digest and not contents.database.has_digest:
            raise DatabaseError(
                f"{self.path}: snapshot missing hash: it was cut short, or it is not a snapshot but the database of a "
                "stopped etcd, which 'kvctl snapshot restore --skip-hash-check' takes"
            )
        if not self.needs_digest:
            self._check_log(contents.surroundings)
        return contents

    def _check_log(self, state: Surroundings) -> None:
        """Refuse the database in a data directory whose log has more writes: they may have been acknowledged."""
        if Path(self.path).name != "db":
            return
        directory = Path(self.path).resolve().parent.parent / "wal"
        missing = first_missing_write(entries_after(directory, state.index), {lease[0] for lease in state.leases})
        if missing is not None:
            raise DatabaseError(
                f"{self.path}: the database ends at entry {state.index}, the log beside it ({directory}) has a write "
                f"at entry {missing}: etcd was not stopped cleanly, and writes would be missing; or it is etcd 3.4 or "
                "older, and its last writes changed no key. Start that etcd again, and take a snapshot with 'kvctl "
                "snapshot save', or put any key and stop it by SIGTERM. A copy of the file is taken as it is"
            )


def counted(chunks: Iterator[bytes], total: int, progress: ProgressCallback) -> Iterator[bytes]:
    """Yield the chunks, and tell how far they are.

    Args:
        chunks: what is made from a file.
        total: the file's size, which is about theirs.
        progress: is told.
    """
    done = 0
    for chunk in chunks:
        yield chunk
        done += len(chunk)
        progress(min(done, total), total)


class ProgressLog:
    """Writes into the log how far a start is, when it takes long."""

    def __init__(self, path: str, clock: Clock | None = None) -> None:
        self._path = path
        self._clock = clock or SystemClock()
        self._next = self._clock.monotonic() + PROGRESS_SECONDS

    def __call__(self, done: int, total: int) -> None:
        """Tell how many bytes of how many are done."""
        if self._clock.monotonic() >= self._next:
            self._next = self._clock.monotonic() + PROGRESS_SECONDS
            log.info("restoring %s: %d %%", self._path, 100 * done // max(1, total))


def make_data_dir(fs: FileSystem, config: Config, snapshot: InitialSnapshot) -> Identity:
    """Make the data directory of a member that begins with a file, without starting the member.

    It gets its name when it is whole: one that was interrupted would look like that of a new member without data.

    Args:
        fs: the file system.
        config: the member's configuration; its data directory must not exist, or be empty.
        snapshot: the file.

    Raises:
        ConfigError: the flags found no cluster.
        DataDirError: the file cannot be used, or the directory not be written; nothing is left behind.
    """
    data_path, wal_path = config.data_path, config.wal_path
    unfinished = {data_path: data_path.with_name(data_path.name + UNFINISHED_SUFFIX)}
    part = unfinished[data_path]
    if wal_path.resolve().is_relative_to(data_path.resolve()):
        wal_part = part / wal_path.resolve().relative_to(data_path.resolve())
    else:
        wal_part = unfinished[wal_path] = wal_path.with_name(wal_path.name + UNFINISHED_SUFFIX)
    if part.exists():
        fs.lock(str(part / "member" / "lock")).release()  # it may be another restore's that is not done yet
    try:
        for path in unfinished.values():
            shutil.rmtree(path, ignore_errors=True)
        data_dir = open_data_dir(fs, part, wal_part, partial(snapshot.found, config, None))
        data_dir.wal.close()
        try:
            data_dir.accept()
            for path, made in reversed(unfinished.items()):
                if sys.platform == "win32":  # it renames no directory with an open file, and replaces no empty one
                    data_dir.lock.release()
                    if path.is_dir():
                        path.rmdir()
                made.rename(path)
                fs.fsync_dir(str(path.parent))
        finally:
            data_dir.lock.release()
    except OSError as error:
        raise DataDirError(f"{data_path}: cannot be made: {error}") from error
    finally:
        for path in unfinished.values():
            shutil.rmtree(path, ignore_errors=True)
    return data_dir.identity


def _is_locked(file: BinaryIO) -> bool:
    """Return whether an etcd has the database open; if not, none can open it while the file is."""
    if sys.platform == "win32":
        return False  # there is no flock to ask
    import fcntl

    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def _header(contents: Contents, identity: Identity, index: int, *, is_bump_pending: bool) -> StateHeader:
    """Return everything of the new state but the history."""
    kept = contents.surroundings
    users = AuthStore(token_ttl_seconds=1.0)
    users.load(kept.users)
    members = [Member(member.member_id, member.peer_urls, member.name) for member in identity.founders]
    # Members of an older release can neither apply the bump nor clear a checkpoint, so they are kept out.
    release = PEER_VERSION if is_bump_pending or any(len(lease) > 2 for lease in kept.leases) else ETCD_VERSION
    return StateHeader(
        index=index,
        term=FOUNDING_TERM,
        cluster_id=identity.cluster_id,
        membership=Membership(members, (), cluster_version_of(release)),
        conf_state=ConfState(tuple(sorted(member.member_id for member in members))),
        leases=list(kept.leases),
        alarms=[(alarm.memberID, alarm.alarm) for alarm in kept.alarms],
        auth=None if users.is_untouched else users.snapshot(),
        is_bump_pending=is_bump_pending,
    )


def _save(writer: SnapshotWriter, chunks: Iterator[bytes]) -> None:
    """Write a snapshot; it is compressed and written on another thread while the next chunks are made."""
    try:
        with ThreadPoolExecutor(1) as thread:
            writing: deque[Future[None]] = deque()
            for chunk in chunks:
                writing.append(thread.submit(writer.write, chunk))
                if len(writing) > 4:
                    writing.popleft().result()
            for future in writing:
                future.result()
        writer.commit()
    except BaseException:
        writer.abort()
        raise
