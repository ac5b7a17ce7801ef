"""Functions of the application that are of the wrong kind, end in odd ways, or do not end."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

import recipes
from recipes import STM, Cache, Client, Group, Partitioner, Registry, sync
from recipes._core.handlers import attempt
from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.handler_runner import Stoppable
from recipes._runtime.callables import call_listener, perform_handler
from recipes.sync._user_functions import SerialExecutor
from recipes.testing import EmbeddedNode
from tests.recipes.core.handlers.attempts import attempt_once

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 30


@pytest.fixture
def endpoint(node: EmbeddedNode) -> str:
    """How a function is called does not depend on the server."""
    return node.endpoint


def generator(item: object) -> Iterator[None]:
    yield


async def async_generator(item: object) -> AsyncIterator[None]:
    yield


async def meets_cancellation(*args: object) -> None:
    download = asyncio.get_running_loop().create_future()
    download.cancel()
    await download


async def exits(item: object) -> None:
    sys.exit(2)


async def hangs(item: object) -> None:
    await asyncio.Event().wait()


class AsyncCallable:
    async def __call__(self, item: object) -> None:
        raise AssertionError("it is refused")


@pytest.mark.parametrize("timeout", [None, SECONDS])
async def test_handler_runs_async_plain_and_future_returning_callables_once(timeout: float | None) -> None:
    done: list[int] = []

    async def note(item: int) -> None:
        done.append(item)

    with ThreadPoolExecutor() as pool:
        kinds = [note, partial(note), lambda item: note(item), done.append, partial(pool.submit, done.append)]
        for number, function in enumerate(kinds):
            await attempt_once(function, number, timeout)
            assert done == list(range(number + 1))
        with pytest.raises(ZeroDivisionError):
            await attempt_once(partial(pool.submit, divmod, 1), 0, timeout)


@pytest.mark.parametrize("function", [generator, async_generator])
async def test_handler_rejects_a_generator_function_with_type_error(function: Callable[[object], object]) -> None:
    with pytest.raises(TypeError, match="generator function"):
        Handler.checked(partial(function))
    with pytest.raises(TypeError, match="generator function"):
        await attempt_once(lambda item: function(item), 1)


@pytest.mark.parametrize("timeout", [None, SECONDS])
async def test_cancelling_the_caller_of_a_handler_propagates_instead_of_counting_as_its_failure(
    timeout: float | None,
) -> None:
    with pytest.raises(TimeoutError, match=r"^$"):
        async with asyncio.timeout(0.01):
            await attempt_once(hangs, 1, timeout)


@pytest.mark.parametrize("wrapped", [False, True])
async def test_handler_propagates_system_exit_raised_by_a_signal_handler(wrapped: bool) -> None:
    leave = partial(lambda number, frame: sys.exit()) if wrapped else lambda *_: sys.exit()
    before = signal.signal(signal.SIGTERM, leave)
    try:
        with pytest.raises(SystemExit):
            await perform_handler(signal.raise_signal, signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)


async def test_handler_timeout_applies_even_if_its_cleanup_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt, "UNWIND_SECONDS", 0.01)
    meeting = asyncio.Barrier(2)

    async def stubborn(item: object) -> None:
        try:
            await hangs(item)
        finally:
            await meeting.wait()

    with pytest.raises(TimeoutError, match=r"timed out after 0\.01 s"):
        await attempt_once(stubborn, 1, 0.01)
    await meeting.wait()


async def test_call_listener_runs_an_async_listener_in_the_background() -> None:
    heard: asyncio.Queue[int] = asyncio.Queue()
    call_listener("a listener", heard.put, 7)
    assert await asyncio.wait_for(heard.get(), SECONDS) == 7


async def test_serial_executor_continues_after_a_listener_calls_exit() -> None:
    heard = threading.Event()
    lane = SerialExecutor(lambda step: step())
    lane.submit((sys.exit,))
    lane.submit((heard.set,))
    assert await asyncio.to_thread(heard.wait, SECONDS)


async def test_stopping_a_run_loop_ends_its_current_runs_but_allows_later_ones() -> None:
    loops = Stoppable()
    started = asyncio.gather(loops.run(hangs(1)), loops.run(hangs(2)))
    loops.stop()
    await asyncio.wait_for(started, SECONDS)
    later: asyncio.Queue[int] = asyncio.Queue()
    await loops.run(later.put(1))
    assert later.qsize() == 1


# Tests that apply to the run() method of every recipe.

each_runner = pytest.mark.parametrize("kind", ["queue", "work", "group"])


def runner(library: Any, kv: object, kind: str) -> tuple[Any, Callable[..., Any], Callable[..., Any]]:
    """Return what has ``run``, how an item gets there, and how its dead letters are read."""
    if kind == "group":
        topic = library.Topic(kv, "mail")
        group = topic.consume("senders", max_tries=1, shards=1)
        return group, topic.publish, group.dead_letters
    work = library.Work(kv, "mail", max_tries=1)
    return work if kind == "work" else work.queue, work.submit, work.queue.dead_letters


@each_runner
@pytest.mark.parametrize(
    ("fault", "said"), [(meets_cancellation, "CancelledError"), (exits, "SystemExit(2)"), (hangs, "timed out after")]
)
async def test_worker_counts_an_abnormal_handler_exit_as_a_failed_attempt_and_continues(
    kv: Client, kind: str, fault: Any, said: str
) -> None:
    worker, put, dead_letters = runner(recipes, kv, kind)
    await put("bad")
    await put("good")
    limit = timedelta(milliseconds=50) if fault is hangs else None
    async with asyncio.timeout(SECONDS):
        await worker.run(lambda item: fault(item) if item.text == "bad" else worker.stop(), timeout=limit)
    (dead,) = await dead_letters()
    assert said in repr(dead)


@each_runner
async def test_blocking_worker_rejects_async_handlers_and_abandons_a_hung_thread(
    endpoint: str, namespace: str, kind: str
) -> None:
    released = threading.Event()
    with sync.Client(endpoint, namespace=namespace, timeout=SECONDS) as kv:
        worker, put, dead_letters = runner(sync, kv, kind)
        put("hangs")
        for function in (hangs, partial(hangs), AsyncCallable(), generator, None):
            with pytest.raises(TypeError, match=r"use a plain def|pass (a|the) function"):
                worker.run(function)

        def handler(item: object) -> None:
            worker.stop()
            released.wait()

        try:
            worker.run(handler, timeout=0.05)
        finally:
            released.set()
        assert "timed out after" in repr(dead_letters())


@pytest.mark.parametrize("kind", ["queue", "work", "group", "cron"])
async def test_worker_run_returns_if_stop_was_called_before_it(kv: Client, kind: str) -> None:
    worker = recipes.Cron(kv, "report", "@yearly") if kind == "cron" else runner(recipes, kv, kind)[0]
    worker.stop()
    await asyncio.wait_for(worker.run(hangs), SECONDS)


# Tests of the other recipes that accept a function.


async def test_blocking_stm_awaits_a_coroutine_returned_by_its_transaction_function(endpoint: str) -> None:
    with sync.Client(endpoint) as kv:
        assert sync.STM(kv).run(lambda _: asyncio.sleep(0, "ran")) == "ran"


async def test_stm_transactions_and_health_checks_accept_non_async_functions(kv: Client) -> None:
    await STM(kv).run(lambda transaction: transaction.put("k", "v"))
    assert await kv.get("k") is not None
    registry = Registry(kv)
    async with registry.register("api", "127.0.0.1:1", check=lambda: True), registry.discover("api") as view:
        await view.wait_for(timeout=SECONDS)


async def test_view_wait_for_rejects_an_async_predicate(kv: Client) -> None:
    config = recipes.HotConfig(kv, "config", model=dict, default={})
    for view in (Cache(kv, "k/"), Group(kv, "g").view(), Registry(kv).discover("api"), config):
        async with view:
            with pytest.raises(TypeError, match="use a plain def"):
                await view.wait_for(hangs)


async def test_partitioner_raises_runtime_error_when_its_handler_leaks_a_cancelled_error(kv: Client) -> None:
    async with asyncio.timeout(SECONDS), Partitioner(kv, "shards", 1, settle=0) as member:
        with pytest.raises(RuntimeError, match="CancelledError"):
            await member.run(meets_cancellation)
