"""Identifies the code that a step executes by its contents, so that a result also counts in another clone.

A step depends on its declared inputs, and on all that its program imports. Within those files, only what can change
the step's behaviour counts:

- A Python file counts by its syntax tree and its doctests. A page counts by its code, and by the headings and comments
  that tell tests how to run that code. Rewording therefore repeats only the steps that read prose.
- Of the server's limits, only those count that the step's code names. The version number does not count, because the
  server only reports it. A step that declares either file as an input depends on all of that file.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
from pathlib import Path

from tests.tools.release_check.imports import files_of_program
from tests.tools.release_check.step import Step
from tests.tools.release_check.syntax import executable_form, named_constants

RESULTS_FILE = "tests/tools/release_check/results.json"

_CONSTANTS = {"kvserver/limits.py", "kvserver/__init__.py"}
"""Nearly every part of the server imports these files, and uses few of their constants."""

_MEASURED = re.compile(rb"^<!-- (bench [a-z-]+|\w+ results) -->$.*?^<!-- end -->$", re.DOTALL | re.MULTILINE)
_EXECUTED = re.compile(rb"^ *```.*?^ *```$|`[^`]+`|<!--.*?-->|^#[^\n]*", re.DOTALL | re.MULTILINE)
"""A page's code blocks, inline code, comments and headings."""


def git(root: Path, *arguments: str) -> str:
    """Return the output of a git command."""
    return subprocess.check_output(["git", *arguments], cwd=root, text=True).strip()


def _listed(root: Path, *paths: str) -> set[str]:
    """Return the files that match these pathspecs of git, whether or not they are committed."""
    listing = git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *paths)
    return {name for name in listing.split("\0") if name != RESULTS_FILE and (root / name).is_file()}


def _content(root: Path, name: str, *, with_prose: bool) -> bytes:
    """Return the part of a file that counts.

    The tables that steps write never count. Otherwise each step would make the earlier ones stale.
    """
    content = (root / name).read_bytes()
    if name.endswith(".md"):
        written_by_hand = _MEASURED.sub(b"", content)
        return written_by_hand if with_prose else b"\n".join(_EXECUTED.findall(written_by_hand))
    if name.endswith(".py") and not with_prose:
        return executable_form(name, content)
    return content


def _digest(contents: dict[str, bytes]) -> str:
    digest = hashlib.sha256()
    for name, content in sorted(contents.items()):
        digest.update(f"{name}\0{len(content)}\0".encode() + content)
    return digest.hexdigest()[:16]


def fingerprint(root: Path, paths: tuple[str, ...]) -> str:
    """Return a hash of the files below these paths, including their prose."""
    return _digest({name: _content(root, name, with_prose=True) for name in _listed(root, *paths)})


def files_of_step(root: Path, step: Step) -> tuple[set[str], set[str]]:
    """Return the files that a step declares, and the further files that its program imports."""
    declared = _listed(root, *step.inputs) if step.inputs else set()
    program = re.match(r"python -m (\S+)", step.command)
    imported = files_of_program(root, program[1], _listed(root, ".")) if program else set()
    return declared, imported - declared


def fingerprint_of_step(root: Path, step: Step) -> str:
    """Return a hash that changes whenever the step's result could."""
    declared, imported = files_of_step(root, step)
    whole = declared | (imported - _CONSTANTS)
    contents = {name: _content(root, name, with_prose=step.reads_prose) for name in whole}
    if partly_used := imported & _CONSTANTS:
        words = set(re.findall(r"\w+", b" ".join(contents.values()).decode(errors="replace")))
        words.discard("__version__")
        contents |= {name: named_constants((root / name).read_bytes(), words) for name in partly_used}
    return _digest(contents)
