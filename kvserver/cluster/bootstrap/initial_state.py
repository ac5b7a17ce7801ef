"""What a new cluster begins with: nothing, or a backup and perhaps the authorities of the cluster that was lost.

``kvserver restore`` leaves both in the data directory, where the next founding uses them up. So the command line stays
as it is, and cannot bring an old backup back by itself at the next loss.
"""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from kvserver.cluster.bootstrap.cluster_dir import Home
from kvserver.cluster.ca import SAVED, Authorities, PemFiles, fingerprint, read_files
from kvserver.config import Config
from kvserver.errors import DataDirError
from kvserver.security.issuing import replace_file
from kvserver.storage import OsFileSystem

_STAGED, _UNFINISHED = "restore", "restore.unfinished"
_BACKUP = "backup.db"


@dataclass(frozen=True, slots=True)
class Beginning:
    """What a machine would found a cluster with.

    Attributes:
        content: identifies all of it; founders have to agree on that.
        backup: the file's path; empty for none.
        authorities: their files; empty where new ones are made.
        is_restore: whether a person has just asked for it, so that the token's age does not matter.
    """

    content: str
    backup: str
    authorities: PemFiles = field(repr=False)
    is_restore: bool


def beginning_of(config: Config, home: Home) -> Beginning:
    """Return what a machine would found a cluster with; raises ``DataDirError`` for a damaged backup."""
    staged = home.path / _STAGED
    is_restore = staged.is_dir()
    backup = str(staged / _BACKUP) if is_restore else config.initial_snapshot
    authorities = read_files(staged, SAVED) if is_restore else {}
    parts = (
        backup and _digest(backup, os.stat(backup).st_mtime_ns),
        backup and "bumped to the clock",  # 0.3.0 restores at another revision, so it must not be a co-founder
        "own certificates" if config.has_own_peer_certificate else fingerprint(authorities),
    )
    return Beginning(" ".join(filter(None, parts)), backup, authorities, is_restore)


def stage(home: Home, backup: Path, authorities: Path | None) -> None:
    """Leave a backup for the next founding, whole or not at all.

    Raises:
        StartupError: the machine has a cluster, or the files cannot be used.
    """
    home.load()
    if home.record.cluster_id or (home.path.parent / "snap").exists():
        raise DataDirError(f"{home.data_path} has the data of a member; stop its server, and move that away first")
    files = {}
    if authorities is not None:
        files = read_files(authorities, SAVED)
        Authorities(files)
    _digest(str(backup), backup.stat().st_mtime_ns)
    home.create()
    discard(home)
    folder = home.path / _UNFINISHED
    folder.mkdir(mode=0o700)
    shutil.copyfile(backup, folder / _BACKUP)
    with open(folder / _BACKUP, "r+b") as file:
        os.fsync(file.fileno())
    for name, text in files.items():
        replace_file(folder / name, text.encode(), 0o600)
    home.hand_over(*folder.iterdir(), folder)
    OsFileSystem().fsync_dir(str(folder))
    folder.rename(home.path / _STAGED)
    OsFileSystem().fsync_dir(str(home.path))


def discard(home: Home) -> None:
    """Delete what :func:`stage` left."""
    staged, unfinished = home.path / _STAGED, home.path / _UNFINISHED
    if unfinished.exists():
        shutil.rmtree(unfinished)
    if staged.exists():
        shutil.rmtree(staged.rename(unfinished))


@lru_cache(maxsize=1)
def _digest(path: str, changed_ns: int) -> str:
    """Return the checksum of a backup, verified once for each time of change."""
    from kvserver.bbolt.reader import Database  # most clusters begin without one

    with open(path, "rb", buffering=0) as file:
        database = Database(file, path)
        if not database.has_digest:
            raise DataDirError(f"{path}: snapshot missing hash: it was cut short, or is no backup")
        return database.digest().hex()
