"""One check that a release requires."""

from __future__ import annotations

import shlex
import sys
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

PRODUCT = ("kvserver", "recipes", "pyproject.toml", ".ci/constraints.txt")
"""The inputs of the long steps. They leave out the tests and the manual, so that a correction there is cheap."""

EVERYTHING = (".",)


class Lane(Enum):
    """``ALONE`` runs first. The other lanes then run in parallel, each with one step at a time."""

    ALONE = auto()
    """The step uses all cores or measures time, so nothing runs beside it."""
    BUSY = auto()
    """The step runs in real time, under load."""
    WAITING = auto()
    """The step runs in real time, and mostly waits for timers."""
    SIMULATED = auto()
    """The step runs in virtual time, and therefore at the lowest priority."""


@dataclass(frozen=True)
class Step:
    """A command that must exit with 0.

    Attributes:
        description: What a pass shows. The manual's tables quote it.
        needs: Names from ``requirements.py``. Without these, the command would fail or would silently test less.
        inputs: A change in these paths makes an earlier pass stale.
        expected_skips: Patterns for the reasons to skip a test in this step, besides those in ``verdict.py``.
        prints_result: Whether the output must have a campaign's summary or pytest's count of passed tests.
        timeout_seconds: This only ends a step that hangs. A simulation can wait for the CPU for most of an hour.
    """

    name: str
    description: str
    command: str
    lane: Lane = Lane.ALONE
    needs: tuple[str, ...] = ()
    inputs: tuple[str, ...] = PRODUCT
    expected_skips: tuple[str, ...] = ()
    prints_result: bool = True
    timeout_seconds: float = 7200

    @property
    def arguments(self) -> list[str]:
        """The command's words, with the running interpreter in place of ``python``."""
        program, *rest = shlex.split(self.command)
        return [sys.executable if program == "python" else program, *rest]
