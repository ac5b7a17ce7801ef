"""A background loop that ends unexpectedly is a problem."""

from __future__ import annotations

import asyncio
import logging

import pytest

from recipes import Client, Problem, Service
from recipes._core.loop_monitor import LoopMonitor
from recipes._runtime.lifecycle import ClosedError
from recipes.client.lease_clock import now
from recipes.config.reader_record import _LayerRecord
from recipes.config.reloader import Reloader
from recipes.discovery.health_check import HealthCheck
from recipes.discovery.registration import Registration
from recipes.jobs.cron.worker_list import WorkerList
from recipes.pubsub.consumer_group.shard import Shard
from recipes.service.monitoring.loop_watchdog import LoopWatchdog
from recipes.service.registration import Announcer
from recipes.service.topics.declared_limits import DeclaredLimits
from tests.recipes.odd_failures.faults import ERRORS, DeadlinePassed
from tests.support.waiting import eventually, run_ready_tasks


def problems_of(client: Client) -> list[Problem]:
    return [report.problem for report in client._problems.current(now())]


def warnings_in(caplog) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.levelno >= logging.WARNING]


async def fail_with(error: BaseException) -> None:
    raise error


@pytest.fixture
def client(node) -> Client:
    """A client that never connects."""
    return Client(node.endpoint)


@pytest.fixture
def loops(client) -> LoopMonitor:
    return LoopMonitor(client, "cache 'prices'")


@pytest.mark.asyncio
@pytest.mark.parametrize("name", ERRORS)
async def test_any_exception_is_a_problem_until_the_close(client, loops, caplog, name):
    error = ERRORS[name]()
    await asyncio.wait({loops.start(fail_with(error), "refreshes it")})
    assert [problem.kind for problem in problems_of(client)] == ["loop_ended"]
    may_be_shutdown = isinstance(error, ClosedError | StopAsyncIteration)
    assert [record.levelname for record in warnings_in(caplog)] == ([] if may_be_shutdown else ["ERROR"])
    loops.close()
    assert problems_of(client) == []


@pytest.mark.asyncio
async def test_stored_problem_names_the_loop_but_not_the_text_of_the_error(client, loops, caplog):
    error = ValueError("password=secret")
    await asyncio.wait({loops.start(fail_with(error), "refreshes it")})
    assert [str(problem) for problem in problems_of(client)] == [
        "cache 'prices': the loop that refreshes it has ended after an unexpected error (ValueError); "
        "restart the process, and see its log for the traceback"
    ]
    assert [record.exc_info[1] for record in warnings_in(caplog)] == [error]


@pytest.mark.asyncio
async def test_loop_that_returns_or_is_cancelled_is_no_problem(client, loops, caplog):
    tasks = [loops.start(asyncio.sleep(0), "returns"), loops.start(asyncio.Event().wait(), "waits")]
    await run_ready_tasks()
    tasks[1].cancel()
    await asyncio.wait(tasks)
    assert (problems_of(client), warnings_in(caplog)) == ([], [])


@pytest.mark.asyncio
async def test_restart_ends_only_the_problem_of_its_own_job(client, loops):
    await asyncio.wait([loops.start(fail_with(KeyError()), job) for job in ("reads", "writes")])
    await loops.start(asyncio.sleep(0), "reads")
    (problem,) = problems_of(client)
    assert "the loop that writes" in problem.cause


@pytest.mark.asyncio
async def test_failure_after_the_close_is_only_logged(client, loops, caplog):
    task = loops.start(fail_with(DeadlinePassed()), "refreshes it")
    loops.close()
    await asyncio.wait({task})
    assert problems_of(client) == []
    assert [record.exc_info[0] for record in warnings_in(caplog)] == [DeadlinePassed]


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt])
def test_exit_ends_the_program_without_a_warning(client, loops, caplog, kind):
    async def main():
        loops.start(fail_with(kind()), "refreshes it")
        await asyncio.Event().wait()

    with pytest.raises(kind):
        asyncio.run(main())
    assert [problem.kind for problem in problems_of(client)] == ["loop_ended"]
    assert warnings_in(caplog) == []


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("owner", "method", "job"),
    [
        (HealthCheck, "run", "runs its health check"),
        (Registration, "_keep_registered", "keeps it registered"),
        (Announcer, "_open", "registers its address"),
        (Reloader, "_resync_loop", "reads it again periodically"),
        (_LayerRecord, "_maintain", "lists this process as a reader"),
        (Shard, "_read_revived", "reads retried dead letters"),
        (WorkerList, "stay_listed", "lists this worker"),
        (LoopWatchdog, "_watch", "watches its event loop"),
        (DeclaredLimits, "_follow_prefix", "applies the limits of"),
    ],
)
async def test_ended_loop_shows_in_the_health_of_its_service(node, namespace, monkeypatch, owner, method, job):
    monkeypatch.setattr(owner, method, lambda *_: fail_with(DeadlinePassed()))
    svc = Service("shop", endpoints=node.endpoint, namespace=namespace)
    svc.register(address="192.0.2.1:80", check=lambda: True, drain=0)
    svc.config("settings", dict, default={})
    svc.topic("orders", shards=1)
    svc.topic("rooms.", prefix=True, keep_messages=10)

    @svc.subscribe("orders")
    async def handle(order: str) -> None: ...

    @svc.cron("0 0 1 1 *")
    async def report() -> None: ...

    async with svc:
        await eventually(lambda: any(job in problem.cause for problem in svc.health().problems))
    await eventually(lambda: problems_of(svc.client) == [])
