"""A small checkout for the tests of the mutation campaign and of ``make test-changed``."""

from __future__ import annotations

from pathlib import Path

from tests.campaigns.mutation import line_index, outcomes
from tests.campaigns.mutation.areas import ROOT
from tests.campaigns.mutation.workspace import Workspace
from tests.tools.release_check.fingerprint import git

GATE = "recipes/gate.py"

GATE_SOURCE = '''"""A gate."""
from __future__ import annotations


def divide(number):
    """Return the inverse."""
    try:
        return 1 / number
    except ZeroDivisionError:
        return 0


def sign(number):
    if number > 0:
        return 1
    return -1
'''

GATE_TESTS = {
    "tests/recipes/test_divide.py": """
from recipes.gate import divide

def test_one():
    assert divide(1) == 1

def test_zero():
    assert divide(0) == 0

def test_failure():
    assert divide(2) == 2
""",
    "tests/recipes/test_sign.py": """
import subprocess, sys

def test_killed_child():
    program = "import os; from recipes.gate import sign; sign(1); os.kill(os.getpid(), 9)"
    assert subprocess.run([sys.executable, "-c", program]).returncode == -9
""",
}


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def commit(root: Path, files: dict[str, str]) -> str:
    """Write and commit some files, and return the commit's hash."""
    write(root, files)
    git(root, "init", "-q")
    git(root, "add", ".")
    git(root, "-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "--allow-empty", "-qm", "Change")
    return git(root, "rev-parse", "HEAD")


def sample_workspace(tmp_path, monkeypatch) -> Workspace:
    """Return a workspace with a product of one module, its tests, and the campaign's plugins."""
    checkout = tmp_path / "checkout"
    plugins = ["__init__", "support/suites", "campaigns/mutation/recorder", "campaigns/mutation/selector"]
    plugins.append("tools/changed_tests/plugin")
    write(checkout, {f"tests/{name}.py": (ROOT / f"tests/{name}.py").read_text() for name in plugins})
    supervisor = "import os, sys; os.execv(sys.argv[1], sys.argv[1:])"
    write(checkout, {"tests/tools/release_check/supervisor.py": supervisor, "pyproject.toml": ""})
    write(checkout, {"tests/conftest.py": 'pytest_plugins = ["tests.support.suites"]'})
    write(checkout, {"recipes/__init__.py": "", GATE: GATE_SOURCE, **GATE_TESTS})
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "pytest_timeout")
    monkeypatch.setattr("tests.campaigns.mutation.workspace.ROOT", checkout)
    monkeypatch.setattr("tests.campaigns.mutation.workspace.HOME", tmp_path)
    monkeypatch.setattr("tests.campaigns.mutation.workspace._COPIED", ("recipes", "tests"))
    monkeypatch.setattr(line_index, "STORED", tmp_path / "records")
    monkeypatch.setattr(outcomes, "STORED", tmp_path / "outcomes")
    return Workspace(0)
