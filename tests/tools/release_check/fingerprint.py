"""Identifies the code that a step has tested by its contents, so that a result also counts in another clone.

The quick steps depend on every file, and most long ones on the product. The server's simulations, ``replicas`` and
``fuzz`` ignore ``recipes/``. ``raft`` depends only on what it imports, so a new version number does not repeat it.
Python files count by their syntax trees and doctests, so rewording a comment or a docstring repeats only ``lint``,
``docs``, ``proxies`` and ``test``.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
from pathlib import Path

from tests.tools.release_check.syntax import executable_form

RESULTS_FILE = "tests/tools/release_check/results.json"

_MEASURED = re.compile(rb"^<!-- (bench [a-z-]+|\w+ results) -->$.*?^<!-- end -->$", re.DOTALL | re.MULTILINE)


def git(root: Path, *arguments: str) -> str:
    """Return the output of a git command."""
    return subprocess.check_output(["git", *arguments], cwd=root, text=True).strip()


def fingerprint(root: Path, inputs: tuple[str, ...], *, with_docstrings: bool = False) -> str:
    """Return a hash of the files below these paths, whether or not they are committed.

    The results and tables that steps write do not count. Otherwise each step would make the earlier ones stale.

    Args:
        with_docstrings: Whether the docstrings, comments and layout of Python files count too.
    """
    listing = git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *inputs)
    digest = hashlib.sha256()
    for name in sorted(listing.split("\0")):
        path = root / name
        if name == RESULTS_FILE or not path.is_file():
            continue
        content = path.read_bytes()
        if path.suffix == ".md":
            content = _MEASURED.sub(b"", content)
        elif path.suffix == ".py" and not with_docstrings:
            content = executable_form(name, content)
        digest.update(f"{name}\0{len(content)}\0".encode() + content)
    return digest.hexdigest()[:16]
