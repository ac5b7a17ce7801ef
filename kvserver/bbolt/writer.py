"""Database file writer: streams pages sequentially, without seeking.

The first page holds the root page ID and the page count, so all sizes must be known before the first byte is written.
The data is therefore traversed twice: :meth:`DatabaseWriter.measure` computes the layout, and
:meth:`DatabaseWriter.pages` encodes the pages. A bucket must yield the same leaves in both passes. One key and one
integer per leaf are kept between the passes, about 5 MB for a 2 GB file.

Page order: the two meta pages, the empty freelist, each bucket's leaves and branches, and the root bucket.
"""

from __future__ import annotations

import math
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
"""The branch fan-out. With the keys of etcd's largest bucket, a branch nearly fills a page, as in bbolt."""

LEAF_BYTES = 65_536
"""The target leaf size. bbolt reads leaves of any size and splits them into single pages on modification."""

INLINE_BYTES_MAX = PAGE_BYTES // 4
"""The maximum size of an inline bucket, as in bbolt."""

STEP_ITEMS = 500
"""Items generated per step, which takes 1 to 2 ms for leases."""

_FREE_LIST_PAGE = 2


class Leaf(Protocol):
    """A leaf page to be written."""

    @property
    def first_key(self) -> bytes:
        """The first key in the leaf."""

    @property
    def size(self) -> int:
        """An upper bound on the size in bytes. Must be the same in both passes."""

    def page(self, page_id: int) -> bytes:
        """Return the encoded page, without padding."""


class Bucket(Protocol):
    """A bucket to be written."""

    @property
    def name(self) -> bytes:
        """The bucket name."""

    def leaves(self) -> Iterator[Leaf | None]:
        """Yield the leaves in order, with None in between to keep each step short."""


class ItemsLeaf(NamedTuple):
    """A leaf built from a sequence of items."""

    items: Sequence[tuple[bytes, bytes]]

    @property
    def first_key(self) -> bytes:
        """The first key in the leaf."""
        return self.items[0][0]

    @property
    def size(self) -> int:
        """The size in bytes."""
        return PAGE_HEADER.size + sum(LEAF_ELEMENT.size + len(key) + len(value) for key, value in self.items)

    def page(self, page_id: int) -> bytes:
        """Return the encoded page."""
        return leaf_page(page_id, self.items)


class ItemsBucket:
    """A bucket built from an iterable of items.

    Args:
        name: The bucket name.
        items: Key-value pairs, sorted by key. Must yield the same items on every iteration.
    """

    def __init__(self, name: bytes, items: Iterable[tuple[bytes, bytes]]) -> None:
        self.name = name
        self._items = items

    def leaves(self) -> Iterator[Leaf | None]:
        """Yield the leaves in order."""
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
    """The page layout of a bucket. An inline bucket has a value instead of pages."""

    bucket: Bucket
    inline: bytes | None
    leaf_pages: list[int]
    """The page count of each leaf."""
    branches: list[tuple[int, list[tuple[bytes, int]]]]
    """The ID and children of each branch page, in order."""
    root: int


class DatabaseWriter:
    """Lays out and writes one database file.

    Args:
        buckets: The buckets to write, sorted by name.
    """

    def __init__(self, buckets: Sequence[Bucket]) -> None:
        self._buckets = buckets
        self._plans: list[_Plan] = []
        self._page_count = 0
        self._root_items: list[tuple[bytes, bytes]] = []
        self._root = 0

    @property
    def size_bytes(self) -> int:
        """The file size. Available after :meth:`measure` completes."""
        return self._page_count * PAGE_BYTES

    def measure(self) -> Generator[None, None, None]:
        """Compute the page layout incrementally, yielding after each short step."""
        next_page = _FREE_LIST_PAGE + 1
        for bucket in self._buckets:
            plan, next_page = yield from _plan(bucket, next_page)
            self._plans.append(plan)
            value = BUCKET_HEADER.pack(plan.root, 0)
            self._root_items.append((bucket.name, value + (plan.inline or b"")))
        self._root = next_page
        self._page_count = next_page + pages_for(ItemsLeaf(self._root_items).size)

    def pages(self) -> Iterator[bytes]:
        """Yield the file in chunks of whole pages, with empty chunks in between to keep each step short."""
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
                    raise RuntimeError(f"bucket {plan.bucket.name!r} changed between the two passes")
                yield page + bytes(missing)
                page_id += count
            if next(sizes, 0):
                raise RuntimeError(f"bucket {plan.bucket.name!r} lost leaves between the two passes")
            for branch_id, children in plan.branches:
                page = padded(branch_page(branch_id, children))
                yield page
                page_id += len(page) // PAGE_BYTES
        yield padded(leaf_page(self._root, self._root_items, BUCKET_VALUE))


def _plan(bucket: Bucket, next_page: int) -> Generator[None, None, tuple[_Plan, int]]:
    """Lay out a bucket starting at ``next_page``. Return the plan and the next free page ID."""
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
        # The children are spread evenly, because bbolt panics when it rebalances the only child of a branch.
        count = math.ceil(len(children) / CHILDREN_MAX)
        for number in range(count):
            part = children[len(children) * number // count : len(children) * (number + 1) // count]
            branches.append((page_id, part))
            above.append((part[0][0], page_id))
            page_id += pages_for(branch_bytes(part))
        children = above
    return _Plan(bucket, None, counts, branches, children[0][1]), page_id
