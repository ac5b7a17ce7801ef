"""Formats figures, tables and the description of the machine for the documentation."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence
from typing import Any

Line = Sequence[str]

RULE = "---"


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
    rule = [RULE, *["--:"] * (len(head) - 1)]
    return "\n".join(map(row, [head, rule, *lines]))


def row(line: Line) -> str:
    """Return one line of a table."""
    padding = "" if line[0] == RULE else " "
    return "|" + "|".join(f"{padding}{cell}{padding}" if cell else " " for cell in line) + "|"


def cells(text: str) -> list[str]:
    """Return the cells of a table's line. Other lines have none."""
    return [cell.strip() for cell in text.split("|")[1:-1]]


def machine(run: dict[str, Any]) -> str:
    """Describe the hardware and software of a run, and its number of rounds."""
    facts = run["environment"]
    others = facts.get("others") or f"etcd {facts['etcd']}"
    runs = "One run" if run["rounds"] == 1 else f"Medians of {run['rounds']} runs"
    text = (
        f"Measured on {facts['date'].split()[0]}: kvserver {facts['kvserver']} on Python {facts['python']}, "
        f"{others}; {facts['cpu']}, {facts['cores']} cores, Linux {facts['kernel']}; the disk writes "
        f"and syncs 4 KiB in {facts['sync_microseconds']} microseconds. {runs}."
    )
    return textwrap.fill(text, 120)
