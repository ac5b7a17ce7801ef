"""``snapshot status``, ``restore`` and ``hashkv``: what ``etcdutl`` does with files, for those of kvserver and of etcd.

They need no server. This is the one module of kvctl that knows the server's files.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from kvserver.config import Config
from kvserver.errors import KvError, StartupError
from kvserver.flags import parse_urls
from kvserver.interop.contents import Contents
from kvserver.mvcc import Store
from kvserver.node.start.initial_snapshot import InitialSnapshot, counted, make_data_dir
from kvserver.storage import OsFileSystem
from recipes.ctl.core.exits import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.printers.base import FileHash, FileStatus
from recipes.ctl.core.progress import ProgressLine

T = TypeVar("T")


def status(invocation: Invocation) -> None:
    """Check a file, and print what it holds."""
    progress = ProgressLine(invocation, "checked")
    found = _read(invocation, "status", lambda contents: contents.status(progress))
    progress.end()
    invocation.printer().file_status(FileStatus(*found))


def hash_kv(invocation: Invocation) -> None:
    """Print the hash of a file's history, which servers with the same history have too."""

    progress = ProgressLine(invocation, "read")

    def hashed(contents: Contents) -> FileHash:
        store = Store.restore(counted(contents.store_chunks(), contents.database.used_bytes, progress))
        progress.end()
        value, compact_revision, revision = store.hash_kv(invocation.flags.number("rev"))
        return FileHash(value, revision, compact_revision)

    invocation.printer().file_hash(_read(invocation, "hashkv", hashed))


def _read(invocation: Invocation, command: str, read: Callable[[Contents], T]) -> T:
    path = _only_file(invocation, command)
    invocation.printer()
    try:
        os.stat(path)
        with open(path, "rb", buffering=0) as file:
            contents = Contents(file, path)
            contents.database.digest()
            return read(contents)
    except OSError as error:
        raise CommandError(EXIT_ERROR, f"stat {path}: {(error.strerror or str(error)).lower()}") from None
    except (KvError, StartupError) as error:
        raise CommandError(EXIT_ERROR, str(error)) from None


def _only_file(invocation: Invocation, command: str) -> str:
    if len(invocation.words) != 1:
        raise bad_args(f"snapshot {command} requires exactly one argument")
    return invocation.words[0]


def restore(invocation: Invocation) -> None:
    """Make a member's data directory from a file."""
    path = _only_file(invocation, "restore")
    flags = invocation.flags
    raise_by = flags.number("bump-revision")
    is_marked = flags.on("mark-compacted") if "mark-compacted" in flags.given else raise_by > 0
    if raise_by < 0 or is_marked != (raise_by > 0):
        raise bad_args("--mark-compacted required if --revision-bump > 0")
    try:
        config = Config(
            name=flags.text("name"),
            data_dir=flags.text("data-dir"),
            wal_dir=flags.text("wal-dir"),
            initial_cluster=flags.text("initial-cluster"),
            initial_cluster_token=flags.text("initial-cluster-token"),
            initial_advertise_peer_urls=parse_urls(flags.text("initial-advertise-peer-urls")),
        )
    except (StartupError, ValueError) as error:
        raise CommandError(EXIT_ERROR, str(error)) from None
    if config.data_path.exists() and not _is_empty(config.data_path):
        raise CommandError(EXIT_ERROR, f'data-dir "{config.data_path}" not empty or could not be read')
    if config.wal_dir and config.wal_path.exists():
        raise CommandError(EXIT_ERROR, f'wal-dir "{config.wal_path}" exists')
    progress = ProgressLine(invocation, "restored")
    snapshot = InitialSnapshot(path, raise_by, needs_digest=not flags.on("skip-hash-check"), progress=progress)
    try:
        identity = make_data_dir(OsFileSystem(), config, snapshot)
    except StartupError as error:
        raise CommandError(EXIT_ERROR, str(error)) from None
    finally:
        progress.end()
    invocation.complain(
        f"restored {path} to {config.data_path}, for member {identity.member_id:x} of the new cluster "
        f"{identity.cluster_id:x}"
    )


def _is_empty(path: Path) -> bool:
    try:
        return not any(path.iterdir())
    except OSError:
        return False
