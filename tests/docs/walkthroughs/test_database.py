"""The tutorial on the outbox and the inbox prints what it shows, and its application is fully typed."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from docs._ext.labelled_blocks import LABELLED
from tests.docs.pages import ROOT
from tests.docs.walkthroughs.walkthrough import MARKS, Walkthrough, with_free_ports

pytestmark = MARKS

PAGE = ROOT / "docs/tutorials/use-a-database.md"


@pytest.mark.only_warnings("group 'loyalty' .* is no longer held")
def test_database_tutorial(tmp_path: Path) -> None:
    # A walkthrough raises the command timeout to a minute. The tutorial's first uvicorn process has to time out, so it
    # runs with the default.
    page = PAGE.read_text().replace("$ uvicorn", "$ env -u KVCTL_COMMAND_TIMEOUT uvicorn", 1)
    with closing(Walkthrough(tmp_path)) as reader:
        reader.read(with_free_ports(page))
        reader.finish()


def test_every_version_of_the_application_passes_strict_mypy(tmp_path: Path) -> None:
    files: list[Path] = []
    for block in LABELLED.finditer(PAGE.read_text()):
        if block["language"] == "python":
            file = tmp_path / block["label"]
            # The page has several versions of this file. Each can get another name, because no file imports it.
            while file in files:
                file = file.with_stem(f"{file.stem}_next")
            file.write_text(block["code"])
            files.append(file)
    # mypy runs in the repository's root, so that it reuses the cache of `make lint`.
    command = [sys.executable, "-m", "mypy", "--strict", *files]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
