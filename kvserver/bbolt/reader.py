"""Database file reader: finds the current meta page, walks bucket trees, and validates every page it visits.

Only a batch of leaves is in memory at a time. A saved snapshot ends with the SHA-256 of the preceding bytes. A file
copied from a data directory has no checksum.

This module must not interpret bucket contents.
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
"""Page sizes are multiples of this, so the remainder of the file size shows whether a digest follows the pages."""

BATCH_BYTES = 262_144
"""Leaves are decoded in batches of about this size. Decoding 4 KB pages one by one is several times slower."""

DIGEST_BLOCK_BYTES = 1 << 22
"""The read size for checksumming. It is large because the thread must reacquire the GIL after each block, which takes 5
ms if another thread is busy.
"""

BLOCK_BYTES = 1 << 18
BLOCKS_KEPT = 16
"""The number of file blocks to cache."""

DEPTH_MAX = 32
"""The maximum tree depth. No valid file is this deep, so reaching it indicates a cycle."""

_OTHER_FORMATS = {
    b"\x1f\x8b": "the file is compressed with gzip: decompress it first",
    b"\x28\xb5\x2f\xfd": "the file is compressed with zstd: decompress it first",
    b"BZh": "the file is compressed with bzip2: decompress it first",
    b"\xfd7zXZ": "the file is compressed with xz: decompress it first",
    b"KVSS": "the file is a snapshot from a kvserver data directory: start kvserver on that directory",
}
"""Magic bytes of files that are easily mistaken for a snapshot."""


class Batch(NamedTuple):
    """Consecutive elements of a bucket, not yet split."""

    name: str
    """The file name, for error messages."""
    after: bytes
    """The key that precedes the batch."""
    key_sizes: array[int]
    value_sizes: array[int]
    data: bytes
    """The keys and values, interleaved."""

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs.

        Raises:
            DatabaseError: The keys are out of order.
        """
        data = self.data
        before = self.after
        start = 0
        for key_size, value_size in zip(self.key_sizes, self.value_sizes, strict=True):
            middle = start + key_size
            end = middle + value_size
            key = data[start:middle]
            if key <= before:
                raise DatabaseError(f"{self.name}: corrupt: keys out of order: {key!r} follows {before!r}")
            yield key, data[middle:end]
            before, start = key, end

    @property
    def last_key(self) -> bytes:
        """The last key, or ``after`` if the batch is empty."""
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
    """A database file opened for reading.

    Args:
        file: The file, opened in binary mode.
        name: The file name, for error messages.

    Raises:
        DatabaseError: The file is not a database, is truncated, or has corrupt meta pages.
        OSError: The file cannot be read.
    """

    def __init__(self, file: BinaryIO, name: str) -> None:
        self._file = file
        self._name = name
        size = file.seek(0, 2)
        self.has_digest = size % SECTOR_BYTES == DIGEST_BYTES
        """Whether a digest follows the pages."""
        self.size_bytes = size - DIGEST_BYTES if self.has_digest else size
        """The size of all pages, including those never used."""
        self._blocks: dict[int, memoryview] = {}
        meta = self._find_meta()
        self._page_bytes = meta.page_bytes
        self._page_count = meta.page_count
        self.used_bytes = whole = meta.page_count * meta.page_bytes
        """The size of the pages up to the high-water mark."""
        if size % SECTOR_BYTES not in (0, DIGEST_BYTES):
            raise DatabaseError(
                f"{name}: truncated: the file ends in the middle of a page, at {size} bytes; copy the whole file"
            )
        if self.size_bytes < whole:
            raise DatabaseError(
                f"{name}: truncated: the file has {size} of at least {whole} bytes; copy the whole file"
            )
        self._buckets = dict(chain.from_iterable(batch.items() for batch in self._batches(meta.root)))

    # -- meta pages and checksum --------------------------------------------------------------------------------------

    def _find_meta(self) -> _Meta:
        """Return the valid meta page with the higher transaction ID. The other may be partially written."""
        head = bytes(self._read(0, PAGE_HEADER.size))
        found: list[_Meta] = []
        # If the first page is corrupt, the page size is unknown, so probe for the start of the second.
        for at in (0, *(1 << shift for shift in range(10, 17))):
            if found and at != found[0].page_bytes:
                continue
            body = bytes(self._read(at + PAGE_HEADER.size, META_BODY.size + CHECKSUM.size))
            if len(body) < META_BODY.size + CHECKSUM.size:
                break
            meta = _Meta(*META_BODY.unpack_from(body))
            if meta.magic == MAGIC and CHECKSUM.unpack_from(body, META_BODY.size)[0] == fnv1a(body[: META_BODY.size]):
                if meta.version != VERSION:
                    raise DatabaseError(
                        f"{self._name}: unsupported file format version {meta.version}, expected {VERSION}"
                    )
                found.append(meta)
        if not found:
            hints = (hint for start, hint in _OTHER_FORMATS.items() if head.startswith(start))
            hint = next(hints, "neither of the first two pages has a valid header" if head else "the file is empty")
            raise DatabaseError(f"{self._name}: not an etcd database: {hint}")
        return max(found, key=lambda meta: meta.txn)

    def stored_digest(self) -> bytes:
        """Return the SHA-256 stored at the end of the file, or empty bytes if there is none."""
        self._file.seek(self.size_bytes)
        return self._file.read(DIGEST_BYTES)

    def digest(self) -> bytes:
        """Compute the SHA-256 of all pages.

        Raises:
            DatabaseError: The result does not match the stored checksum.
        """
        digest = hashlib.sha256()
        self._file.seek(0)
        left = self.size_bytes
        while left:
            part = self._file.read(min(DIGEST_BLOCK_BYTES, left))
            if not part:
                raise DatabaseError(f"{self._name}: truncated while being read, {left} bytes are missing")
            digest.update(part)
            left -= len(part)
        if self.has_digest and self.stored_digest() != digest.digest():
            raise DatabaseError(
                f"{self._name}: corrupt: the trailing checksum does not match the preceding {self.size_bytes} bytes"
            )
        return digest.digest()

    # -- buckets ------------------------------------------------------------------------------------------------------

    def buckets(self) -> list[bytes]:
        """Return the bucket names, sorted."""
        return list(self._buckets)

    def items(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield a bucket's items in key order. A missing bucket is treated as empty.

        Raises:
            DatabaseError: The bucket is corrupt.
        """
        return chain.from_iterable(batch.items() for batch in self.batches(bucket))

    def batches(self, bucket: bytes) -> Iterator[Batch]:
        """Yield a bucket's items in batches, without checking their order."""
        value = self._buckets.get(bucket)
        if value is None:
            return
        if len(value) < BUCKET_HEADER.size:
            raise DatabaseError(f"{self._name}: corrupt: bucket {bucket.decode()} has no header")
        root, _ = BUCKET_HEADER.unpack_from(value)
        if root:
            yield from self._batches(root)
            return
        page = memoryview(value)[BUCKET_HEADER.size :]
        if len(page) < PAGE_HEADER.size or PAGE_HEADER.unpack_from(page)[1] != LEAF:
            raise DatabaseError(f"{self._name}: corrupt: bucket {bucket.decode()} has no valid inline page")
        yield self._elements([page], b"")

    def last_key(self, bucket: bytes) -> bytes | None:
        """Return the last key of a bucket, or None if the bucket is empty."""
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
        """Yield the elements of the tree rooted at a page."""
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
            raise self._damaged(page, "its parent pages form a cycle")
        else:
            for child in self._children(page):
                yield from self._leaves(child, depth + 1)

    def _page(self, page_id: int) -> tuple[memoryview, int]:
        """Return a branch or leaf page and its flags."""
        at = page_id * self._page_bytes
        if not 1 < page_id < self._page_count:
            raise DatabaseError(f"{self._name}: corrupt: invalid reference to page {page_id} of {self._page_count}")
        page = self._read(at, self._page_bytes)
        own_id, flags, _, overflow = PAGE_HEADER.unpack_from(page)
        if own_id != page_id or flags not in (LEAF, BRANCH) or page_id + overflow >= self._page_count:
            raise DatabaseError(
                f"{self._name}: corrupt: page {page_id} at byte {at}: invalid header (id {own_id}, flags "
                f"{flags:#x}, overflow {overflow})"
            )
        if overflow:
            page = self._read(at, self._page_bytes * (overflow + 1))
        return page, flags

    def _children(self, page: memoryview) -> list[int]:
        count = PAGE_HEADER.unpack_from(page)[2]
        end = PAGE_HEADER.size + BRANCH_ELEMENT.size * count
        if not count or end > len(page):
            raise self._damaged(page, f"invalid branch with {count} children")
        return [child for _, _, child in BRANCH_ELEMENT.iter_unpack(page[PAGE_HEADER.size : end])]

    def _elements(self, pages: list[memoryview], after: bytes) -> Batch:
        """Combine the elements of several leaves into a batch. Hot path: handles every record of a restore.

        bbolt writes keys and values contiguously after the element headers, so each page is copied as two slices,
        whatever its element count. If the sizes do not add up, the elements are read one by one.

        Args:
            pages: The leaf pages.
            after: The key that precedes the first page.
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
        """Slow path: combine elements that are not contiguous, checking the bounds of each."""
        key_sizes, value_sizes, data = array("I"), array("I"), []
        for page in pages:
            for number in range(PAGE_HEADER.unpack_from(page)[2]):
                place = PAGE_HEADER.size + LEAF_ELEMENT.size * number
                _, position, key_size, value_size = LEAF_ELEMENT.unpack_from(page, place)
                start = place + position
                end = start + key_size + value_size
                if end > len(page):
                    raise self._damaged(page, f"element {number} extends past the end of the page")
                key_sizes.append(key_size)
                value_sizes.append(value_size)
                data.append(page[start:end])
        return Batch(self._name, after, key_sizes, value_sizes, b"".join(data))

    # -- bytes --------------------------------------------------------------------------------------------------------

    def _read(self, at: int, size: int) -> memoryview:
        """Return ``size`` bytes at offset ``at``, or fewer at the end of the file.

        In a long-lived database, pages that are adjacent in a tree are close together on disk but unordered. The file
        is therefore read in blocks, and the most recent blocks are cached.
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
        where = f"page {page_id} at byte {page_id * self._page_bytes}" if page_id else "an inline bucket"
        return DatabaseError(f"{self._name}: corrupt: {where}: {what}")
