"""Which part of a benchmark's table ``RESULTS.md`` shows, and how a run of some rows updates it."""

from __future__ import annotations

from collections import Counter

from tests.bench.figures import geometric_mean
from tests.bench.markdown import cells, number, row

SHOWN_COLUMNS = {"coordination": 5, "peers": 5, "outbox-drain": 3, "round-trips": 2}
"""The later columns of these tables hold CPU use or an earlier release. Only the benchmark itself prints them."""

REPEATED_ROWS = {"one thread's `publish` loop", "`async with Lock(kv, name)`"}
"""Another table on the page measures the same operation."""


def excerpt(name: str, text: str) -> str:
    """Return the part of a table that a page shows."""
    width = SHOWN_COLUMNS.get(name)
    lines = []
    for line in text.splitlines():
        shown = cells(line)[:width]
        if not shown:
            lines.append(line)
        elif shown[0] not in REPEATED_ROWS:
            lines.append(row(shown))
    return "\n".join(lines)


def _by_label(text: str) -> dict[tuple[str, int], list[str]]:
    """Return each line's cells, by its first cell and by its place among the lines that share that cell."""
    seen: Counter[str] = Counter()
    found = {}
    for line in map(cells, text.splitlines()):
        label = line[0] if line else ""
        found[label, seen[label]] = line
        seen[label] += 1
    return found


def _mean_of_column(lines: list[list[str]], column: int) -> str:
    """Return the geometric mean of the ratios in a column."""
    return number(geometric_mean([float(line[column]) for line in lines]), 2)


def merge_figures(old: str, new: str) -> str:
    """Return a table with the figures of ``new``, and with those of ``old`` where that has none.

    A geometric mean that ``new`` lacks is computed from the merged rows above it, because the old one may be stale.
    """
    merged = _by_label(old)
    for label, line in _by_label(new).items():
        is_unmeasured = bool(line) and not any(line[1:])
        if is_unmeasured and label not in merged:
            continue
        earlier = merged.get(label, line)
        if label in merged and label[0].startswith("geometric mean"):
            above = list(merged.values())[2 : list(merged).index(label)]
            merged[label] = [cell or (earlier[i] and _mean_of_column(above, i)) for i, cell in enumerate(line)]
        else:
            merged[label] = [cell or kept for cell, kept in zip(line, earlier, strict=True)]
    return "\n".join(row(line) if line else "" for line in merged.values())


def merge_machines(old: str, new: str, scope: str) -> str:
    """Add the description of a run that repeated only ``scope``, in place of an earlier run of the same scope."""
    introduction = f"This run measured only {scope}."
    kept = [paragraph for paragraph in old.strip().split("\n\n") if not paragraph.startswith(introduction)]
    return "\n\n".join([*kept, f"{introduction}\n{new}"])
