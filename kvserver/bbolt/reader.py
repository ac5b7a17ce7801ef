"""Reads database files: finds the state that counts, walks a bucket's tree, and checks every page on the way.

Some leaves at a time are in memory. A file that was saved as a snapshot ends with the SHA-256 of all before; one that
was copied out of a data directory has none.

What must not live here: what the buckets mean.
"""

from __future__ import annotations

import hashlib
import sys
from array import array
from collections.abc import Iterator
from itertools import chain
from typing import BinaryIO, NamedTuple

from kvserver.bbolt.pages import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET_HEADER,
    CHECKSUM,
    LEAF,
    LEAF_ELEMENT,
    MAGIC,
    META_BODY,
    PAGE_HEADER,
    VERSION,
    DatabaseError,
    fnv1a,
)

DIGEST_BYTES = hashlib.sha256().digest_size
SECTOR_BYTES = 512
"""Pages are multiples of this, so what is left over by a file's length tells whether a digest follows the pages."""

BATCH_BYTES = 262_144
"""Leaves are looked into together up to about this size: single pages of 4 KB would cost several times as much."""

DIGEST_BLOCK_BYTES = 1 << 22
"""Read at a time for the checksum. After each block its thread waits for the interpreter, for 5 ms where another thread
is busy, so they are large."""

BLOCK_BYTES = 1 << 18
BLOCKS_KEPT = 16
"""Of the file in memory."""

DEPTH_MAX = 32
"""Branches above a leaf: more than any file can need, so there is a circle."""

_OTHER_FORMATS = {
    b"\x1f\x8b": "it is compressed by gzip: unpack it first",
    b"\x28\xb5\x2f\xfd": "it is compressed by zstd: unpack it first",
    b"BZh": "it is compressed by bzip2: unpack it first",
    b"\xfd7zXZ": "it is compressed by xz: unpack it first",
    b"KVSS": "it is a snapshot in a data directory of kvserver: start kvserver on that directory",
}
"""First bytes of files that are easily taken for a snapshot."""


