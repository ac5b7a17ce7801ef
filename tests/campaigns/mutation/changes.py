"""Asks git which lines of the product have changed since a commit, and which tests were written with a line."""

from __future__ import annotations

import re
import subprocess
from collections import defaultdict
from pathlib import Path

from tests.campaigns.mutation.areas import PACKAGES, product_modules
from tests.tools.release_check.fingerprint import git

_HUNK = re.compile(r"@@ -\S+ \+(?P<start>\d+)(,(?P<count>\d+))? @@")

# Explicit options override the user's configuration of git, which could change the output's format.
_DIFF = (
    "diff",
    "--unified=0",
    "--inter-hunk-context=0",
    "--find-renames",
    "--no-prefix",
    "--no-color",
    "--no-ext-diff",
)


def merge_base(root: Path, commit: str) -> str:
    """Return the newest commit that the checkout has in common with ``commit``."""
    try:
        return git(root, "merge-base", commit, "HEAD")
    except subprocess.CalledProcessError:
        raise SystemExit(f"git cannot compare with {commit!r}. Name a commit that this clone has.") from None


def changed_files(root: Path, base: str, *paths: str) -> list[str]:
    """Return the files that were added, edited or deleted since a commit, whether or not that is committed."""
    return [
        *git(root, "diff", "--name-only", "--no-renames", base, "--", *paths).splitlines(),
        *_untracked(root, *paths),
    ]


def changed_lines(root: Path, commit: str) -> dict[str, set[int]]:
    """Return the numbers of each module's new and edited lines, whether or not they are committed.

    If ``commit`` is on a branch that has moved on, its later changes do not count.
    """
    diff = git(root, *_DIFF, merge_base(root, commit), "--", *PACKAGES)
    lines: dict[str, set[int]] = defaultdict(set)
    path = ""
    for row in diff.split("\n"):
        if row.startswith("+++ "):
            path = row.removeprefix("+++ ")
        elif hunk := _HUNK.match(row):
            start = int(hunk["start"])
            lines[path].update(range(start, start + int(hunk["count"] or 1)))
    for path in _untracked(root, *PACKAGES):
        lines[path].update(range(1, (root / path).read_bytes().count(b"\n") + 2))
    return {module: lines[module] for module in product_modules(root) if lines[module]}


def files_written_with(root: Path, module: str, lines: range) -> frozenset[str]:
    """Return the files in ``tests`` that were changed by the same commits as some lines, or are not committed yet."""
    files = changed_files(root, "HEAD", "tests")
    if not _untracked(root, module):
        blame = git(root, "blame", "--porcelain", f"-L{lines[0]},{lines[-1]}", "--", module)
        commits = set(re.findall(r"^([0-9a-f]{40,}) \d", blame, re.MULTILINE))
        # Skip uncommitted lines, for which `git blame` reports a hash of all zeros.
        for commit in (commit for commit in commits if commit.strip("0")):
            files += git(root, "show", "--name-only", "--format=", commit, "--", "tests").splitlines()
    return frozenset(files)


def _untracked(root: Path, *paths: str) -> list[str]:
    return git(root, "ls-files", "--others", "--exclude-standard", "--", *paths).splitlines()
