"""A pytest plugin for ``make test-quick``: skips every test at the moment it tries to start a process.

The ``processes`` mark only saves the time up to that moment, so the selection stays right when a test lacks it.
"""

from __future__ import annotations

import sys
from collections.abc import Generator

import pytest

_STARTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"})
"""The audit events of a new process."""


class ProcessGuard:
    """Refuses new processes while a test runs."""

    def __init__(self) -> None:
        self._in_test = False

    def audit(self, event: str, arguments: tuple[object, ...]) -> None:
        """Abort the operation and the test if it starts a process."""
        if event in _STARTS and self._in_test:
            pytest.skip("starts a process; make test or make test-slow runs it")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        """Guard setup, call and teardown."""
        self._in_test = True
        try:
            return (yield)
        finally:
            self._in_test = False


def pytest_configure(config: pytest.Config) -> None:
    """Install the guard."""
    guard = ProcessGuard()
    sys.addaudithook(guard.audit)
    config.pluginmanager.register(guard)
