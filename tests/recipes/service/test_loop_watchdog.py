"""A blocked event loop is reported from the lease loop, and loses nothing by that."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator

import pytest
from tornado.ioloop import PeriodicCallback

from kvserver.errors import Code
from recipes import Client, Service, Session, sync
from recipes._runtime.event_loops.background import lease_loop
from recipes._runtime.event_loops.cross_thread import run_blocking
from recipes.ctl.inventory.workers import read_problems
from recipes.errors import client_error
from recipes.service.monitoring import loop_watchdog, problem_record
from recipes.service.monitoring.loop_watchdog import BLOCKED_SECONDS, CHECKS, StorePoll
from recipes.service.monitoring.problem_record import decode_problems
from recipes.testing import EmbeddedNode
from tests.support.clock import Clock
from tests.support.interceptor import Request, intercept
from tests.support.waiting import SECONDS_MAX, eventually, run_ready_tasks, until

pytestmark = pytest.mark.slow


class Checks:
    """Lets the watchdog make its checks one at a time. Its methods block, and with them the caller's event loop."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._clock = Clock()
        self._clock.control(monkeypatch, loop_watchdog)

    def make(self, count: int, seconds_apart: float = BLOCKED_SECONDS / CHECKS) -> None:
        for _ in range(count):
            self._wait_for_timer()
            run_blocking(self._advance(seconds_apart), lease_loop(), SECONDS_MAX)
        self._wait_for_timer()

    async def _advance(self, seconds: float) -> None:
        """Let time pass while the watchdog's loop does nothing else, so that its next timer starts afterwards."""
        self._clock.advance(seconds)

    def _wait_for_timer(self) -> None:
        while True:
            run_blocking(asyncio.sleep(0), lease_loop(), SECONDS_MAX)
            if self._clock.pending:
                return


@pytest.fixture
def endpoint(node: EmbeddedNode) -> str:
    return node.endpoint


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> Checks:
    return Checks(monkeypatch)


@pytest.fixture
def svc(checks: Checks, endpoint: str, namespace: str) -> Service:
    return Service("web", endpoints=endpoint, namespace=namespace, ttl=600)


@pytest.fixture
def operator(endpoint: str, namespace: str) -> Iterator[sync.Client]:
    """A client that works while the test's loop is blocked."""
    with sync.Client(endpoint, namespace=namespace, timeout=SECONDS_MAX) as client:
        yield client


def stored_causes(operator: sync.Client) -> list[str]:
    """Read on another thread, since the blocking client warns about a call on an event loop."""
    records = []
    reader = threading.Thread(target=lambda: records.extend(operator.range("services.", prefix=True)))
    reader.start()
    reader.join()
    return [one.problem.cause for one in decode_problems((record.key, record.value) for record in records)]


def reports(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.name == loop_watchdog.logger.name]


def is_reporting() -> bool:
    async def find() -> bool:
        return any(task.get_coro().__qualname__ == "LoopWatchdog._report" for task in asyncio.all_tasks())

    return run_blocking(find(), lease_loop(), SECONDS_MAX)


