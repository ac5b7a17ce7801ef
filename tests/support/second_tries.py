"""A plugin: what a failed test leaves behind reaches neither its second try nor any other test.

A test that fails stops halfway. The servers of its file keep its keys and users, so the file's fixtures are torn down
and made anew. Its sockets and processes stay open, and their ``ResourceWarning`` would fail whichever test runs when
they are collected, so they are collected before the next one begins. A leak of a test that passes is still an error.
"""

from __future__ import annotations

import gc
import sys
from unittest.mock import patch

import pytest

_failures: list[pytest.ExceptionInfo[BaseException]] = []
"""Those of the present test. Their tracebacks keep its variables alive."""


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> None:
    if call.excinfo is not None and not call.excinfo.errisinstance((pytest.skip.Exception, pytest.xfail.Exception)):
        _failures.append(call.excinfo)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    if _failures and item.get_closest_marker("flaky") is not None:
        item.session._setupstate.teardown_exact(item.session)  # everything but the fixtures of the session


def pytest_runtest_logstart() -> None:
    if _failures:
        with patch.object(sys, "unraisablehook", lambda unraisable: None):
            _failures.clear()
            for name in ("last_exc", "last_type", "last_value", "last_traceback"):  # pytest sets them for debuggers
                vars(sys).pop(name, None)
            gc.collect()
