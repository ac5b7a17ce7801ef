"""Decides from a step's exit status and output whether it has passed."""

from __future__ import annotations

import re

from tests.campaigns.summary import find_summary
from tests.tools.release_check.step import Step

EXPECTED_SKIPS = (
    # Another command runs these tests.
    "make campaign NAME=(guides|kubernetes)$",
    "runs with python -m tests.platforms windows",
    # These tests apply only to some versions of Python or pydantic, and another step has such a version.
    "eager tasks need Python 3.12",
    "a filter can return a record since Python 3.12",
    "checks the bytecode of Python 3.12 or 3.13",
    "Python itself waits for threads before the finalizers",
    "this pydantic always runs the sources",
    # These variants of parametrized tests never apply.
    "Tornado's client supports no proxy",
)
"""Patterns for the start of a reason to skip a test in any step. A missing program or package is never one."""

_SKIP = re.compile(r"^SKIPPED \[\d+\] \S+: (.*)", re.MULTILINE)
_PASSED = re.compile(r"^(\d+) passed\b.* in [\d.]+s", re.MULTILINE)


def judge(step: Step, status: int, output: str) -> tuple[bool, str]:
    """Return whether a step has passed, and its result or the reason for its failure."""
    if status != 0:
        return False, f"failed with exit status {status}"
    expected = re.compile("|".join(EXPECTED_SKIPS + step.expected_skips))
    if unexpected := {reason for reason in _SKIP.findall(output) if not expected.match(reason)}:
        return False, f"skipped tests unexpectedly: {'; '.join(sorted(unexpected))}"
    if summary := find_summary(output):
        return True, summary
    if count := sum(map(int, _PASSED.findall(output))):
        return True, f"{count:,} tests passed"
    if step.prints_result:
        return False, "skipped: it reported no result"
    return True, "passed"
