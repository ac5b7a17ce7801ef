"""A pytest plugin that divides the tests between ``make test``, ``make test-slow`` and ``make test-release``.

``--suite`` selects by one function, :func:`suite_of`, so each test is in exactly one suite. The main suite has five
minutes on two cores, which go first to the tests whose failure would cost users most. It needs only Python: a test
there fails if it starts Go, a browser or a program of genuine etcd.

Most tests of the recipes have a variant on kvserver and one on etcd. ``--third`` leaves out two thirds of the
variants on etcd, and two of the three ``COSTLY_GROUPS``, so that CI has time for the rest. It keeps the tests of
guarantees, and the others that ask for the fixture ``etcd``.
"""

from __future__ import annotations

import os
import re
import sys
import zlib
from collections.abc import Generator
from pathlib import Path

import pytest

SUITES = ("main", "slow", "release")

COSTLY_GROUPS = (
    ("tests/docs/walkthroughs/", "tests/recipes/integrations/", "tests/recipes/pairwise/"),
    ("tests/examples/", "tests/recipes/ctl/"),
    (
        "tests/docs/guides/",
        "tests/bench/test_growth.py",
        "tests/compatibility/differential/",
        "tests/recipes/odd_failures/",
        "tests/recipes/sync/",
    ),
)
"""The slow tests in each group cost several minutes of CPU time. Those that check a guarantee run in every third."""

_SLOW_FILE = re.compile(r"^pytestmark = (\[\s*)?pytest\.mark\.slow\b", re.MULTILINE)

_ETCD_VARIANT = re.compile(r"(^|-)(old etcd|etcd|GenuineEtcd)(-|$)")

_FOREIGN_PROGRAMS = frozenset({"go", "chromedriver", "etcd", "etcdctl", "etcdutl"})


def in_release(*values: object) -> object:
    """Return a test's parameters, marked so that this variant runs only in ``make test-release``."""
    return pytest.param(*values, marks=pytest.mark.release)


def is_etcd_variant(item: pytest.Item) -> bool:
    """Return whether a test is the variant of a parametrized test that runs on etcd."""
    return hasattr(item, "callspec") and _ETCD_VARIANT.search(item.callspec.id) is not None


def needs_etcd(item: pytest.Item) -> bool:
    """Return whether a test uses the fixture ``etcd``, or is a variant that runs on etcd."""
    return is_etcd_variant(item) or "etcd" in getattr(item, "fixturenames", ())


def is_in_third(item: pytest.Item, third: int) -> bool:
    """Return whether ``--third`` keeps a test. That depends on its name, but not on which other tests exist."""
    if item.get_closest_marker("guarantee") or not is_slow(item):
        return True
    for number, paths in enumerate(COSTLY_GROUPS):
        if item.nodeid.startswith(paths):
            return number == third
    return not is_etcd_variant(item) or zlib.crc32(item.nodeid.encode()) % 3 == third


def suite_of(item: pytest.Item) -> str:
    """Return the name of a test's suite. ``pyproject.toml`` describes the marks."""
    marks = {mark.name for mark in item.iter_markers()}
    if "release" in marks:
        return "release"
    if needs_etcd(item):
        return "release" if "one_server_suffices" in marks else "slow"
    return "slow" if "slow" in marks and "guarantee" not in marks else "main"


def is_slow(item: pytest.Item) -> bool:
    """Return whether a test is outside the main suite."""
    return suite_of(item) != "main"


class ForeignProgramGuard:
    """Fails a test of the main suite when it starts a program that only the slow suite may need."""

    def __init__(self) -> None:
        self._in_test = False

    def audit(self, event: str, arguments: tuple[object, ...]) -> None:
        """Abort the start of such a program."""
        if event != "subprocess.Popen" or not self._in_test or arguments[0] is None:
            return
        program = Path(os.fsdecode(arguments[0])).stem
        if program in _FOREIGN_PROGRAMS:
            pytest.fail(f"make test must not need {program}: mark the test slow")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        """Guard setup, call and teardown."""
        self._in_test = True
        try:
            return (yield)
        finally:
            self._in_test = False


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=SUITES, help="only the tests of make test, test-slow or test-release")
    parser.addoption(
        "--third", type=int, choices=range(3), help="only this third of the etcd variants and costly tests"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("suite") == "main":
        guard = ForeignProgramGuard()
        sys.addaudithook(guard.audit)
        config.pluginmanager.register(guard)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare the main suite the import of files that have only slow tests."""
    if config.getoption("suite") != "main" or not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_text("utf-8")
    return (_SLOW_FILE.search(source) is not None and "pytest.mark.guarantee" not in source) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    suite, third = config.getoption("suite"), config.getoption("third")
    selected, deselected = [], []
    for item in items:
        is_selected = suite in (None, suite_of(item)) and (third is None or is_in_third(item, third))
        (selected if is_selected else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
