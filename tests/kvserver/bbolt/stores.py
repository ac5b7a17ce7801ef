"""Stores with a past, and their database files."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Sequence

from hypothesis import strategies as st

from kvserver.bbolt.buckets import DatabaseMetadata, buckets_of
from kvserver.bbolt.contents import Contents
from kvserver.bbolt.history import KeyBucket
from kvserver.bbolt.writer import DatabaseWriter
from kvserver.mvcc import RangeOptions, Store
from kvserver.mvcc.ranges import run

Operation = tuple[str, bytes, bytes]

keys = st.sampled_from([b"a", b"ab", b"b", b"c", b"\0", b"k" * 130, b"k" * 17_000])
values = st.sampled_from([b"", b"x", b"y" * 100, b"z" * 126, b"z" * 20_000])
operations = st.lists(
    st.one_of(
        st.tuples(st.just("put"), keys, values),
        st.tuples(st.just("delete"), keys, st.sampled_from([b"", b"\0", b"b"])),
        st.tuples(st.just("compact"), st.just(b""), st.sampled_from([b"", b"unfinished"])),
        st.tuples(st.just("txn"), keys, values),
    ),
    max_size=40,
)


def store_of(steps: Sequence[Operation]) -> Store:
    """Make a store that has seen these operations."""
    store = Store()
    for name, first, second in steps:
        if name == "put":
            store.put(first, second)
        elif name == "delete":
            store.delete_range(first, second)
        elif name == "txn":
            with store.txn():
                store.put(first, second)
                store.put(b"beside", second)
                store.delete_range(b"b")
        elif store.revision - 2 > store.compact_revision:
            removal = store.compact(store.revision - 2)
            if second:
                next(removal)
            else:
                run(removal)
    return store


def file_of(store: Store, metadata: DatabaseMetadata | None = None) -> bytes:
    """Return the store as a snapshot file."""
    state = metadata or DatabaseMetadata(
        1, 1, compact_revision=store.compact_revision, removed_revision=store.removed_revision
    )
    writer = DatabaseWriter(buckets_of(state, KeyBucket(store)))
    for _ in writer.measure():
        pass
    pages = b"".join(writer.pages())
    assert len(pages) == writer.size_bytes
    return pages + hashlib.sha256(pages).digest()


def read_back(data: bytes, bump_by: int = 0) -> Store:
    """Return the store that a file holds."""
    return Store.restore(Contents(io.BytesIO(data), "test.db", bump_by).store_chunks())


def records(store: Store) -> list[tuple[int, int, bytes]]:
    """Return every kept record with its main and sub revision."""
    return [
        (main, sub, record)
        for main, entry in store.log.items(0, store.revision + 1)
        for sub, record in enumerate(entry if isinstance(entry, tuple) else (entry,))
        if record is not None
    ]


def same(one: Store, other: Store) -> bool:
    """Return whether no read can tell the stores from each other."""
    return (
        one.hash_kv() == other.hash_kv()
        and one.removed_revision == other.removed_revision
        and records(one) == records(other)
        and all(
            one.range(b"\0", b"\0", RangeOptions(revision=revision))
            == other.range(b"\0", b"\0", RangeOptions(revision=revision))
            for revision in range(max(one.compact_revision, 1), one.revision + 1)
        )
    )
