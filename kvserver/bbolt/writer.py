"""Writes database files as a stream of pages, in one pass over the file.

The first page names the root and counts all pages, so the sizes have to be known before the first byte leaves. What is
written is therefore walked twice: :meth:`DatabaseWriter.measure` lays the pages out, :meth:`DatabaseWriter.pages` makes
them. A bucket has to yield the same leaves both times. Between the walks one key and one number a leaf are remembered,
about 5 MB for a file of 2 GB.

Order of the pages: both meta pages, the list of free pages (empty), then each bucket with its leaves and the branches
above them, and the root bucket.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from kvserver.bbolt.pages import (
    BUCKET_HEADER,
    BUCKET_VALUE,
    FREE_LIST,
    LEAF_ELEMENT,
    PAGE_BYTES,
    PAGE_HEADER,
    branch_bytes,
    branch_page,
    leaf_page,
    meta_page,
    padded,
    pages_for,
)

CHILDREN_MAX = 100
"""Children of a branch: with the keys of etcd's largest bucket they fill one page nearly, as bbolt's own do."""

LEAF_BYTES = 65_536
"""About how large a leaf is. bbolt reads leaves of any length, and splits one into single pages when it changes it."""

INLINE_BYTES_MAX = PAGE_BYTES // 4
"""The largest bucket that stands in its value, as bbolt has it."""

STEP_ITEMS = 500
"""Items that a step makes: 1 or 2 ms for leases."""

_FREE_LIST_PAGE = 2


class Leaf(Protocol):
    """A leaf page to be."""

    @property
    def first_key(self) -> bytes:
        """Its first key."""

    @property
    def size(self) -> int:
        """Its size in bytes at most; the same in both walks."""

    def page(self, page_id: int) -> bytes:
        """Return the page, not filled up."""


class Bucket(Protocol):
    """A bucket to be written."""

    @property
    def name(self) -> bytes:
        """Its name."""

    def leaves(self) -> Iterator[Leaf | None]:
        """Yield its leaves in order; None where a step would take long without one."""


class ItemsLeaf(NamedTuple):
    """A leaf of given items."""

    items: Sequence[tuple[bytes, bytes]]

    @property
    def first_key(self) -> bytes:
        """Its first key."""
        return self.items[0][0]

    @property
    def size(self) -> int:
        """Its size in bytes."""
        return PAGE_HEADER.size + sum(LEAF_ELEMENT.size + len(key) + len(value) for key, value in self.items)

    def page(self, page_id: int) -> bytes:
        """Return the page."""
        return leaf_page(page_id, self.items)


class ItemsBucket:
    """A bucket of items that are made one after the other.

    Args:
        name: its name.
        items: keys, in order, and values; has to give the same at each iteration.
    """

    def __init__(self, name: bytes, items: Iterable[tuple[bytes, bytes]]) -> None:
        self.name = name
        self._items = items

    def leaves(self) -> Iterator[Leaf | None]:
        """Yield its leaves in order."""
        items: list[tuple[bytes, bytes]] = []
        size = 0
        for number, item in enumerate(self._items, 1):
            if not number % STEP_ITEMS:
                yield None
            items.append(item)
            size += LEAF_ELEMENT.size + len(item[0]) + len(item[1])
            if size > LEAF_BYTES:
                yield ItemsLeaf(items)
                items, size = [], 0
        if items:
            yield ItemsLeaf(items)


@dataclass(slots=True)
class _Plan:
    """Where a bucket's pages go; an inline one has none, but its value."""

    bucket: Bucket
    inline: bytes | None
    leaf_pages: list[int]
    """Pages that each leaf takes."""
    branches: list[tuple[int, list[tuple[bytes, int]]]]
    """Id and children of each branch page, in order."""
    root: int


class DatabaseWriter:
    """Lays out and writes one file.

    Args:
        buckets: what it holds, in the order of their names.
    """

    def __init__(self, buckets: Sequence[Bucket]) -> None:
        self._buckets = buckets
        self._plans: list[_Plan] = []
        self._page_count = 0
        self._root_items: list[tuple[bytes, bytes]] = []
        self._root = 0

    @property
    def size_bytes(self) -> int:
        """The size of the file; known when it was measured."""
        return self._page_count * PAGE_BYTES

    def measure(self) -> Generator[None, None, None]:
        """Lay the pages out, a short step at a time."""
        next_page = _FREE_LIST_PAGE + 1
        for bucket in self._buckets:
            plan, next_page = yield from _plan(bucket, next_page)
            self._plans.append(plan)
            value = BUCKET_HEADER.pack(plan.root, 0)
            self._root_items.append((bucket.name, value + (plan.inline or b"")))
        self._root = next_page
        self._page_count = next_page + pages_for(ItemsLeaf(self._root_items).size)

    def pages(self) -> Iterator[bytes]:
        """Yield the file in pieces of whole pages, or nothing where a step would take long without a page."""
        yield b"".join(
            (
                *(
                    meta_page(page_id, root=self._root, free_list=_FREE_LIST_PAGE, page_count=self._page_count, txn=txn)
                    for page_id, txn in ((0, 2), (1, 1))
                ),
                padded(PAGE_HEADER.pack(_FREE_LIST_PAGE, FREE_LIST, 0, 0)),
            )
        )
        page_id = _FREE_LIST_PAGE + 1
        for plan in self._plans:
            if plan.inline is not None:
                continue
            sizes = iter(plan.leaf_pages)
            for leaf in plan.bucket.leaves():
                if leaf is None:
                    yield b""
                    continue
                count = next(sizes, 0)
                page = leaf.page(page_id)
                missing = count * PAGE_BYTES - len(page)
                if missing < 0:
                    raise RuntimeError(f"bucket {plan.bucket.name!r} changed between the two walks over it")
                yield page + bytes(missing)
                page_id += count
            if next(sizes, 0):
                raise RuntimeError(f"bucket {plan.bucket.name!r} lost leaves between the two walks over it")
            for branch_id, children in plan.branches:
                page = padded(branch_page(branch_id, children))
                yield page
                page_id += len(page) // PAGE_BYTES
        yield padded(leaf_page(self._root, self._root_items, BUCKET_VALUE))


def _plan(bucket: Bucket, next_page: int) -> Generator[None, None, tuple[_Plan, int]]:
    """Lay out a bucket from a page on; return where the next one begins too."""
    children: list[tuple[bytes, int]] = []
    counts: list[int] = []
    only: Leaf | None = None
    page_id = next_page
    for leaf in bucket.leaves():
        if leaf is not None:
            only = None if counts else leaf
            children.append((leaf.first_key, page_id))
            counts.append(pages_for(leaf.size))
            page_id += counts[-1]
        yield
    if not counts:
        return _Plan(bucket, leaf_page(0, ()), [], [], 0), next_page
    if only is not None and only.size <= INLINE_BYTES_MAX:
        return _Plan(bucket, only.page(0), [], [], 0), next_page
    branches: list[tuple[int, list[tuple[bytes, int]]]] = []
    while len(children) > 1:
        above = []
        for start in range(0, len(children), CHILDREN_MAX):
            part = children[start : start + CHILDREN_MAX]
            branches.append((page_id, part))
            above.append((part[0][0], page_id))
            page_id += pages_for(branch_bytes(part))
        children = above
    return _Plan(bucket, None, counts, branches, children[0][1]), page_id