class Batch(NamedTuple):
    """Consecutive elements of a bucket, not taken apart yet."""

    name: str
    """The file's, for errors."""
    after: bytes
    """The key before the first one."""
    key_sizes: array[int]
    value_sizes: array[int]
    data: bytes
    """Each key with its value behind it."""

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield keys and values.

        Raises:
            DatabaseError: they are not in order.
        """
        data = self.data
        before = self.after
        start = 0
        for key_size, value_size in zip(self.key_sizes, self.value_sizes, strict=True):
            middle = start + key_size
            end = middle + value_size
            key = data[start:middle]
            if key <= before:
                raise DatabaseError(f"{self.name}: damaged: the key {key!r} stands after {before!r}")
            yield key, data[middle:end]
            before, start = key, end

    @property
    def last_key(self) -> bytes:
        """The last key; that before the first one if there is none."""
        if not self.key_sizes:
            return self.after
        end = len(self.data) - self.value_sizes[-1]
        return self.data[end - self.key_sizes[-1] : end]


class _Meta(NamedTuple):
    magic: int
    version: int
    page_bytes: int
    flags: int
    root: int
    sequence: int
    free_list: int
    page_count: int
    txn: int


class Database:
    """A database file that is open for reading.

    Args:
        file: the file, opened as bytes.
        name: what errors call it.

    Raises:
        DatabaseError: it is something else, cut short, or its first pages are damaged.
        OSError: it cannot be read.
    """

    def __init__(self, file: BinaryIO, name: str) -> None:
        self._file = file
        self._name = name
        size = file.seek(0, 2)
        self.has_digest = size % SECTOR_BYTES == DIGEST_BYTES
        """Whether a digest follows the pages."""
        self.size_bytes = size - DIGEST_BYTES if self.has_digest else size
        """The size of the pages, with those that were never used."""
        self._blocks: dict[int, memoryview] = {}
        meta = self._find_meta()
        self._page_bytes = meta.page_bytes
        self._page_count = meta.page_count
        self.used_bytes = whole = meta.page_count * meta.page_bytes
        """The size of the pages up to the last one that was ever used."""
        if size % SECTOR_BYTES not in (0, DIGEST_BYTES):
            raise DatabaseError(f"{name}: cut short: {size} bytes end in the middle of a page; copy the whole file")
        if self.size_bytes < whole:
            raise DatabaseError(f"{name}: cut short: it has {size} of at least {whole} bytes; copy the whole file")
        self._buckets = dict(chain.from_iterable(batch.items() for batch in self._batches(meta.root)))

    # -- the state that counts ----------------------------------------------------------------------------------------

    def _find_meta(self) -> _Meta:
        """Return the valid meta page of the later transaction; the other one may be half written."""
        head = bytes(self._read(0, PAGE_HEADER.size))
        found: list[_Meta] = []
        # Of a damaged first page it is not known how long it is, and so not where the second one begins.
        for at in (0, *(1 << shift for shift in range(10, 17))):
            if found and at != found[0].page_bytes:
                continue
            body = bytes(self._read(at + PAGE_HEADER.size, META_BODY.size + CHECKSUM.size))
            if len(body) < META_BODY.size + CHECKSUM.size:
                break
            meta = _Meta(*META_BODY.unpack_from(body))
            if meta.magic == MAGIC and CHECKSUM.unpack_from(body, META_BODY.size)[0] == fnv1a(body[: META_BODY.size]):
                if meta.version != VERSION:
                    raise DatabaseError(f"{self._name}: version {meta.version} of the file format, not {VERSION}")
                found.append(meta)
        if not found:
            hints = (hint for start, hint in _OTHER_FORMATS.items() if head.startswith(start))
            hint = next(hints, "neither of its first two pages has a valid header" if head else "it is empty")
            raise DatabaseError(f"{self._name}: not a database of etcd: {hint}")
        return max(found, key=lambda meta: meta.txn)

    def stored_digest(self) -> bytes:
        """Return what the file says is the SHA-256 of all pages; empty if it says nothing."""
        self._file.seek(self.size_bytes)
        return self._file.read(DIGEST_BYTES)

    def digest(self) -> bytes:
        """Return the SHA-256 of all pages.

        Raises:
            DatabaseError: another one stands at the end of the file.
        """
        digest = hashlib.sha256()
        self._file.seek(0)
        left = self.size_bytes
        while left:
            part = self._file.read(min(DIGEST_BLOCK_BYTES, left))
            if not part:
                raise DatabaseError(f"{self._name}: cut short while it was read, {left} bytes are missing")
            digest.update(part)
            left -= len(part)
        if self.has_digest and self.stored_digest() != digest.digest():
            raise DatabaseError(
                f"{self._name}: damaged: the checksum at its end does not fit the {self.size_bytes} bytes before it"
            )
        return digest.digest()

    # -- buckets ------------------------------------------------------------------------------------------------------

    def buckets(self) -> list[bytes]:
        """Return the names of the buckets, in order."""
        return list(self._buckets)

    def items(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the items of a bucket, in order; none if there is no such bucket.

        Raises:
            DatabaseError: damaged; says where.
        """
        return chain.from_iterable(batch.items() for batch in self.batches(bucket))

    def batches(self, bucket: bytes) -> Iterator[Batch]:
        """Yield the same, many at a time, and without a look at their order."""
        value = self._buckets.get(bucket)
        if value is None:
            return
        if len(value) < BUCKET_HEADER.size:
            raise DatabaseError(f"{self._name}: damaged: bucket {bucket.decode()} has no header")
        root, _ = BUCKET_HEADER.unpack_from(value)
        if root:
            yield from self._batches(root)
            return
        page = memoryview(value)[BUCKET_HEADER.size :]
        if len(page) < PAGE_HEADER.size or PAGE_HEADER.unpack_from(page)[1] != LEAF:
            raise DatabaseError(f"{self._name}: damaged: bucket {bucket.decode()} is none")
        yield self._elements([page], b"")

    def last_key(self, bucket: bytes) -> bytes | None:
        """Return the last key of a bucket, None if it is empty."""
        value = self._buckets.get(bucket)
        page_id = BUCKET_HEADER.unpack_from(value)[0] if value is not None else 0
        for _ in range(DEPTH_MAX if page_id else 0):
            page, flags = self._page(page_id)
            if flags == LEAF:
                return self._elements([page], b"").last_key or None
            page_id = self._children(page)[-1]
        last = b""
        for batch in self.batches(bucket):
            last = batch.last_key
        return last or None

    def _batches(self, root: int) -> Iterator[Batch]:
        """Yield the elements below a page."""
        after = b""
        pages: list[memoryview] = []
        size = 0
        for page in self._leaves(root, 0):
            pages.append(page)
            size += len(page)
            if size >= BATCH_BYTES:
                batch = self._elements(pages, after)
                after = batch.last_key
                yield batch
                pages, size = [], 0
        if pages:
            yield self._elements(pages, after)

    def _leaves(self, page_id: int, depth: int) -> Iterator[memoryview]:
        page, flags = self._page(page_id)
        if flags == LEAF:
            yield page
        elif depth == DEPTH_MAX:
            raise self._damaged(page, "the pages above it lead in a circle")
        else:
            for child in self._children(page):
                yield from self._leaves(child, depth + 1)

    def _page(self, page_id: int) -> tuple[memoryview, int]:
        """Return a page of a tree, and its kind."""
        at = page_id * self._page_bytes
        if not 1 < page_id < self._page_count:
            raise DatabaseError(f"{self._name}: damaged: it refers to page {page_id} of {self._page_count}")
        page = self._read(at, self._page_bytes)
        own_id, flags, _, overflow = PAGE_HEADER.unpack_from(page)
        if own_id != page_id or flags not in (LEAF, BRANCH) or page_id + overflow >= self._page_count:
            raise DatabaseError(
                f"{self._name}: damaged: page {page_id} at byte {at}: its header says id {own_id}, kind {flags:#x}, "
                f"{overflow} more pages"
            )
        if overflow:
            page = self._read(at, self._page_bytes * (overflow + 1))
        return page, flags

    def _children(self, page: memoryview) -> list[int]:
        count = PAGE_HEADER.unpack_from(page)[2]
        end = PAGE_HEADER.size + BRANCH_ELEMENT.size * count
        if not count or end > len(page):
            raise self._damaged(page, f"a branch with {count} children")
        return [child for _, _, child in BRANCH_ELEMENT.iter_unpack(page[PAGE_HEADER.size : end])]

    def _elements(self, pages: list[memoryview], after: bytes) -> Batch:
        """Put the elements of leaves together. Hot: every record of a restored backup passes here.

        bbolt writes keys and values one behind the other, right after the elements. So what is in a page is two pieces,
        however many elements it has. Where that does not work out, each element is looked at.

        Args:
            pages: the leaves.
            after: the key before the first one.
        """
        columns = array("I")
        data = []
        for page in pages:
            count = PAGE_HEADER.unpack_from(page)[2]
            if count:
                end = PAGE_HEADER.size + LEAF_ELEMENT.size * count
                columns.frombytes(page[PAGE_HEADER.size : end])
                last = end - LEAF_ELEMENT.size
                if last > len(page) - LEAF_ELEMENT.size:
                    raise self._damaged(page, f"{count} elements do not fit")
                _, position, key_size, value_size = LEAF_ELEMENT.unpack_from(page, last)
                data.append(page[end : last + position + key_size + value_size])
        if sys.byteorder == "big":
            columns.byteswap()
        batch = Batch(self._name, after, columns[2::4], columns[3::4], b"".join(data))
        if sum(batch.key_sizes) + sum(batch.value_sizes) != len(batch.data):
            return self._each_element(pages, after)
        return batch

    def _each_element(self, pages: list[memoryview], after: bytes) -> Batch:
        """Put elements together that do not lie one behind the other; find out what is wrong, if something is."""
        key_sizes, value_sizes, data = array("I"), array("I"), []
        for page in pages:
            for number in range(PAGE_HEADER.unpack_from(page)[2]):
                place = PAGE_HEADER.size + LEAF_ELEMENT.size * number
                _, position, key_size, value_size = LEAF_ELEMENT.unpack_from(page, place)
                start = place + position
                end = start + key_size + value_size
                if end > len(page):
                    raise self._damaged(page, f"element {number} reaches beyond its end")
                key_sizes.append(key_size)
                value_sizes.append(value_size)
                data.append(page[start:end])
        return Batch(self._name, after, key_sizes, value_sizes, b"".join(data))

    # -- bytes --------------------------------------------------------------------------------------------------------

    def _read(self, at: int, size: int) -> memoryview:
        """Return bytes of the file, fewer at its end.

        After years of changes, pages that follow each other in a tree lie in no order but near each other. So the file
        is read in blocks, and the last ones are kept.
        """
        number, start = divmod(at, BLOCK_BYTES)
        if start + size <= BLOCK_BYTES:
            return self._block(number)[start : start + size]
        blocks = range(number, (at + size - 1) // BLOCK_BYTES + 1)
        return memoryview(b"".join(map(self._block, blocks)))[start : start + size]

    def _block(self, number: int) -> memoryview:
        block = self._blocks.get(number)
        if block is None:
            if len(self._blocks) == BLOCKS_KEPT:
                del self._blocks[next(iter(self._blocks))]
            self._file.seek(number * BLOCK_BYTES)
            block = self._blocks[number] = memoryview(self._file.read(BLOCK_BYTES))
        return block

    def _damaged(self, page: memoryview, what: str) -> DatabaseError:
        page_id = PAGE_HEADER.unpack_from(page)[0]
        where = f"page {page_id} at byte {page_id * self._page_bytes}" if page_id else "a small bucket"
        return DatabaseError(f"{self._name}: damaged: {where}: {what}")
