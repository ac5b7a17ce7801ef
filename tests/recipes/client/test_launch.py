"""How the output of an embedded server's process becomes the report of its start. The process is simulated."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from kvserver.system.embedded_files import REPORT_MARK
from recipes.client.embedded import launch
from tests.support.waiting import SECONDS_MAX


@pytest.mark.parametrize(
    ("written", "report"),
    [
        (b"a warning of the interpreter\n" + REPORT_MARK, ""),
        (REPORT_MARK + b"the disk is full\n", "the disk is full"),
        (b"Traceback (most recent call last):\nImportError: no module\n", "ImportError: no module"),
        (b"", ""),
    ],
    ids=["ready", "failed", "not loaded", "killed"],
)
def test_report_is_the_cause_of_a_failed_start_and_otherwise_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: bytes, report: str
) -> None:
    reaped = threading.Event()

    def spawn(command: list[str], environment: dict[str, str], lock: int, output: int) -> Callable[[], object]:
        os.write(output, written)
        return reaped.set

    monkeypatch.setattr(launch, "_spawn", spawn)
    started = launch.Launch(str(tmp_path), lock=-1)
    assert reaped.wait(SECONDS_MAX)
    assert started.report == report
