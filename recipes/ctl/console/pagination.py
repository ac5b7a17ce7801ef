"""Table pagination. The query argument ``from`` is the row offset."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeVar

from recipes.ctl.console.request_context import RequestContext
from recipes.ctl.console.urls import address

T = TypeVar("T")

ROWS_MAX = 100
"""Rows per page."""


@dataclass(frozen=True, slots=True)
class Pager:
    """The position of a page in its table.

    Attributes:
        start: The offset of the first row.
        shown: The number of rows on the page.
        total: The number of rows in the table.
        links: The URLs of other pages, by label.
    """

    start: int
    shown: int
    total: int
    links: dict[str, str]


def paged(ctx: RequestContext, rows: Sequence[T]) -> tuple[Sequence[T], Pager]:
    """Return the rows and the pager of the requested page, or of the last page if the table has shrunk."""
    total = len(rows)
    last = max(0, total - 1) // ROWS_MAX * ROWS_MAX
    start = min(ctx.query.number("from"), last)
    starts = {"First": 0, "Previous": max(0, start - ROWS_MAX), "Next": min(last, start + ROWS_MAX), "Last": last}
    shown = rows[start : start + ROWS_MAX]
    links = {label: _link(ctx, other) for label, other in starts.items() if other != start}
    return shown, Pager(start, len(shown), total, links)


def cursor_pager(ctx: RequestContext, shown: int, total: int, last: str, *, is_first: bool) -> Pager:
    """Return the pager of a table that uses the key in ``after`` as its cursor. ``last`` is "" on the last page."""
    start = 0 if is_first else max(0, min(ctx.query.number("from"), total - shown))
    links = {} if is_first else {"First": _link(ctx, 0)}
    return Pager(start, shown, total, links | ({"Next": _link(ctx, start + shown, last)} if last else {}))


def _link(ctx: RequestContext, start: int, after: str = "") -> str:
    arguments = {name: ctx.query.text(name) for name in ctx.query.names()}
    return address(ctx.base + ctx.path, {**arguments, "from": start, "after": after})
