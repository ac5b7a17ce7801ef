"""What the installed package is for other programs: found by type checkers and editors, also when it is editable."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
from recipes.sync import Client, Lock

with Client("127.0.0.1:2379") as kv, Lock(kv, "jobs") as held:
    reveal_type(held.fencing_token)
    held.fencing_tokn
"""


# mypy runs without a cache here, which takes seconds, or minutes on a busy machine.
@pytest.mark.processes
@pytest.mark.release
def test_mypy_finds_the_installed_packages_types_from_outside_the_repository(tmp_path: Path) -> None:
    """An import hook, as an editable install has it without ``package-dir``, is nothing that they run."""
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", f"--cache-dir={tmp_path / 'cache'}", "program.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=110, check=False)
    assert 'Revealed type is "int"' in done.stdout, f"run 'make venv' after a change of pyproject.toml:\n{done.stdout}"
    assert '"HeldLock" has no attribute "fencing_tokn"' in done.stdout
