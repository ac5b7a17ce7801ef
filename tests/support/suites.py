"""A pytest plugin that divides the tests between ``make test`` and ``make test-slow``.

``--suite=main`` and ``--suite=slow`` select by one predicate, :func:`is_slow`, so each test is in exactly one of them.
The main suite has five minutes on two cores, which go first to the tests whose failure would cost users most. It needs
only Python: a test there fails if it starts Go, a browser or a program of genuine etcd.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

SLOW_LIST = Path(__file__).with_name("slow_tests.txt")


def _prefixes(listing: Path) -> tuple[str, ...]:
    return tuple(line for line in listing.read_text().splitlines() if line and not line.startswith("#"))


SLOW_PREFIXES = _prefixes(SLOW_LIST)

GUARANTEE_PREFIXES = _prefixes(SLOW_LIST.with_name("guarantee_tests.txt"))

_ETCD_VARIANT = re.compile(r"(^|-)(old etcd|etcd|GenuineEtcd)(-|$)")

_FOREIGN_PROGRAMS = frozenset({"go", "chromedriver", "etcd", "etcdctl", "etcdutl"})


def prefixes_for(path: str, prefixes: tuple[str, ...]) -> list[str]:
    """Return the prefixes that can select a test in a file or directory."""
    return [prefix for prefix in prefixes if prefix.startswith(path) or path.startswith(prefix)]


def needs_etcd(item: pytest.Item) -> bool:
    """Return whether a test uses the fixture ``etcd``, or is the variant of a parametrized test that runs on etcd."""
    is_etcd_variant = hasattr(item, "callspec") and _ETCD_VARIANT.search(item.callspec.id) is not None
    return is_etcd_variant or "etcd" in getattr(item, "fixturenames", ())


def is_slow(item: pytest.Item) -> bool:
    """Return whether a test runs on etcd, or is marked or listed as slow and is not in ``guarantee_tests.txt``."""
    if needs_etcd(item):
        return True
    if item.nodeid.startswith(GUARANTEE_PREFIXES):
        return False
    return item.get_closest_marker("slow") is not None or item.nodeid.startswith(SLOW_PREFIXES)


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
            pytest.fail(f"make test must not need {program}: mark the test slow, or add it to {SLOW_LIST.name}")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        """Guard setup, call and teardown."""
        self._in_test = True
        try:
            return (yield)
        finally:
            self._in_test = False


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=("main", "slow"), help="only the tests of make test, or of make test-slow")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("suite") == "main":
        guard = ForeignProgramGuard()
        sys.addaudithook(guard.audit)
        config.pluginmanager.register(guard)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare the main suite the import of files that have only slow tests."""
    if config.getoption("suite") != "main" or not collection_path.is_relative_to(config.rootpath):
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    return (path.startswith(SLOW_PREFIXES) and not prefixes_for(path, GUARANTEE_PREFIXES)) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    suite = config.getoption("suite")
    if suite is None:
        return
    selected, deselected = [], []
    for item in items:
        is_in_suite = is_slow(item) == (suite == "slow")
        (selected if is_in_suite else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
