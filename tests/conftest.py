"""What holds for the whole suite.

A test fails always or never. The exception is a test that runs real processes: they share the machine with whatever
else it does, and may be given no time for seconds. Such a test is marked ``processes``, by hand or because it uses one
of the fixtures that start servers, and is run once more when it fails. The summary shows each of them with its first
failure, so that a race of the product is seen and mended. A test in which a checker found a history that must not exist
is never run again: once is too often. So is a process that dies by a fault (``tests.support.crashes``).
"""

from __future__ import annotations

import gc
import shutil
import signal

import pytest
from hypothesis import HealthCheck, given, settings, strategies

from tests.support.etcd import OLD, newest

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # a shell starts background commands so, and programs inherit it
    signal.signal(signal.SIGINT, signal.default_int_handler)

settings.register_profile("explore", derandomize=False, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("seeded", settings.get_profile("explore"), derandomize=True, database=None)
settings.load_profile("seeded")

pytest_plugins = ["tests.support.crashes", "tests.support.second_tries"]

SERVER_FIXTURES = {"endpoint", "etcd", "pair", "twins"}
"""Fixtures that start servers as processes of their own, or give the address of one."""

LONGEST = ("tests/sim/", "tests/soak/")
"""These begin first, or the other workers would wait for them at the end."""

VIOLATIONS = ["HistoryError", "InvariantBrokenError"]
"""Errors of the checkers of histories."""


def pytest_report_header() -> str:
    return (
        f"genuine etcd: {OLD.version} and {newest().version if shutil.which('go') else 'no newer one, for want of Go'}"
    )


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: not item.nodeid.startswith(LONGEST))
    for item in items:
        if SERVER_FIXTURES.intersection(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.processes)
        if item.get_closest_marker("processes") is not None:
            item.add_marker(pytest.mark.flaky(reruns=1, rerun_except=VIOLATIONS))


def pytest_collection_finish() -> None:
    """Keep the collector from walking thousands of tests again and again: embedded nodes stand still meanwhile."""

    @given(strategies.none())
    def first_property(_: None) -> None:
        """Hypothesis's first run asks the collector who refers to its generator; frozen objects would not be named."""

    first_property()
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    again = terminalreporter.stats.get("rerun", [])
    if again:
        terminalreporter.section("first failures of tests that were run again", sep="=", yellow=True)
    for report in again:
        terminalreporter.section(report.nodeid, sep="_", yellow=True)
        terminalreporter.write_line(report.longreprtext)
        for title, text in report.sections:  # what a server said that died
            if "stderr" in title:
                terminalreporter.write_line(f"{title}:\n{text[-5000:]}")
