"""Long tables, one page at a time. ``from`` in the address is the number of rows before the page."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeVar

from recipes.console.request_context import Visit
from recipes.console.urls import address

T = TypeVar("T")

ROWS_MAX = 100
"""Rows of a table on one page."""


@dataclass(frozen=True, slots=True)
class Pager:
    """Where a page is in its table.

    Attributes:
        start: Rows before it.
        shown: Rows on it.
        total: Rows of the table.
        links: The addresses of other pages, by label.
    """

    start: int
    shown: int
    total: int
    links: dict[str, str]


def paged(visit: Visit, rows: Sequence[T]) -> tuple[Sequence[T], Pager]:
    """Return the rows of the requested page; of the last one if the table has become shorter."""
    total = len(rows)
    last = max(0, total - 1) // ROWS_MAX * ROWS_MAX
    start = min(visit.query.number("from"), last)
    starts = {"First": 0, "Previous": max(0, start - ROWS_MAX), "Next": min(last, start + ROWS_MAX), "Last": last}
    shown = rows[start : start + ROWS_MAX]
    links = {label: _link(visit, other) for label, other in starts.items() if other != start}
    return shown, Pager(start, len(shown), total, links)


def cursor_pager(visit: Visit, shown: int, total: int, last: str, *, is_first: bool) -> Pager:
    """Return the pager of a table that is read after the key in ``after``; ``last`` is "" on its last page."""
    start = 0 if is_first else max(0, min(visit.query.number("from"), total - shown))
    links = {} if is_first else {"First": _link(visit, 0)}
    return Pager(start, shown, total, links | ({"Next": _link(visit, start + shown, last)} if last else {}))


def _link(visit: Visit, start: int, after: str = "") -> str:
    arguments = {name: visit.query.text(name) for name in visit.query.names()}
    return address(visit.base + visit.path, {**arguments, "from": start, "after": after})
