"""Finds what a step needs and this machine or checkout lacks. The make targets install the Python packages."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable

from tests.bench.coordination.servers import ZOOKEEPER_JAR
from tests.support.databases import PostgreSQL
from tests.tools.release_check.fingerprint import git
from tests.tools.release_check.step import PRODUCT, ROOT, Step

_CONDITIONS: dict[str, tuple[str, Callable[[], bool]]] = {
    "root": ("the rights of root", lambda: os.geteuid() == 0),
    "history": (
        "the earlier releases (git fetch --unshallow)",
        lambda: git(ROOT, "rev-parse", "--is-shallow-repository") == "false",
    ),
    "commit": (
        "a commit of your changes to the product",
        lambda: not git(ROOT, "status", "--porcelain", "--", *PRODUCT),
    ),
    "postgres": ("PostgreSQL", lambda: PostgreSQL.program() is not None),
    "zookeeper": (str(ZOOKEEPER_JAR), ZOOKEEPER_JAR.exists),
}
"""The description and the check of each need that is not simply the name of a program."""


def _describe_if_missing(need: str) -> str | None:
    if need in _CONDITIONS:
        description, holds = _CONDITIONS[need]
        return None if holds() else description
    path = os.pathsep.join([os.environ["PATH"], "/usr/sbin", "/lib/systemd"])
    return None if shutil.which(need, path=path) else f"the program {need}"


def missing(steps: Iterable[Step]) -> dict[str, list[str]]:
    """Return each missing thing with the names of the steps that need it."""
    found: dict[str, list[str]] = {}
    for step in steps:
        for need in step.needs:
            if description := _describe_if_missing(need):
                found.setdefault(description, []).append(step.name)
    return found
