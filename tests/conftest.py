"""What holds for the whole suite: a test fails always or never, and a failure fails the run.

``tests.support.reruns`` has the two exceptions, and ``tests.support.crashes`` watches for processes that die.
"""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, given, settings, strategies

from tests.support.etcd import OLD, newest

# A shell starts background commands with SIGINT ignored, and the programs that tests start would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Otherwise pydantic searches the metadata of every installed package for plugins, in each program that a test starts.
os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")

settings.register_profile("explore", derandomize=False, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("seeded", settings.get_profile("explore"), derandomize=True, database=None)
settings.load_profile("seeded")

# pytest shows the values in a failed assertion only for test files, plugins and the modules registered here.
pytest.register_assert_rewrite(
    "tests.compatibility.differential.gateway_steps",
    "tests.embedded.clients",
    "tests.kvserver.node.entries",
    "tests.kvserver.node.quotas",
    "tests.kvserver.node.restores",
    "tests.kvserver.node.users",
    "tests.kvserver.node.written_logs",
    "tests.kvserver.raft.single_node",
    "tests.kvserver.web.http2_client",
    "tests.kvserver.wire.scripted_client",
    "tests.recipes.client.scripted",
    "tests.recipes.ctl.admin.advice_scenarios",
    "tests.recipes.ctl.admin.commands",
    "tests.recipes.ctl.admin.problem_listing",
    "tests.recipes.ctl.console.visitors",
    "tests.recipes.ctl.inventory.commands",
    "tests.recipes.ctl.sample_store",
    "tests.recipes.jobs.cron_machines",
    "tests.recipes.jobs.queue_workers",
    "tests.recipes.pubsub.reading",
    "tests.recipes.runtime.forked_child",
    "tests.recipes.sync.loop_thread",
)

pytest_plugins = [
    "tests.support.crashes",
    "tests.support.disk_space",
    "tests.support.durations",
    "tests.support.jitter",
    "tests.support.leaks",
    "tests.support.library_warnings",
    "tests.support.log_noise",
    "tests.support.reruns",
    "tests.support.suites",
    "tests.support.trust_store",
]

SERVER_FIXTURES = {"endpoint", "etcd", "pair", "twins"}
"""Fixtures that start servers as processes of their own, or give the address of one."""

GC_YOUNG_OBJECTS = 10_000
"""With the default of 700, a test's objects are scanned several times before reference counting frees them."""


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart() -> None:
    """Build etcd before xdist starts its workers, and outside the timeout of any test."""
    newest()


@given(strategies.none())
def _first_property(_: None) -> None:
    """Hypothesis's first run searches the whole heap for its generator, and would not find frozen objects."""


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from walking thousands of tests repeatedly: embedded nodes stand still meanwhile."""
    _first_property()
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(GC_YOUNG_OBJECTS)
        gc.enable()


# This hook runs first, so that the markers that it adds exist when `-m` selects the tests.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if SERVER_FIXTURES.intersection(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.processes)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Name the etcd that ran; unlike the header, the summary is also printed with ``-q``."""
    if terminalreporter.config.getoption("suite") == "main":
        # The main suite starts no etcd.
        return
    note = "" if newest() == OLD else f" ({OLD.version} where a test asks for it)"
    terminalreporter.write_line(f"genuine etcd: {newest().version}{note}")
