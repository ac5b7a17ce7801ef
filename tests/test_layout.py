"""The conventions of the source tree."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]

MODULES = [path.relative_to(ROOT) for top in ("kvserver", "recipes") for path in (ROOT / top).rglob("*.py")]

IMPORTED_BY_USERS = re.compile(r"kvserver|recipes(/sync|/testing|/integrations(/[a-z]\w*)*)?")

WITHOUT_OWN_DESIGN = re.compile(r"recipes/sync/|/management|/migrations")
"""These packages are generated, or Django prescribes their contents."""

IMPORT_FROM_TESTS = re.compile(r"^ *(?:from|import) (?:tests\b|\.)[^(#\n]*(?:\([^)]*\))?", re.MULTILINE)
"""Matches a whole import statement, also in a function or in the text of a program."""


def test_underscores_appear_only_in_folders_that_users_import_from():
    private = {path for module in MODULES for path in (module, *module.parents) if re.match("_[a-z]", path.name)}
    assert Path("recipes/_runtime") in private
    assert {path for path in private if not IMPORTED_BY_USERS.fullmatch(path.parent.as_posix())} == set()


def test_each_package_names_an_existing_file_to_read_first():
    wrong = []
    for module in MODULES:
        if module.name == "__init__.py" and not WITHOUT_OWN_DESIGN.search(module.parent.as_posix()):
            first = re.search(r"[Ss]tart with ``(.+?)``", (ROOT / module).read_text("utf-8"))
            if first is None or not (ROOT / module.parent / first[1]).is_file():
                wrong.append(module)
    assert wrong == []


def test_no_module_imports_a_test_file():
    offenders = [
        f"{path.relative_to(ROOT)}: {statement}"
        for path in (ROOT / "tests").rglob("*.py")
        for statement in IMPORT_FROM_TESTS.findall(path.read_text("utf-8"))
        if re.search(r"\btest_", statement)
    ]
    assert offenders == [], "move the shared code into a helper module beside the tests"
