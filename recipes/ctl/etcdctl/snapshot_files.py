"""Offline commands for kvserver and etcd snapshots: ``etcdutl``'s ``status``, ``restore`` and ``hashkv``, plus ``get``.

They need no server. This is the only kvctl module that depends on the server's file formats.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TypeVar

from kvserver.bbolt.contents import Contents
from kvserver.config import Config
from kvserver.config.flag_parsing import parse_urls
from kvserver.errors import KvError, StartupError
from kvserver.mvcc import Store
from kvserver.mvcc.requests import apply_range, check_range
from kvserver.node.core.transport import whole
from kvserver.node.start.initial_snapshot import InitialSnapshot, counted, make_data_dir
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import RangeRequest, RangeResponse, ResponseHeader
from kvserver.storage import OsFileSystem
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, as_command_error, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.printers.base import FileHash, FileStatus
from recipes.ctl.core.progress import ProgressLine
from recipes.ctl.core.ranges import resolve
from recipes.ctl.etcdctl.get import print_range, range_request

T = TypeVar("T")


def status(invocation: Invocation) -> None:
    """Verify a snapshot file and print its status."""
    progress = ProgressLine(invocation, "checked")
    found = _read(invocation, _only_file(invocation, "status"), lambda contents: contents.status(progress))
    progress.end()
    invocation.printer().file_status(FileStatus(*found))


def hash_kv(invocation: Invocation) -> None:
    """Print the hash of a file's history. It matches that of servers with the same history."""

    def hashed(contents: Contents) -> FileHash:
        value, compact_revision, revision = _store_of(invocation, contents).hash_kv(invocation.flags.number("rev"))
        return FileHash(value, revision, compact_revision)

    invocation.printer().file_hash(_read(invocation, _only_file(invocation, "hashkv"), hashed))


def get(invocation: Invocation) -> None:
    """Print a key or range from a snapshot file, in the format of ``get``."""
    if len(invocation.words) not in (2, 3):
        raise bad_args("snapshot get needs a file, a key, and an optional range_end")
    request = range_request(invocation.args[1:], invocation.flags)
    print_range(invocation, _range(invocation, invocation.words[0], request))


def keys_in(invocation: Invocation, path: str, prefix: bytes, revision: int = 0) -> tuple[dict[bytes, KeyValue], int]:
    """Return a file's keys under a prefix, and the revision read. Defaults to the file's latest revision.

    Raises:
        CommandError: The file is unreadable or corrupt, or does not contain the revision.
    """
    key, end = resolve(prefix, None, prefix=True, from_key=False)
    response = _range(invocation, path, RangeRequest(key=key, range_end=end, revision=revision))
    return {item.key: item for item in response.kvs}, revision or response.header.revision


def _range(invocation: Invocation, path: str, request: RangeRequest) -> RangeResponse:
    def header(revision: int) -> bytes:
        return RangeResponse(header=ResponseHeader(revision=revision)).SerializeToString()

    def read(contents: Contents) -> RangeResponse:
        check_range(request)
        first, last = max(1, contents.compact_revision), contents.revision
        if request.revision and not first <= request.revision <= last:
            raise CommandError(EXIT_ERROR, f"{path} has the revisions {first} to {last}, not {request.revision}")
        store = _store_of(invocation, contents, thorough=not contents.database.has_digest)
        if not contents.database.has_digest:
            invocation.eprint(f"{path} has no checksum: corruption inside a value cannot be detected")
        return RangeResponse.FromString(whole(apply_range(store, request, header)))

    return _read(invocation, path, read)


def _store_of(invocation: Invocation, contents: Contents, *, thorough: bool = False) -> Store:
    progress = ProgressLine(invocation, "read")
    try:
        return Store.restore(counted(contents.store_chunks(thorough=thorough), contents.database.used_bytes, progress))
    finally:
        progress.end()


def _read(invocation: Invocation, path: str, read: Callable[[Contents], T]) -> T:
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
    return invocation.expect_words(1, f"snapshot {command} requires exactly one argument")[0]


def restore(invocation: Invocation) -> None:
    """Create a member's data directory from a snapshot file."""
    path = _only_file(invocation, "restore")
    flags = invocation.flags
    bump_by = flags.number("bump-revision")
    is_marked = flags.on("mark-compacted") if "mark-compacted" in flags.given else bump_by > 0
    if bump_by < 0 or is_marked != (bump_by > 0):
        raise bad_args("--mark-compacted required if --revision-bump > 0")
    with as_command_error(EXIT_ERROR, StartupError, ValueError):
        config = Config(
            name=flags.text("name"),
            data_dir=flags.text("data-dir"),
            wal_dir=flags.text("wal-dir"),
            initial_cluster=flags.text("initial-cluster"),
            initial_cluster_token=flags.text("initial-cluster-token"),
            initial_advertise_peer_urls=parse_urls(flags.text("initial-advertise-peer-urls")),
        )
    progress = ProgressLine(invocation, "restored")
    exact = bump_by if "bump-revision" in flags.given else None
    snapshot = InitialSnapshot(path, exact, needs_digest=not flags.on("skip-hash-check"), progress=progress)
    try:
        identity = make_data_dir(OsFileSystem(), config, snapshot)
    except StartupError as error:
        raise CommandError(EXIT_ERROR, str(error)) from None
    finally:
        progress.end()
    invocation.eprint(
        f"restored {path} to {config.data_path}, for member {identity.member_id:x} of the new cluster "
        f"{identity.cluster_id:x}"
    )
