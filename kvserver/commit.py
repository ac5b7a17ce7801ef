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
    # Run git only in this project's own checkout. Elsewhere, git would search upwards and report an enclosing project's
    # commit.
    if not (package.parent / ".git").exists():
        return ""
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    try:
        return subprocess.run(command, cwd=package, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        # Git may not be installed, or may refuse to read a checkout that another user owns.
        return ""
