"""A database file as the beginning of a cluster: its history as a snapshot that the store can begin with.

The elements of the history are taken over as they are, and become records when a member starts with them: a restore
costs little more than reading and writing the file.

The history may be raised by a number of revisions, which are then compacted. Clients that knew the store before would
otherwise see its revisions a second time with another content: a watcher would wait for one that has passed, and a new
lock would get a lower fencing token than the last. The result is that of ``etcdutl snapshot restore --bump-revision N
--mark-compacted``, to the hash.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import BinaryIO, NamedTuple

from google_crc32c import extend

from kvserver.bbolt.buckets import read_surroundings
from kvserver.bbolt.history import changed_keys, check_elements, check_values
from kvserver.bbolt.pages import DatabaseError
from kvserver.bbolt.reader import Database
from kvserver.mvcc.elements import REVISION
from kvserver.mvcc.records import raised
from kvserver.mvcc.snapshot import encode_block, encode_elements, encode_end, encode_header


class Status(NamedTuple):
    """What ``etcdutl snapshot status`` tells of a file.

    Attributes:
        hash: CRC-32C over the names of all buckets, and all keys and values.
        revision: the last one in the history.
        total_keys: keys that are there at that revision.
        total_bytes: size of the pages in use.
        version: which etcd can read the file; empty before etcd 3.6.
    """

    hash: int
    revision: int
    total_keys: int
    total_bytes: int
    version: str


class Contents:
    """What a database file holds.

    Args:
        file: the file, opened as bytes.
        name: what errors call it.
        raise_by: how many revisions to raise the store by.

    Attributes:
        surroundings: everything beside the history.
        revision: the store's, when it was raised.
        compact_revision: below it no history can be read; -1 if it never was compacted.

    Raises:
        DatabaseError: it is something else, damaged, or of a newer version; says what and where.
        OSError: it cannot be read.
    """

    def __init__(self, file: BinaryIO, name: str, raise_by: int = 0) -> None:
        self.database = Database(file, name)
        self._name = name
        self.surroundings = read_surroundings(self.database.items, name)
        last = self.database.last_key(b"key")
        if last is not None and len(last) < REVISION.size:
            raise DatabaseError(f"{name}: not a database of etcd: what stands in its bucket key is no history")
        newest = 1 if last is None else REVISION.unpack_from(last)[0]
        self._raised = raise_by > 0
        self.revision = max(newest, self.surroundings.compact_revision) + raise_by
        self.compact_revision = self.revision if self._raised else self.surroundings.compact_revision

    def store_chunks(self, *, thorough: bool = False) -> Iterator[bytes]:
        """Yield the history as ``Store.restore`` takes it.

        Args:
            thorough: look into every value, for a file without a checksum.

        Raises:
            DatabaseError: it is damaged; says where.
        """
        yield encode_header(self.revision, self.compact_revision, self.surroundings.removed_revision, has_elements=True)
        blocks = 0
        for batch in self.database.batches(b"key"):
            if batch.data:
                check_elements(batch)
                if thorough:
                    check_values(batch)
                yield encode_elements(batch.key_sizes, batch.value_sizes, batch.data)
                blocks += 1
        if self._raised:
            record = raised(self.revision)
            yield encode_block([self.revision], [0], [len(record)], [record])
            blocks += 1
        yield encode_end(blocks)

    def status(self, progress: Callable[[int, int], None] = lambda done, total: None) -> Status:
        """Read everything, and return what is told of the file.

        Args:
            progress: is told how many bytes of how many were read.

        Raises:
            DatabaseError: it is damaged; says where.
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