@pytest.mark.asyncio
async def test_blocked_loop_is_reported_with_its_line_and_keeps_its_leadership(
    svc: Service, checks: Checks, operator: sync.Client, kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    @svc.leader("planner")
    async def plan() -> None:
        await asyncio.Event().wait()

    async def charge() -> list[str]:
        checks.make(CHECKS + 1)
        until(lambda: reports(caplog) and stored_causes(operator))
        return stored_causes(operator)

    async with svc:
        await eventually(lambda: svc.is_leader("planner"))
        (cause,) = await charge()
        assert f"blocked for more than 20 s in charge() at {__file__}:" in cause
        assert [problem.kind for problem in svc.health().problems] == ["event_loop_blocked"]
        assert [record.levelname for record in reports(caplog)] == ["WARNING"]
        assert cause in caplog.text
        assert "in charge\n" in caplog.text
        await eventually(lambda: not svc.health().problems)
        checks.make(1)

        async def is_deleted() -> bool:
            return not await read_problems(kv)

        await eventually(is_deleted)
        assert svc.is_leader("planner")


@pytest.mark.asyncio
@pytest.mark.parametrize("caller", ["asyncio", "tornado"])
async def test_report_names_the_line_of_a_plain_function_that_a_framework_has_called(
    svc: Service, checks: Checks, caplog: pytest.LogCaptureFixture, caller: str
) -> None:
    returned = asyncio.Event()
    timer = PeriodicCallback(lambda: None, 1)

    def charge() -> None:
        timer.stop()
        checks.make(CHECKS + 1)
        until(lambda: reports(caplog))
        returned.set()

    async with svc:
        if caller == "tornado":  # As with a request handler, one of Tornado's coroutines makes the call.
            timer.callback = charge
            timer.start()
        else:
            asyncio.get_running_loop().call_soon(charge)
        await asyncio.wait_for(returned.wait(), SECONDS_MAX)
    assert f" in charge() at {__file__}:" in reports(caplog)[0].getMessage()


@pytest.mark.asyncio
async def test_report_names_the_application_while_it_is_inside_a_call_of_asyncio(
    svc: Service, checks: Checks, caplog: pytest.LogCaptureFixture
) -> None:
    def block(*_: object) -> None:
        checks.make(CHECKS + 1)
        until(lambda: reports(caplog))

    async def charge() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(block)
        loop.call_exception_handler({})
        loop.set_exception_handler(None)

    async with svc:
        await charge()
    assert f" in charge() at {__file__}:" in reports(caplog)[0].getMessage()


@pytest.mark.asyncio
async def test_loop_that_is_blocked_in_a_log_handler_does_not_block_the_renewals(
    svc: Service, checks: Checks, operator: sync.Client, caplog: pytest.LogCaptureFixture
) -> None:
    async with svc:
        with caplog.handler.lock:
            checks.make(CHECKS + 1)
            until(lambda: stored_causes(operator))
        until(lambda: reports(caplog))


@pytest.mark.asyncio
@pytest.mark.parametrize("code", [Code.PERMISSION_DENIED, Code.UNAVAILABLE])
async def test_failure_to_store_the_report_is_not_logged_on_the_thread_that_renews(
    svc: Service, checks: Checks, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, code: Code
) -> None:
    """The blocked loop may hold the log handler's lock."""
    caplog.set_level(logging.INFO, problem_record.logger.name)

    async def fail(request: Request) -> bytes:
        raise client_error(code, "failed")

    def threads() -> set[str | None]:
        return {record.threadName for record in caplog.records if record.name == problem_record.logger.name}

    async with svc:
        with monkeypatch.context() as patch:
            intercept(patch, None, fail)
            checks.make(CHECKS + 1)
            until(threads)
            assert "recipes-leases" not in threads()
    await eventually(lambda: all(thread.name != "recipes-watchdog" for thread in threading.enumerate()))


@pytest.mark.asyncio
async def test_session_that_is_tied_to_a_blocked_loop_still_expires(
    svc: Service, checks: Checks, operator: sync.Client, kv: Client
) -> None:
    async with svc, Session(svc.client, ttl=2, tied_to_loop=True) as session:
        checks.make(CHECKS + 1)
        until(lambda: stored_causes(operator))
        until(session.lost.is_set)


@pytest.mark.asyncio
@pytest.mark.parametrize("responds", [False, True])
async def test_blocked_loop_fails_readiness_and_fails_liveness_only_if_the_store_responds(
    svc: Service, checks: Checks, monkeypatch: pytest.MonkeyPatch, responds: bool
) -> None:
    has_polled = threading.Event()

    async def poll(self: StorePoll, *_: object) -> None:
        self.responds = responds
        has_polled.set()
        await asyncio.Event().wait()

    def probes() -> tuple[bool, bool]:
        return svc.health().live, svc.health().ready

    monkeypatch.setattr(StorePoll, "run", poll)
    async with svc:
        checks.make(CHECKS + 1)
        until(has_polled.is_set)
        assert probes() == (not responds, False)
        await run_ready_tasks()
        assert probes() == (True, True)
        checks.make(1)
        until(lambda: not is_reporting())
        # The loop has not responded to this check yet, but the earlier block is over.
        checks.make(1)
        assert probes() == (True, True)


@pytest.mark.asyncio
async def test_short_blocks_raise_no_alarm(svc: Service, checks: Checks) -> None:
    async with svc:
        for _ in range(3):
            checks.make(CHECKS - 1)
            assert not is_reporting()
            await asyncio.sleep(0)
            await asyncio.sleep(0)


@pytest.mark.asyncio
async def test_suspended_process_raises_no_alarm(svc: Service, checks: Checks) -> None:
    async with svc:
        checks.make(2, seconds_apart=3600)
        assert not is_reporting()


def test_loop_that_is_not_running_raises_no_alarm(svc: Service, checks: Checks) -> None:
    with asyncio.Runner() as runner:
        runner.run(svc.start())
        checks.make(2 * CHECKS)
        assert not is_reporting()
        runner.run(svc.stop())
