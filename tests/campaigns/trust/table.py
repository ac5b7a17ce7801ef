"""The stored results, each with the run that produced it, and their table."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path

from tests.campaigns.trust.catalog import Campaign
from tests.campaigns.trust.runner import Result

TABLE = re.compile(r"(?<=<!-- campaign results -->\n).*?(?=<!-- end -->)", re.DOTALL)


@dataclass
class Run:
    """One invocation. Results are keyed by command, so a resized campaign does not inherit one."""

    version: str
    commit: str
    date: str
    machine: str
    seconds: int = 0
    results: dict[str, Result] = field(default_factory=dict)

    def __str__(self) -> str:
        duration = f"{self.seconds // 60} min {self.seconds % 60} s"
        return f"Version {self.version}, commit {self.commit}, on {self.date}: {duration} on {self.machine}."


def load(path: Path, campaigns: list[Campaign]) -> list[Run]:
    """Return the stored runs, with only the results of these campaigns."""
    commands = {campaign.command for campaign in campaigns}
    runs = []
    for stored in json.loads(path.read_text()):
        results = {
            command: Result(**result) for command, result in stored.pop("results").items() if command in commands
        }
        if results:
            runs.append(Run(**stored, results=results))
    return runs


def save(path: Path, runs: list[Run]) -> None:
    """Store the runs for a later ``--only``."""
    path.write_text(json.dumps([asdict(run) for run in runs], indent=2) + "\n")


def render(campaigns: list[Campaign], runs: list[Run]) -> str:
    """Return the runs and the table in Markdown. With several runs, each result names its own."""
    runs = [run for run in runs if run.results]
    lines = [""]
    cells = {}
    for number, run in enumerate(runs, 1):
        label, reference = (f"Run {number}. ", f" (run {number})") if len(runs) > 1 else ("", "")
        lines += [f"{label}{run}", ""]
        for command, result in run.results.items():
            text = result.text.replace("|", r"\|")
            cells[command] = (text if result.passed else f"**{text}**") + reference
    lines += ["| guarantee | command | result |", "|---|---|---|"]
    for campaign in campaigns:
        lines.append(f"| {campaign.guarantee} | `{campaign.command}` | {cells.get(campaign.command, '**not run**')} |")
    return "\n".join(lines) + "\n\n"


def write_table(page: Path, table: str) -> None:
    """Replace the text between the page's markers."""
    before, after = TABLE.split(page.read_text(), maxsplit=1)
    page.write_text(before + table + after)
