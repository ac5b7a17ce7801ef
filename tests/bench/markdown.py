"""Formats figures, tables and the description of the machine for the documentation."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence
from typing import Any

Line = Sequence[str]


def number(value: float | None, digits: int = 0) -> str:
    """Format a figure for a table. A missing one is an empty cell.

    >>> number(12345.6), number(0.72, 1), number(None)
    ('12,346', '0.7', '')
    """
    return "" if value is None else f"{value:,.{digits}f}"


def table(head: Line, lines: Iterable[Line]) -> str:
    """Return a Markdown table with right-aligned figures.

    >>> print(table(["", "a"], [["b", "1"]]))
    | | a |
    |---|--:|
    | b | 1 |
    """
    rule = "|---" + "|--:" * (len(head) - 1) + "|"
    return "\n".join([_line(head), rule, *map(_line, lines)])


def _line(cells: Line) -> str:
    return "|" + "|".join(f" {cell} " if cell else " " for cell in cells) + "|"


def machine(run: dict[str, Any], *more: dict[str, Any]) -> str:
    """Describe the hardware and software of the first run, and the number of rounds of all."""
    facts = run["environment"]
    others = facts.get("others") or f"etcd {facts['etcd']}"
    rounds = sorted({each["rounds"] for each in (run, *more)})
    runs = "One run" if rounds == [1] else f"Medians of {' or '.join(map(str, rounds))} runs"
    text = (
        f"Measured on {facts['date'].split()[0]}: kvserver {facts['kvserver']} on Python {facts['python']}, "
        f"{others}; {facts['cpu']}, {facts['cores']} cores, Linux {facts['kernel']}; the disk writes "
        f"and syncs 4 KiB in {facts['sync_microseconds']} microseconds. {runs}."
    )
    return textwrap.fill(text, 120)
