"""One entry of the catalog: a check that a release requires, a campaign or a benchmark."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

DEPENDENCIES = (".ci/constraints.txt",)
"""The inputs of a step that starts no server, and executes only what it imports."""

SERVER = (*DEPENDENCIES, "kvserver", ":!kvserver/__init__.py")
"""The inputs of a step that starts servers, but does not use the recipes. The version number is left out."""

PRODUCT = (*DEPENDENCIES, "kvserver", "recipes", "pyproject.toml")
"""The inputs of a step that can execute any part of the product."""

EVERYTHING = (".",)


class Stage(Enum):
    """A release check starts a stage only when all steps of the earlier stages have passed on the present code."""

    QUICK = auto()
    """Lint, the main suite, and other checks that take minutes."""
    SUITES = auto()
    """All other pytest suites, on every Python and platform."""
    CAMPAIGNS = auto()
    """The campaigns and benchmarks."""


class Lane(Enum):
    """Within a stage, ``ALONE`` runs first. The other lanes then run in parallel, each with one step at a time."""

    ALONE = auto()
    """The step uses all cores or measures time, so nothing runs beside it."""
    BUSY = auto()
    """The step runs in real time, under load."""
    WAITING = auto()
    """The step runs in real time, and mostly waits for timers."""
    SIMULATED = auto()
    """The step runs in virtual time, and therefore at the lowest priority."""


@dataclass(frozen=True)
class ByHand:
    """How ``make campaign`` or ``make bench`` runs a step.

    A variable on make's command line becomes the option of the same name, so ``BUDGET_MIB=8`` adds ``--budget-mib 8``.

    Attributes:
        command: Replaces the step's command, which may have the size, the seed and the output files of a release.
        hint: What the list of names adds to the step's description, such as useful variables.
        defaults: The values of variables that are not given. An empty value omits the option.
        templates: The arguments for those variables that have no option of their name. ``{}`` stands for the value.
        then: Further commands, which get no options.
        packages: The arguments of pip that install what ``make venv`` does not.
    """

    command: str = ""
    hint: str = ""
    defaults: Mapping[str, str] = field(default_factory=dict)
    templates: Mapping[str, str] = field(default_factory=dict)
    then: tuple[str, ...] = ()
    packages: str = ""


@dataclass(frozen=True)
class Step:
    """A command that must exit with 0.

    Attributes:
        description: What a pass shows. The manual's tables quote it.
        needs: Names from ``requirements.py``. Without these, the command would fail or would silently test less.
        inputs: Pathspecs of git for what the step executes or reads, besides the imports of a ``python -m`` command.
            A change in any of these files makes an earlier pass stale.
        reads_prose: Whether a change of only comments, docstrings or the text of a page does that too.
        expected_skips: Patterns for the reasons to skip a test in this step, besides those in ``verdict.py``.
        prints_result: Whether the output must have a campaign's summary or pytest's count of passed tests.
        timeout_seconds: This only ends a step that hangs. A simulation can wait for the CPU for most of an hour.
    """

    name: str
    description: str
    command: str
    lane: Lane = Lane.ALONE
    stage: Stage = Stage.CAMPAIGNS
    needs: tuple[str, ...] = ()
    inputs: tuple[str, ...] = PRODUCT
    reads_prose: bool = False
    expected_skips: tuple[str, ...] = ()
    prints_result: bool = True
    timeout_seconds: float = 7200
    by_hand: ByHand = field(default_factory=ByHand)


def split_command(command: str) -> list[str]:
    """Return a command's words, with the running interpreter in place of ``python``."""
    return [sys.executable if word == "python" else word for word in shlex.split(command)]
