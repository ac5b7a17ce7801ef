"""Writes the stored results into the manual's tables of campaigns and of platforms."""

from __future__ import annotations

import re
from pathlib import Path
from statistics import mode
from typing import NamedTuple

from tests.campaigns.catalog import EVIDENCE, PLATFORMS
from tests.tools.release_check.results import Results
from tests.tools.release_check.step import ROOT, Step

_PLACE = re.compile(r"(?<=<!-- check results -->\n).*?(?=<!-- end -->)", re.DOTALL)


class Table(NamedTuple):
    """A page, and the heading and rows of its table."""

    page: str
    heading: str
    steps: list[Step]


TABLES = (
    Table("docs/trust.md", "| guarantee | campaign | result |", EVIDENCE),
    Table("docs/versions.md", "| platform and tests | check | result |", PLATFORMS),
)


def render(table: Table, results: Results) -> str:
    """Return a table in Markdown. A sentence names the version of most rows, and only other rows name their own."""
    attempts = [attempt for attempt in map(results.latest, table.steps) if attempt is not None]
    version = mode(attempt.version for attempt in attempts) if attempts else None
    lines = [""]
    if of_version := [attempt for attempt in attempts if attempt.version == version]:
        dates = " and ".join(sorted({attempt.date for attempt in of_version}))
        machines = " and on ".join(sorted({attempt.machine for attempt in of_version}))
        lines += [f"Version {version} was tested on {dates}, on {machines}.", ""]
    lines += [table.heading, "|---|---|---|"]
    for step in table.steps:
        latest = results.latest(step)
        cell = results.describe(step).replace("|", r"\|")
        if latest is None or not latest.passed:
            cell = f"**{cell}**"
        if latest is not None and latest.version != version:
            cell += f" (on {latest.version})"
        lines.append(f"| {step.description} | `{step.name}` | {cell} |")
    return "\n".join(lines) + "\n\n"


def write_table(root: Path, table: Table, results: Results) -> None:
    """Replace the text between a page's markers."""
    page = root / table.page
    before, after = _PLACE.split(page.read_text(), maxsplit=1)
    page.write_text(before + render(table, results) + after)


if __name__ == "__main__":
    for each in TABLES:
        write_table(ROOT, each, Results(ROOT))
