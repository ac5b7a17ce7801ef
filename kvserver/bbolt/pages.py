"""The page layout of bbolt, etcd's storage engine.

A file is a sequence of fixed-size pages. Pages 0 and 1 are *meta* pages, and the valid one with the higher transaction
ID is current. It holds the page IDs of the root bucket and the freelist, and the page count. A bucket is a B+ tree of
*branch* and *leaf* pages. A value may itself be a bucket, and etcd's root bucket contains only buckets. A small bucket
is stored *inline* in its value: a bucket header with page ID 0, followed by a leaf page.

A page can *overflow* into the pages with the following IDs.

All integers are little-endian::

    page    id:u64 flags:u16 count:u16 overflow:u32 | elements | keys and values
    leaf    flags:u32 position:u32 key_size:u32 value_size:u32     the value follows its key
    branch  position:u32 key_size:u32 page_id:u64                  the first key under that page
    meta    magic:u32 version:u32 page_size:u32 flags:u32 root:bucket free_list:u64 page_count:u64 txn:u64 checksum:u64
    bucket  page_id:u64 sequence:u64

Positions are relative to the start of the element.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from kvserver.errors import DataDirError

PAGE_BYTES = 4096
"""The page size of written files. The reader also accepts other sizes."""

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
    """A file is not a database, is corrupt, or has an unsupported version. The message gives the cause and location."""


def fnv1a(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash, the checksum of meta pages.

    >>> hex(fnv1a(b"a"))
    '0xaf63dc4c8601ec8c'
    """
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFF_FFFF_FFFF_FFFF
    return value


def pages_for(size: int) -> int:
    """Return the number of pages needed for ``size`` bytes."""
    return -(-size // PAGE_BYTES)


def padded(page: bytes) -> bytes:
    """Pad with zeros to a page boundary."""
    return page + bytes(-len(page) % PAGE_BYTES)


def leaf_page(page_id: int, items: Sequence[tuple[bytes, bytes]], flags: int = 0) -> bytes:
    """Encode a leaf page with a small number of elements.

    Args:
        page_id: The page ID, or 0 for an inline page, which must not be padded.
        items: Key-value pairs, sorted by key.
        flags: The flags of every element.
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
    """Encode a branch page.

    Args:
        page_id: The page ID.
        children: The first key and the page ID of each child.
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
    """Return the size of the page that :func:`branch_page` encodes."""
    return PAGE_HEADER.size + sum(BRANCH_ELEMENT.size + len(key) for key, _ in children)


def meta_page(page_id: int, *, root: int, free_list: int, page_count: int, txn: int) -> bytes:
    """Encode a meta page.

    Args:
        page_id: 0 or 1.
        root: The page ID of the root bucket.
        free_list: The page ID of the freelist.
        page_count: The number of pages in the file.
        txn: The transaction ID. The meta page with the higher ID is current.
    """
    body = META_BODY.pack(MAGIC, VERSION, PAGE_BYTES, 0, root, 0, free_list, page_count, txn)
    return padded(PAGE_HEADER.pack(page_id, META, 0, 0) + body + CHECKSUM.pack(fnv1a(body)))
