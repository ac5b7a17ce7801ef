"""``make campaign`` and ``make bench`` run the catalog's commands, with make's variables as their options."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from itertools import pairwise

import pytest

from tests.campaigns.__main__ import CHOICES, commands, main, run
from tests.campaigns.catalog import BENCHMARKS, CAMPAIGNS, STEPS
from tests.support.platforms import needs_linux
from tests.tools.release_check.step import ROOT, ByHand, Step, split_command


@pytest.mark.parametrize(
    ("target", "name", "variables", "expected"),
    [
        ("campaign", "model", {"SEEDS": "40", "SCENARIO": "tasks"}, "engine_model --seeds 40 --jobs 2 tasks"),
        ("campaign", "storage-soak", {"BUDGET_MIB": "8"}, "storage_soak --budget-mib 8"),
        ("campaign", "chaos", {}, "chaos --tokens simple"),
        ("campaign", "chaos", {"TOKENS": ""}, "chaos"),
        ("campaign", "network", {"ONLY": "nat loss"}, "network --only nat loss"),
        ("bench", "cluster", {"ONLY": "hot reload"}, "cluster --only 'hot reload'"),
    ],
)
def test_variables_become_options(target: str, name: str, variables: dict[str, str], expected: str) -> None:
    [command] = commands(CHOICES[target][name], variables)
    assert shlex.join(command).endswith(f".{expected}")


def test_packages_are_installed_first_and_later_commands_get_no_options() -> None:
    step = Step("name", "", "first", by_hand=ByHand(then=("env A=1 python second",), packages="-e .[fuzz]"))
    assert commands(step, {"SEED": "7"}) == [
        [sys.executable, ".ci/install.py", "-e", ".[fuzz]"],
        ["first", "--seed", "7"],
        ["env", "A=1", sys.executable, "second"],
    ]


@pytest.mark.processes
def test_a_failed_command_ends_the_step() -> None:
    step = Step("name", "", "python -c 'exit(3)'", by_hand=ByHand(then=("absent-program",)))
    with pytest.raises(SystemExit, match=r"^3$"):
        run(step, {})


@pytest.mark.parametrize(("name", "status"), [("list", 0), ("misspelt", 1)])
def test_any_other_name_prints_the_list(capsys: pytest.CaptureFixture[str], name: str, status: int) -> None:
    assert main("bench", name) == status
    assert "\n  peers " in capsys.readouterr().out


def test_every_command_names_an_existing_module() -> None:
    steps = [*STEPS, *CAMPAIGNS, *BENCHMARKS]
    lines = [command for step in steps for command in [split_command(step.command), *commands(step, {})]]
    modules = {word for line in lines for flag, word in pairwise(line) if flag == "-m"} - {"pytest"}
    paths = [ROOT / module.replace(".", "/") for module in modules]
    assert [path for path in paths if not (path.with_suffix(".py").exists() or (path / "__main__.py").exists())] == []


@pytest.mark.processes
@needs_linux("make")
def test_make_passes_on_only_the_variables_of_its_command_line() -> None:
    environment = {"PATH": os.environ["PATH"], "SEEDS": "1"}
    command = ["make", "--dry-run", "campaign", "NAME=trust", "ONLY=chaos wagtail", "PYTHON=python3"]
    output = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    assert output.endswith(" -m tests.campaigns campaign trust 'ONLY=chaos wagtail'\n")
