"""Converts a database file into the store snapshot that bootstraps a restored cluster.

History elements are copied unchanged and become records only when a member loads them, so a restore costs little more
than reading and writing the file.

The revision can be bumped, and the skipped revisions are then marked compacted. Without a bump, existing clients would
see revisions reused with different contents: a watcher would wait for a revision that has passed, and a new lock would
get a lower fencing token than the previous one. The result, including its hash, matches ``etcdutl snapshot restore
--bump-revision N --mark-compacted``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import BinaryIO, NamedTuple

from google_crc32c import extend

from kvserver.bbolt.buckets import read_metadata
from kvserver.bbolt.history import changed_keys, check_elements, check_values
from kvserver.bbolt.pages import DatabaseError
from kvserver.bbolt.reader import Database
from kvserver.mvcc.elements import REVISION
from kvserver.mvcc.records import bump_record
from kvserver.mvcc.snapshot import encode_block, encode_elements, encode_end, encode_header


class Status(NamedTuple):
    """The fields reported by ``etcdutl snapshot status``.

    Attributes:
        hash: The CRC-32C of all bucket names, keys and values.
        revision: The last revision in the history.
        total_keys: The number of live keys at that revision.
        total_bytes: The size of the pages in use.
        version: The storage version. Empty before etcd 3.6.
    """

    hash: int
    revision: int
    total_keys: int
    total_bytes: int
    version: str


class Contents:
    """The contents of a database file.

    Args:
        file: The file, opened in binary mode.
        name: The file name, for error messages.
        bump_by: The number of revisions to bump the store by.

    Attributes:
        metadata: Everything except the key history.
        revision: The store revision, after the bump.
        compact_revision: The oldest readable revision, or -1 if the store was never compacted.

    Raises:
        DatabaseError: The file is not an etcd database, is corrupt, or is too new. The message gives the location.
        OSError: The file cannot be read.
    """

    def __init__(self, file: BinaryIO, name: str, bump_by: int = 0) -> None:
        self.database = Database(file, name)
        self._name = name
        self.metadata = read_metadata(self.database.items, name)
        last = self.database.last_key(b"key")
        if last is not None and len(last) < REVISION.size:
            raise DatabaseError(f"{name}: not an etcd database: bucket 'key' does not contain revisions")
        newest = 1 if last is None else REVISION.unpack_from(last)[0]
        self._bumped = bump_by > 0
        self.revision = max(newest, self.metadata.compact_revision) + bump_by
        self.compact_revision = self.revision if self._bumped else self.metadata.compact_revision

    def store_chunks(self, *, thorough: bool = False) -> Iterator[bytes]:
        """Yield the history in the format that ``Store.restore`` accepts.

        Args:
            thorough: Validate every value. Use this for files without a checksum.

        Raises:
            DatabaseError: The file is corrupt.
        """
        yield encode_header(self.revision, self.compact_revision, self.metadata.removed_revision, has_elements=True)
        blocks = 0
        for batch in self.database.batches(b"key"):
            if batch.data:
                check_elements(batch)
                if thorough:
                    check_values(batch)
                yield encode_elements(batch.key_sizes, batch.value_sizes, batch.data)
                blocks += 1
        if self._bumped:
            record = bump_record(self.revision)
            yield encode_block([self.revision], [0], [len(record)], [record])
            blocks += 1
        yield encode_end(blocks)

    def status(self, progress: Callable[[int, int], None] = lambda done, total: None) -> Status:
        """Scan the whole file and return its status.

        Args:
            progress: Called with the number of bytes read and the total.

        Raises:
            DatabaseError: The file is corrupt.
        """
        database = self.database
        crc = revision = done = 0
        keys: set[bytes] = set()
        for name in database.buckets():
            crc = extend(crc, name)
            for batch in database.batches(name):
                crc = extend(crc, batch.data)
                done += len(batch.data)
                progress(done, database.used_bytes)
                if name == b"key" and batch.data:
                    revision = REVISION.unpack_from(batch.last_key)[0]
                    for key, is_deleted in changed_keys(batch):
                        if is_deleted:
                            keys.discard(key)
                        else:
                            keys.add(key)
        version = dict(database.items(b"meta")).get(b"storageVersion", b"").decode()
        return Status(crc, revision, len(keys), database.used_bytes, version)
