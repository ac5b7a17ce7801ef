"""A pytest plugin with the re-run policy: a failed test fails the run, unless the infrastructure was the only cause.

The allow-list has two entries. After either, the test runs once more, and the summary shows its first failure:

* a server did not finish its first start in time (:class:`~tests.support.processes.StartTimeoutError`);
* etcd 3.5.1 died of its known panic, and the test failed only because the server was unreachable.

A failed assertion, any other error, a test that timed out and a crashed worker are never re-run. pytest-rerunfailures
cannot express this: it re-runs crashed workers, and its filters accept an assertion that is chained to a listed error.

A failed test stops halfway, so the plugin also keeps its leftovers from the next test: all fixtures are torn down, and
its open sockets are collected without a ``ResourceWarning``. A leak in a test that passes is still an error.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Generator, Iterator
from unittest.mock import patch

import pytest
from _pytest.runner import runtestprotocol

from recipes.errors import DeadlineExceededError, OutcomeUnknownError, UnavailableError
from tests.support import etcd
from tests.support.processes import StartTimeoutError

HEADING = "first failures of tests that were re-run"

NESTED_OUTPUT = "nested_output"
"""The property under which a test records the output of a nested pytest, so that its re-runs are reported too."""

_UNREACHABLE = (UnavailableError, DeadlineExceededError, OutcomeUnknownError, TimeoutError, ConnectionError)
_VERDICTS = (AssertionError, pytest.fail.Exception)
_IS_RERUN = pytest.StashKey[bool]()

_errors: list[BaseException] = []
"""What the current attempt raised in setup, call and teardown. The tracebacks keep its variables alive."""


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that it replaced."""
    while error is not None:
        yield error
        error = error.__context__


def is_infrastructure(error: BaseException, *, etcd_panicked: bool) -> bool:
    """Return whether the allow-list explains an error completely."""
    if any(isinstance(link, _VERDICTS) for link in _chain(error)):
        return False
    if isinstance(error, BaseExceptionGroup):
        return all(is_infrastructure(inner, etcd_panicked=etcd_panicked) for inner in error.exceptions)
    if isinstance(error, StartTimeoutError):
        return all(isinstance(link, StartTimeoutError) for link in _chain(error))
    return etcd_panicked and isinstance(error, _UNREACHABLE)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool:
    _collect_leftovers()
    etcd.panics.clear()
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    reports = runtestprotocol(item, nextitem=nextitem, log=False)
    failed = [report for report in reports if report.failed]
    rerun = (
        # A strict xfail test that passes is a failure without an exception, and must not be rerun.
        0 < len(failed) == len(_errors)
        and _IS_RERUN not in item.stash
        and all(is_infrastructure(error, etcd_panicked=bool(etcd.panics)) for error in _errors)
    )
    for report in failed if rerun else reports:
        if rerun:
            report.outcome = "rerun"
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    if rerun:
        item.stash[_IS_RERUN] = True
        # Rerun through the hook, so that the test gets a new timeout.
        item.ihook.pytest_runtest_protocol(item=item, nextitem=nextitem)
    return True


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if call.excinfo is not None and report.failed:
        _errors.append(call.excinfo.value)
    return report


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, None, None]:
    failed = True
    try:
        yield
        failed = bool(_errors)
    finally:
        if failed:
            item.session._setupstate.teardown_exact(None)


def _collect_leftovers() -> None:
    if _errors:
        with patch.object(sys, "unraisablehook", lambda unraisable: None):
            _errors.clear()
            # pytest stores the last exception in these attributes for debuggers, which keeps its frames alive.
            for name in ("last_exc", "last_type", "last_value", "last_traceback"):
                vars(sys).pop(name, None)
            gc.collect()


def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    return ("rerun", "R", "RERUN") if report.outcome == "rerun" else None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    shown = [
        (report.nodeid, f"{report.longreprtext}\n{report.capstderr[-5000:]}")
        for report in terminalreporter.stats.get("rerun", [])
    ]
    for report in terminalreporter.stats.get("passed", []):
        if HEADING in (output := dict(report.user_properties).get(NESTED_OUTPUT, "")):
            shown.append((report.nodeid, output))
    if shown:
        terminalreporter.section(HEADING, sep="=", yellow=True)
    for nodeid, text in shown:
        terminalreporter.section(nodeid, sep="_", yellow=True)
        terminalreporter.write_line(text)
