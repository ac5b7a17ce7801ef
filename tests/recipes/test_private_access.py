"""A package of ``recipes`` uses another through its public names, its ``internals.py`` and the attributes below.

The check has no type information. It reports ``other._name`` if no class in the same package defines ``_name``.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

import recipes

pytestmark = pytest.mark.slow

ROOT = Path(recipes.__file__).parent

CLIENT_ATTRIBUTES = {"_core", "_problems"}
"""Every package may read these."""

READERS = {
    "_cache": {"service"},  # This is an attribute of a configuration or a discovery view.
    "_format": {"ctl"},  # This is an attribute of a configuration store.
    "_free_locks": {"locks"},  # This is an attribute of a client.
    "_full_key": {"locks"},  # This is an attribute of a leased key, such as a contender.
    "_is_acknowledged": {"integrations"},  # The inbox reads this attribute of a job or a delivery.
    "_is_kept": {"jobs", "locks"},  # This is a method of a session.
    "_kept_keys": {"_core"},  # This is an attribute of a session.
    "_listeners": {"locks"},  # This is an attribute of a session.
    "_return_signal": {"integrations", "pubsub"},  # The inbox and batches read this attribute of a job or a delivery.
    "_runtime": {"ctl", "integrations", "testing"},  # This is an attribute of a service.
    "_store": {"integrations", "service"},  # This is an attribute of a queue.
    "_tags": {"ctl", "testing"},  # This is an attribute of a discovery view.
    "_take_buffered": {"sync"},  # This is a method of a subscriber.
    "_views": {"ctl"},  # This is an attribute of a service.
}
"""The other packages that may read an attribute. Its underscore only hides it from applications."""

FOREIGN = {
    "_callbacks",
    "_connections",
    "_deleted",
    "_dirty",
    "_execute",
    "_exit",
    "_fields",
    "_missing_",
    "_new",
    "_replace",
    "_sessions",
    "_transport",
}
"""Attributes of the standard library, httpx, SQLAlchemy and Tornado whose names a class of ours happens to use too."""


def package_of(path: str) -> str:
    """Return the package of a file. The console, its back end and routing are separate from their parents."""
    parts = path.split("/")
    separate = ("ctl/console/", "ctl/inventory/", "ctl/operations/", "discovery/routing/")
    return parts[1] if path.startswith(separate) else parts[0]


def is_own(access: ast.Attribute) -> bool:
    return isinstance(access.value, ast.Name) and access.value.id in ("self", "cls")


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def is_shared_read(access: ast.Attribute, package: str) -> bool:
    is_shared = access.attr in CLIENT_ATTRIBUTES or package in READERS.get(access.attr, ())
    return is_shared and isinstance(access.ctx, ast.Load)


def class_members(definition: ast.ClassDef) -> Iterator[str]:
    for statement in definition.body:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
            yield statement.name
        elif isinstance(statement, ast.AnnAssign):
            yield ast.unparse(statement.target)
        elif isinstance(statement, ast.Assign):
            yield from map(ast.unparse, statement.targets)


def violations(sources: Mapping[str, str]) -> list[str]:
    """Return the accesses to a private attribute that only other packages define, given the source of each path."""
    owners: dict[str, set[str]] = defaultdict(set)
    accesses: list[tuple[str, ast.Attribute]] = []
    for path, source in sources.items():
        package = package_of(path)
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.ClassDef):
                for name in class_members(node):
                    owners[name].add(package)
            elif isinstance(node, ast.Attribute) and is_private(node.attr):
                if not is_own(node) and node.attr not in FOREIGN and not is_shared_read(node, package):
                    accesses.append((path, node))
                elif is_own(node) and isinstance(node.ctx, ast.Store):
                    owners[node.attr].add(package)
    # Other packages also have attributes named _core, but the client's is the one that counts here.
    owners["_core"] = {"client"}

    found = []
    for path, access in accesses:
        # The set is empty for attributes of the standard library and of dependencies.
        packages = owners[access.attr]
        if packages and package_of(path) not in packages:
            found.append(f"{path}:{access.lineno}: {ast.unparse(access)}")
    return found


def test_no_package_accesses_unlisted_private_attributes_of_another() -> None:
    sources = {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in ROOT.rglob("*.py")}
    assert "client/internals.py" in sources
    assert violations(sources) == []


@pytest.mark.parametrize(
    ("path", "source", "is_reported"),
    [
        ("ctl/show.py", "queue._store", True),
        ("ctl/show.py", "queue._hook()", True),
        ("discovery/routing/resolver.py", "self._core = client._core", False),
        ("discovery/routing/resolver.py", "client._core = None", True),
        ("service/task.py", "queue._store", False),
        ("service/task.py", "queue._store = None", True),
        ("service/task.py", "queue._store._hook()", True),
        ("jobs/work.py", "queue._store", False),
        ("ctl/show.py", "sys._getframe()", False),
    ],
)
def test_private_attribute_lint_reports_only_access_across_packages(path: str, source: str, is_reported: bool) -> None:
    queue = "class Queue:\n    def _hook(self):\n        self._store = None"
    assert bool(violations({"jobs/queue.py": queue, path: source})) is is_reported
