"""Which commit this program was made from. The build runs this file too, so it imports nothing of the package."""

from __future__ import annotations

import subprocess
from pathlib import Path

STAMP = "commit.txt"
"""Beside this file in a package that was built from a checkout."""


def commit() -> str:
    """Return the commit's short id, with ``-dirty`` if tracked files differed from it; empty if it is unknown."""
    package = Path(__file__).resolve().parent
    if (package / STAMP).exists():
        return (package / STAMP).read_text().strip()
    if not (package.parent / ".git").exists():  # git would look further up, and find the project that uses this one
        return ""
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    try:
        return subprocess.run(command, cwd=package, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):  # no git, or another user's checkout
        return ""
