"""What holds for the whole suite: a test fails always or never, and a failure fails the run.

``tests.support.reruns`` has the two exceptions, and ``tests.support.crashes`` watches for processes that die.
"""

from __future__ import annotations

import gc
import signal
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, given, settings, strategies

from tests.support.etcd import OLD, newest

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # a shell starts background commands so, and programs inherit it
    signal.signal(signal.SIGINT, signal.default_int_handler)

settings.register_profile("explore", derandomize=False, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("seeded", settings.get_profile("explore"), derandomize=True, database=None)
settings.load_profile("seeded")

pytest_plugins = ["tests.support.crashes", "tests.support.reruns", "tests.support.suites"]

SERVER_FIXTURES = {"endpoint", "etcd", "pair", "twins"}
"""Fixtures that start servers as processes of their own, or give the address of one."""

LONGEST = ("tests/campaigns/sim/", "tests/campaigns/soak/")
"""These begin first, or the other workers would wait for them at the end."""

CAMPAIGNS = (*LONGEST, "tests/campaigns/storage_soak/", "tests/campaigns/chaos/")
"""These are marked ``slow``. They do not all begin together: each keeps a cluster busy, and would starve the others."""


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart() -> None:
    """Build etcd before xdist starts its workers, and outside the timeout of any test."""
    newest()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect tests without the garbage collector, which finds little there and takes an eighth of the time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: not item.nodeid.startswith(LONGEST))
    for item in items:
        if SERVER_FIXTURES.intersection(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.processes)
        if item.nodeid.startswith(CAMPAIGNS):
            item.add_marker(pytest.mark.slow)


def pytest_collection_finish() -> None:
    """Keep the collector from walking thousands of tests again and again: embedded nodes stand still meanwhile."""

    @given(strategies.none())
    def first_property(_: None) -> None:
        """Hypothesis's first run asks the collector who refers to its generator; frozen objects would not be named."""

    first_property()
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Name the etcd that ran; unlike the header, the summary is also printed with ``-q``."""
    if terminalreporter.config.getoption("suite") == "main":
        return  # it runs none
    note = "" if newest() == OLD else f" ({OLD.version} where a test asks for it)"
    terminalreporter.write_line(f"genuine etcd: {newest().version}{note}")
