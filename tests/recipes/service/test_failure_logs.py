"""The log of a failing function has its name, one attempt counter, and a traceback that begins at that function."""

from __future__ import annotations

import asyncio
import logging
import re
import traceback
from collections.abc import Callable
from functools import partial

import pytest

from recipes import Client, Leadership, Queue, Registry, Service, Topic, sync
from recipes._core.blocking.threads import OnThread
from recipes._runtime.callables import function_name
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


def charge(item: str) -> None:
    raise ZeroDivisionError


async def charge_async(item: str) -> None:
    raise ZeroDivisionError


def charge_all(items: list[str]) -> None:
    raise ZeroDivisionError


def tick() -> None:
    raise ZeroDivisionError


def lead(leadership: Leadership) -> None:
    raise ZeroDivisionError


def refuse(item: str) -> None:
    raise KeyError


async def hang() -> None:
    await asyncio.Event().wait()


@pytest.fixture
def svc(kv: Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Service:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return Service("shop", endpoints=endpoint, namespace=namespace)


async def first_failure(caplog: pytest.LogCaptureFixture, kind: type[Exception]) -> logging.LogRecord:
    def failures() -> list[logging.LogRecord]:
        return [record for record in caplog.records if record.exc_info and record.exc_info[0] is kind]

    await eventually(failures)
    return failures()[0]


async def check_log(caplog: pytest.LogCaptureFixture, pattern: str, function: Callable[..., object]) -> None:
    record = await first_failure(caplog, ZeroDivisionError)
    assert re.fullmatch(pattern.format(function.__name__), record.getMessage())
    first_frame = logging.Formatter().format(record).splitlines()[2]
    assert first_frame.endswith(f", in {function.__name__}")


MESSAGE = r"message \S+ of topic 'orders': {} failed on attempt 1"
JOB = r"job \S+ of queue 'receipts': {} failed on attempt 1"
CRON = r"cron job 'shop.\w+' at \S+: {} failed on attempt 1"
BROADCAST = r"broadcast \S+ of topic 'orders': {} failed, and is not retried"

HANDLERS = {
    "subscription": (lambda svc: svc.subscribe("orders"), MESSAGE),
    "broadcast": (lambda svc: svc.subscribe("orders", broadcast=True), BROADCAST),
    "task": (lambda svc: svc.task(name="receipts"), JOB),
}


async def run_until_logged(
    svc: Service, caplog: pytest.LogCaptureFixture, pattern: str, function: Callable[..., object]
) -> None:
    async with svc:
        await svc.publish("orders", "1")
        await Queue(svc.client, "receipts").put({"item": "1"})
        await check_log(caplog, pattern, function)


@pytest.mark.parametrize("function", [charge, charge_async])
@pytest.mark.parametrize("kind", HANDLERS)
async def test_failing_handler_is_logged_by_name(svc, caplog, kind, function):
    decorator, pattern = HANDLERS[kind]
    decorator(svc)(function)
    await run_until_logged(svc, caplog, pattern, function)


async def test_failing_batch_handler_is_logged_by_name(svc, caplog):
    svc.subscribe("orders", batch=10)(charge_all)
    await run_until_logged(svc, caplog, f"batch of 1 with {MESSAGE}", charge_all)


async def test_failing_cron_job_is_logged_by_name(svc, caplog):
    svc.cron(1)(tick)
    await run_until_logged(svc, caplog, CRON, tick)


async def test_failing_dead_letter_hook_is_logged_by_name(svc, caplog):
    svc.task(name="receipts", max_tries=1, keep=None, on_dead_letter=charge)(refuse)
    await run_until_logged(svc, caplog, r"job \S+ of queue 'on_dead_letter.receipts': {} failed on attempt 1", charge)


async def test_failing_leader_is_logged_by_name(svc, caplog):
    svc.leader("plan")(lead)
    await run_until_logged(svc, caplog, "election 'leaders/shop/plan': the leader function {} failed; resigning", lead)


async def test_traceback_of_a_timeout_begins_at_the_handler(svc, caplog):
    svc.task(name="receipts", timeout=0.05)(hang)
    async with svc:
        await Queue(svc.client, "receipts").put({})
        record = await first_failure(caplog, TimeoutError)
    assert traceback.extract_tb(record.exc_info[1].__cause__.__traceback__)[0].name == "hang"


async def test_failing_handler_of_a_bare_queue_is_logged_by_name(kv, caplog):
    queue = Queue(kv, "receipts")
    await queue.put("1")
    running = asyncio.create_task(queue.run(charge_async))
    await check_log(caplog, JOB, charge_async)
    queue.stop()
    await running


@pytest.mark.parametrize("function", [charge, charge_async])
async def test_failing_discovery_listener_is_logged_by_name(svc, kv, caplog, function):
    svc.discover("payments").on_change(function)
    async with svc, Registry(kv).register("payments", "127.0.0.1:8000"):
        await check_log(caplog, "(service payments: )?the listener {} failed", function)


async def test_failing_listener_of_a_blocking_discovery_is_logged_by_name(kv, endpoint, namespace, caplog):
    with sync.Client(endpoint, namespace=namespace) as client, sync.Discovery(client, "payments") as payments:
        payments.on_change(charge)
        async with Registry(kv).register("payments", "127.0.0.1:8000"):
            await check_log(caplog, "the listener {} failed", charge)


async def test_consumer_group_logs_speak_of_shards(kv, caplog):
    caplog.set_level(logging.INFO, "recipes")
    async with Topic(kv, "orders").consume("billing", shards=2):
        await eventually(lambda: "group 'billing' of topic 'orders': assigned 2 shards to 1 member" in caplog.messages)
    assert not [message for message in caplog.messages if re.search(r"\bpartition\b", message)]


async def test_function_name_has_neither_an_address_nor_arguments():
    class Charger:
        def __call__(self) -> None:
            pass

    assert function_name(OnThread(partial(charge, "a secret"))) == "charge"
    assert function_name(Charger()) == Charger.__qualname__
