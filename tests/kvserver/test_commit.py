"""``kvserver --version`` tells two builds apart."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from runpy import run_path

import pytest

from kvserver import commit
from kvserver.cli import version_text
from kvserver.errors import TROUBLESHOOTING

ROOT = Path(__file__).parents[2]


def run(directory: Path, *command: str) -> str:
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True).stdout.strip()


def told(root: Path) -> str:
    return str(run_path(str(root / "kvserver/commit.py"))["commit"]())


@pytest.mark.slow
def test_built_package_reports_its_build_commit_and_a_modified_checkout_reports_dirty(tmp_path: Path) -> None:
    (tmp_path / "kvserver").mkdir()
    for name in (
        "pyproject.toml",
        "README.md",
        "LICENSE",
        "kvserver/_build.py",
        "kvserver/__init__.py",
        "kvserver/commit.py",
    ):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / TROUBLESHOOTING).parent.mkdir(parents=True)
    (tmp_path / TROUBLESHOOTING).write_text("the index of messages")
    assert told(tmp_path) == ""
    git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
    for words in ("init", "add .", "commit -m first"):
        run(tmp_path, *git, *words.split())
    first = run(tmp_path, *git, "rev-parse", "--short", "HEAD")
    run(tmp_path, sys.executable, "-c", "import setuptools; setuptools.setup()", "build_py", "--build-lib=built")
    assert (tmp_path / "built/kvserver" / TROUBLESHOOTING).read_text() == "the index of messages"
    (tmp_path / "kvserver/__init__.py").write_text("")
    assert (told(tmp_path / "built"), told(tmp_path)) == (first, f"{first}-dirty")
    (tmp_path / "built/kvserver" / commit.STAMP).unlink()
    assert told(tmp_path / "built") == "", "the repository around an installed package is another project's"


def test_version_shows_the_commit_as_git_sha_like_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit, "commit", lambda: "1234abc")
    assert "\nGit SHA: 1234abc\n" in version_text()
