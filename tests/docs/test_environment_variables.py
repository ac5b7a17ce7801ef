"""The table of environment variables agrees with the code."""

from __future__ import annotations

import re

from recipes._runtime.environment import variables_of
from recipes.client.transport.environment import config_of
from recipes.ctl.command_tree import build
from tests.tools.pages import ROOT

VARIABLE = re.compile(r"\bKVCTL_[A-Z_]*[A-Z]\b")


def documented() -> dict[str, list[str]]:
    """Return each variable in the page's tables, with the other cells of its row."""
    _, text = (ROOT / "docs/kvctl.md").read_text().split("\n## Environment variables\n")
    rows = re.findall(r"(?m)^\|(.*)\|$", text)
    cells = [[cell.strip() for cell in row.split("|")] for row in rows]
    return {variable: rest for names, *rest in cells for variable in VARIABLE.findall(names)}


class RecordingEnvironment(dict[str, str]):
    """An empty environment that remembers the variables that were looked up."""

    def __init__(self) -> None:
        super().__init__()
        self.read: set[str] = set()

    def get(self, name: str, default: str | None = None) -> str | None:
        self.read.add(name)
        return default


def test_tables_list_exactly_the_variables_that_the_code_reads_or_sets() -> None:
    command, _ = build().find(["get"])
    of_flags = {variables_of(flag.name)[0] for flag in command.inherited_flags()}
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "recipes").rglob("*.py"))
    assert documented().keys() == of_flags | set(VARIABLE.findall(source))


def test_table_says_which_variables_a_client_reads() -> None:
    environment = RecordingEnvironment()
    config_of(environment, None)
    read_by_all = {variable for variable, cells in documented().items() if "all" in cells}
    assert read_by_all == set(filter(VARIABLE.fullmatch, environment.read))
