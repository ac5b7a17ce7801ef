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


def _origin(version: str, runs: list[Run]) -> str:
    """Return the sentence that says when and where a version was tested. The stored results name the commits."""
    dates = " and ".join(dict.fromkeys(run.date for run in runs))
    machines = " and on ".join(dict.fromkeys(run.machine for run in runs))
    return f"Version {version} was tested on {dates}, on {machines}."


def render(campaigns: list[Campaign], runs: list[Run]) -> str:
    """Return the tested versions and the table in Markdown. With several versions, each result names its own."""
    runs_by_version: dict[str, list[Run]] = {}
    for run in runs:
        if run.results:
            runs_by_version.setdefault(run.version, []).append(run)
    lines = [""]
    for version, its_runs in runs_by_version.items():
        lines += [_origin(version, its_runs), ""]
    cells = {}
    for run in runs:
        attribution = f" (on {run.version})" if len(runs_by_version) > 1 else ""
        for command, result in run.results.items():
            text = result.text.replace("|", r"\|")
            cells[command] = (text if result.passed else f"**{text}**") + attribution
    lines += ["| guarantee | campaign | result |", "|---|---|---|"]
    for campaign in campaigns:
        lines.append(f"| {campaign.guarantee} | `{campaign.name}` | {cells.get(campaign.command, '**not run**')} |")
    return "\n".join(lines) + "\n\n"


def write_table(page: Path, table: str) -> None:
    """Replace the text between the page's markers."""
    before, after = TABLE.split(page.read_text(), maxsplit=1)
    page.write_text(before + table + after)
