"""The tutorial on the outbox and the inbox prints what it shows, and its application is fully typed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from docs._ext.labelled_blocks import LABELLED
from tests.docs.walkthroughs.walkthrough import MARKS, follow
from tests.tools.pages import ROOT

pytestmark = MARKS

PAGE = ROOT / "docs/tutorials/use-a-database.md"


def test_database_tutorial(tmp_path: Path) -> None:
    follow("tutorials/use-a-database.md", tmp_path)


def test_application_passes_strict_mypy(tmp_path: Path) -> None:
    files: list[Path] = []
    for block in LABELLED.finditer(PAGE.read_text()):
        if block["language"] == "python":
            files.append(tmp_path / block["label"])
            files[-1].write_text(block["code"])
    # mypy runs in the repository's root, so that it reuses the cache of `make lint`.
    command = [sys.executable, "-m", "mypy", "--strict", *files]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
