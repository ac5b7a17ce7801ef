"""Chooses the tests for a change, and notes the parts of the change that the index does not cover."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cache
from itertools import compress
from pathlib import Path, PurePosixPath

from tests.campaigns.mutation.areas import PACKAGES, product_modules
from tests.campaigns.mutation.changes import changed_files
from tests.campaigns.mutation.line_index import distance, marks_of, outdated_marks, read_layout, read_record
from tests.campaigns.mutation.probes import Probes
from tests.tools.changed_tests.differences import Differences
from tests.tools.release_check.fingerprint import git


@dataclass
class Selection:
    """The tests for a change.

    Attributes:
        tests: The node ids to run in each file, with their recorded seconds if they passed. A file's own name stands
            for all its tests.
        distances: For each of those files, 0 if it was edited or is named after a changed module, 1 if it tests that
            module's package, and otherwise 2.
        stale: The test files whose records are missing, or describe code that has changed in another way since.
        unmapped: A sentence about each change whose tests the index does not know.
    """

    tests: dict[str, dict[str, float | None]] = field(default_factory=dict)
    distances: dict[str, int] = field(default_factory=dict)
    stale: list[str] = field(default_factory=list)
    unmapped: list[str] = field(default_factory=list)


def select(root: Path, base: str, indexed_files: list[str]) -> Selection:
    """Return the tests of the main suite that can notice how a checkout differs from the commit ``base``."""
    changed = changed_files(root, base)
    present = set(product_modules(root))
    old_files = set(git(root, "ls-tree", "-r", "--name-only", base, "--", *PACKAGES).splitlines())
    deleted = {file for file in old_files if file.endswith(".py") and not (root / file).exists()}
    modules = [file for file in changed if file in present or file in deleted]
    differences = Differences()
    for module in modules:
        old_source = git(root, "show", f"{base}:{module}") if module in old_files else ""
        new_source = (root / module).read_text(encoding="utf-8") if module in present else ""
        differences.add(module, old_source, new_source)

    selection = _look_up(root, differences, indexed_files)
    for file in selection.tests:
        selection.distances[file] = min((distance(file, module) for module in modules), default=2)
    for file in changed:
        if file.startswith("tests/") and PurePosixPath(file).match("test_*.py"):
            for user in _users_of(root, file, indexed_files):
                selection.tests[user] = {user: None}
                selection.distances[user] = 0
        elif file not in modules:
            selection.unmapped.append(f"{file} is not in the index.")
    for module in sorted(differences.modules):
        selection.unmapped.append(f"{module} differs outside its existing functions. Only its functions' tests run.")
    return selection


def _users_of(root: Path, test_file: str, candidates: list[str]) -> list[str]:
    """Return an edited test file, unless it was deleted, and the test files that import from it."""
    statement = f"from {test_file.removesuffix('.py').replace('/', '.')} import"
    importers = [file for file in candidates if statement in (root / file).read_text(encoding="utf-8")]
    return [test_file, *importers] if (root / test_file).exists() else importers


def _look_up(root: Path, differences: Differences, files: list[str]) -> Selection:
    known = {probe.name for probe in Probes(root).all}.union(differences.probes)
    names_of = cache(read_layout)

    @cache
    def masks(layout: str) -> tuple[int, int]:
        """Return two masks: the probes that the change affects, and the probes that neither version has."""
        return int.from_bytes(bytes(map(differences.affects, names_of(layout)))), outdated_marks(layout, known)

    selection = Selection()
    reached_functions = set()
    for file in files:
        record = read_record(root, file)
        if record is None:
            selection.tests[file] = {file: None}
            selection.stale.append(file)
            continue
        affected, unknown = masks(record["layout"])
        reached = 0
        for node_id, test in record["tests"].items():
            if test["is_slow"]:
                continue
            marks = int.from_bytes(marks_of(test))
            reached |= marks
            # A test that failed during the recording may have stopped before it reached the change.
            if marks & affected or not test["passed"]:
                selection.tests.setdefault(file, {})[node_id] = test["seconds"] if test["passed"] else None
        if reached & unknown:
            selection.stale.append(file)
        names = names_of(record["layout"])
        reached_names = compress(names, (reached & affected).to_bytes(len(names)))
        reached_functions.update(name.partition(" ")[0] for name in reached_names)
    for function in sorted(differences.functions - reached_functions):
        selection.unmapped.append(f"No recorded test executes the change in {function}.")
    return selection
