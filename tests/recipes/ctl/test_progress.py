"""ProgressLine: silent for two seconds, then a line that a terminal overwrites, or now and then one in a log."""

from __future__ import annotations

import io

import pytest

from recipes.ctl.command_tree import build
from recipes.ctl.core import progress
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.progress import ProgressLine


class Errors(io.BytesIO):
    """Standard error, perhaps a terminal."""

    terminal = False

    def isatty(self) -> bool:
        """Return whether it is one."""
        return self.terminal


@pytest.mark.parametrize(
    ("terminal", "wanted"),
    [
        (True, "\r\x1b[Ksaved 30 B of 100 B (30%)\r\x1b[Ksaved 40 B of 100 B (40%)\r\x1b[K"),
        (False, "saved 30 B of 100 B (30%)\nsaved 99 B of 100 B (99%)\n"),
    ],
)
def test_kvctl_progress_indicator_appears_only_after_two_seconds(
    monkeypatch: pytest.MonkeyPatch, terminal: bool, wanted: str
) -> None:
    now = 100.0
    monkeypatch.setattr(progress.time, "monotonic", lambda: now)
    errors = Errors()
    errors.terminal = terminal
    command = build()
    told = ProgressLine(
        Invocation(command, command.flag_set(), [], [], (io.BytesIO(), io.BytesIO(), errors), {}), "saved"
    )
    steps = [(100.5, 10), (101.9, 20), (102.0, 30), (102.1, 35), (102.3, 40)] + ([] if terminal else [(112.5, 99)])
    for now, done in steps:  # noqa: B007 - the clock reads it
        told(done, 100)
    told.end()
    assert errors.getvalue().decode() == wanted
