"""What a parent process reports about its forked children."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterator
from multiprocessing.process import BaseProcess
from types import SimpleNamespace

import pytest
from prometheus_client import REGISTRY, generate_latest

from recipes._runtime import instruments
from recipes.service import child_probes
from recipes.service.child_probes import VERDICT_SECONDS, ChildProcesses
from recipes.service.monitoring.health import BLOCKED, STARTING, Verdicts
from recipes.service.monitoring.loop_watchdog import BLOCKED_SECONDS
from recipes.service.monitoring.metrics import Collector
from tests.recipes.service.probing import Scrape
from tests.support.clock import Clock
from tests.support.platforms import needs_linux
from tests.support.telemetry import reset_providers
from tests.support.waiting import SECONDS_MAX, eventually, run_ready_tasks

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.filterwarnings("ignore:This process:DeprecationWarning"),
    needs_linux("fork"),
]


def wait_forever() -> None:
    threading.Event().wait()


class Parent:
    """Forks children that report ``health``, as it was at the fork. Its probes time out only when ``clock`` says so."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock = Clock()
        self.clock.control(monkeypatch, child_probes)
        self.health = SimpleNamespace(ok=True)
        self.runtime = SimpleNamespace(health=lambda: self.health, is_replacement=False)
        self.children = ChildProcesses(self.runtime)
        self.processes: list[BaseProcess] = []

    def fork(self, number: int, main: Callable[[], object] = wait_forever) -> BaseProcess:
        process = multiprocessing.get_context("fork").Process(target=main)
        with self.children.forking(number):
            process.start()
        self.processes.append(process)
        return process

    def fork_frozen(self, number: int) -> BaseProcess:
        process = self.fork(number)
        os.kill(process.pid, signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        return process

    async def probe(self, seconds: float | None = None) -> Verdicts:
        """Return the verdicts. With ``seconds``, the probe must end after that time although a child is silent."""
        probe = asyncio.create_task(self.children.verdicts())
        if seconds is not None:
            await eventually(lambda: self.clock.pending)
            self.clock.advance(seconds)
        return await asyncio.wait_for(probe, SECONDS_MAX)

    async def scrape(self) -> Scrape:
        families = await asyncio.wait_for(self.children.metrics(), SECONDS_MAX)
        return Scrape(generate_latest(Collector(lambda: families)))


@pytest.fixture
def parent(monkeypatch: pytest.MonkeyPatch) -> Iterator[Parent]:
    reset_providers(monkeypatch)
    parent = Parent(monkeypatch)
    yield parent
    for process in parent.processes:
        process.kill()
        process.join()
        process.close()


async def test_children_count_as_replacements_only_once_the_instance_has_been_ready(parent: Parent) -> None:
    for is_ready, is_replacement in [(False, False), (True, True), (False, True)]:
        parent.health.ok = is_ready
        parent.fork(0)
        assert await parent.probe() == Verdicts(not_ready="" if is_ready else STARTING)
        assert parent.runtime.is_replacement is is_replacement


async def test_silent_child_fails_the_probes_only_after_a_long_time_and_delays_only_the_first(parent: Parent) -> None:
    parent.clock.advance(3600)
    frozen = parent.fork_frozen(0)
    first = asyncio.create_task(parent.children.verdicts())
    await eventually(lambda: parent.clock.pending)
    parent.clock.advance(VERDICT_SECONDS / 2)
    await run_ready_tasks()
    assert not first.done()
    parent.clock.advance(VERDICT_SECONDS)
    assert await first == Verdicts(not_ready=STARTING)

    parent.clock.advance(BLOCKED_SECONDS / 2)
    assert await parent.probe(0.01) == Verdicts(not_ready=STARTING)
    parent.clock.advance(BLOCKED_SECONDS / 2)
    assert await parent.probe(0.01) == Verdicts(BLOCKED, BLOCKED)

    os.kill(frozen.pid, signal.SIGCONT)
    assert await parent.probe() == Verdicts()


async def test_child_can_exit_and_is_then_left_out_however_long_ago_it_responded(parent: Parent) -> None:
    exiting = parent.fork(0, main=lambda: None)
    parent.fork(1)
    await eventually(lambda: exiting.exitcode == 0)
    for _ in range(2):
        assert await parent.probe() == Verdicts()
        parent.clock.advance(3600)
    scrape = await parent.scrape()
    assert {sample.labels["recipes_process"] for sample in scrape.samples} == {"1"}


async def test_process_that_a_child_has_forked_does_not_respond_in_its_place(parent: Parent) -> None:
    reading, writing = os.pipe()

    def leave_a_process_behind() -> None:
        if os.fork() == 0:
            os.close(writing)
            os.read(reading, 1)
        os._exit(0)

    try:
        child = parent.fork(0, leave_a_process_behind)
        await eventually(lambda: child.exitcode == 0)
        assert await parent.probe() == Verdicts(not_ready=STARTING)
    finally:
        os.close(writing)
        os.close(reading)


async def test_child_records_metrics_from_its_start_and_not_those_of_its_parent(parent: Parent) -> None:
    has_recorded = multiprocessing.get_context("fork").Event()

    def main() -> None:
        instruments.instruments().lost_sessions.add(1)
        has_recorded.set()
        wait_forever()

    instruments.instruments().lost_sessions.add(5)
    parent.fork(7, main)
    await eventually(has_recorded.is_set)
    assert (await parent.scrape()).values("recipes_sessions_lost_total", recipes_process="7") == [1]


async def test_broken_collector_of_a_child_fails_each_scrape_but_no_probe(parent: Parent) -> None:
    own_pid = os.getpid()

    def collect() -> list[object]:
        if os.getpid() != own_pid:
            raise OSError("the database is unreachable")
        return []

    collector = Collector(collect)
    REGISTRY.register(collector)
    try:
        parent.fork(0)
    finally:
        REGISTRY.unregister(collector)
    for _ in range(2):
        with pytest.raises(RuntimeError, match="a child process has failed to respond"):
            await parent.scrape()
    assert await parent.probe() == Verdicts()
