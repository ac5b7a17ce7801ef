"""The git commit that this package was built from. The build runs this file, so it must not import the package."""

from __future__ import annotations

import subprocess
from pathlib import Path

STAMP = "commit.txt"
"""The file that holds the commit ID in a package built from a checkout."""


def commit() -> str:
    """Return the short commit ID, with ``-dirty`` if tracked files were modified, or "" if unknown."""
    package = Path(__file__).resolve().parent
    if (package / STAMP).exists():
        return (package / STAMP).read_text().strip()
    if not (package.parent / ".git").exists():  # git would search upwards and find the enclosing project
        return ""
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    try:
        return subprocess.run(command, cwd=package, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):  # no git, or another user's checkout
        return ""
