"""Pages: the layout of a database file of bbolt, which etcd keeps its data in.

A file is a row of pages of one size. Pages 0 and 1 are *meta* pages, of which the valid one with the higher transaction
id counts: it names the page of the root bucket, that of the list of free pages, and how many pages there are. A bucket
is a B+ tree of *branch* and *leaf* pages; a value may be a bucket itself, which is all that etcd's root bucket holds. A
small bucket stands whole in its value (*inline*): a bucket header with page id 0, and then a leaf page.

A page may be longer than one page: it then takes the ids after its own too (*overflow*).

All numbers are little-endian::

    page    id:u64 flags:u16 count:u16 overflow:u32 | elements | keys and values
    leaf    flags:u32 position:u32 key_size:u32 value_size:u32     the value follows its key
    branch  position:u32 key_size:u32 page_id:u64                  the first key below that page
    meta    magic:u32 version:u32 page_size:u32 flags:u32 root:bucket free_list:u64 page_count:u64 txn:u64 checksum:u64
    bucket  page_id:u64 sequence:u64

Positions count from the element's own beginning.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from kvserver.errors import DataDirError

PAGE_BYTES = 4096
"""The size of the pages that are written; others can be read."""

BRANCH = 0x01
LEAF = 0x02
META = 0x04
FREE_LIST = 0x10

BUCKET_VALUE = 0x01
"""Flag of a leaf element whose value is a bucket."""

MAGIC = 0xED0CDAED
VERSION = 2

PAGE_HEADER = struct.Struct("<QHHI")
LEAF_ELEMENT = struct.Struct("<IIII")
BRANCH_ELEMENT = struct.Struct("<IIQ")
BUCKET_HEADER = struct.Struct("<QQ")
META_BODY = struct.Struct("<IIIIQQQQQ")
CHECKSUM = struct.Struct("<Q")


class DatabaseError(DataDirError):
    """A file is no database, or a damaged one, or of a version that cannot be read; the text says what and where."""


def fnv1a(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash, which guards the meta pages.

    >>> hex(fnv1a(b"a"))
    '0xaf63dc4c8601ec8c'
    """
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFF_FFFF_FFFF_FFFF
    return value


def pages_for(size: int) -> int:
    """Return how many pages so many bytes take."""
    return -(-size // PAGE_BYTES)


def padded(page: bytes) -> bytes:
    """Fill the last page up with zeros."""
    return page + bytes(-len(page) % PAGE_BYTES)


def leaf_page(page_id: int, items: Sequence[tuple[bytes, bytes]], flags: int = 0) -> bytes:
    """Compose a leaf page of few elements.

    Args:
        page_id: its id; 0 for an inline one, which is not to be padded.
        items: keys, in order, and values.
        flags: of each element.
    """
    size = sum(len(key) + len(value) for key, value in items) + len(items) * LEAF_ELEMENT.size + PAGE_HEADER.size
    parts = [PAGE_HEADER.pack(page_id, LEAF, len(items), max(0, pages_for(size) - 1))]
    position = len(items) * LEAF_ELEMENT.size
    for key, value in items:
        parts.append(LEAF_ELEMENT.pack(flags, position, len(key), len(value)))
        position += len(key) + len(value) - LEAF_ELEMENT.size
    for item in items:
        parts += item
    return b"".join(parts)


def branch_page(page_id: int, children: Sequence[tuple[bytes, int]]) -> bytes:
    """Compose a branch page.

    Args:
        page_id: its id.
        children: the first key below each child, and the child's page id.
    """
    size = branch_bytes(children)
    parts = [PAGE_HEADER.pack(page_id, BRANCH, len(children), pages_for(size) - 1)]
    position = len(children) * BRANCH_ELEMENT.size
    for key, child in children:
        parts.append(BRANCH_ELEMENT.pack(position, len(key), child))
        position += len(key) - BRANCH_ELEMENT.size
    parts += [key for key, _ in children]
    return b"".join(parts)


def branch_bytes(children: Sequence[tuple[bytes, int]]) -> int:
    """Return the size of :func:`branch_page`."""
    return PAGE_HEADER.size + sum(BRANCH_ELEMENT.size + len(key) for key, _ in children)


def meta_page(page_id: int, *, root: int, free_list: int, page_count: int, txn: int) -> bytes:
    """Compose a meta page.

    Args:
        page_id: 0 or 1.
        root: page id of the root bucket.
        free_list: page id of the list of free pages.
        page_count: pages of the file.
        txn: transaction id; the higher one counts.
    """
    body = META_BODY.pack(MAGIC, VERSION, PAGE_BYTES, 0, root, 0, free_list, page_count, txn)
    return padded(PAGE_HEADER.pack(page_id, META, 0, 0) + body + CHECKSUM.pack(fnv1a(body)))
