"""Coroutines on another thread's loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import threading
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from recipes._runtime.event_loops import cross_thread
from recipes._runtime.event_loops.background import background_loop
from recipes._runtime.event_loops.cross_thread import run_blocking, run_on_loop
from recipes._runtime.event_loops.loop_bypass import to_loop
from tests.support.waiting import eventually


async def fail(error: BaseException) -> None:
    raise error


def test_run_blocking_returns_the_result_or_raises_the_error() -> None:
    assert run_blocking(asyncio.sleep(0, "done"), background_loop()) == "done"
    with pytest.raises(KeyError):
        run_blocking(fail(KeyError()), background_loop())
    with pytest.raises(concurrent.futures.CancelledError):
        run_blocking(fail(asyncio.CancelledError()), background_loop())


def test_run_blocking_stops_waiting_at_the_timeout() -> None:
    loop = background_loop()
    finish = asyncio.Event()
    with pytest.raises(TimeoutError):
        run_blocking(finish.wait(), loop, 0.01)
    loop.call_soon_threadsafe(finish.set)


@pytest.mark.asyncio
async def test_coroutine_run_on_another_threads_loop_returns_its_result_and_can_be_cancelled() -> None:
    started = threading.Event()
    ended = threading.Event()

    async def wait_forever() -> None:
        started.set()
        try:
            await asyncio.Future()
        finally:
            ended.set()

    assert await run_on_loop(asyncio.sleep(0, "done"), background_loop()) == "done"
    waiting = asyncio.create_task(run_on_loop(wait_forever(), background_loop()))
    await eventually(started.is_set)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    await eventually(ended.is_set)


@pytest.mark.asyncio
async def test_result_is_reported_once_in_the_turn_in_which_the_coroutine_returns() -> None:
    events = []

    async def work() -> str:
        asyncio.get_running_loop().call_soon(events.append, "next turn")
        return "done"

    call = cross_thread.RemoteCall(lambda: events.append((call.result(), call.task)))
    call.start(work())
    await asyncio.wait({call.task})
    assert events == [("done", None), "next turn"]


@pytest.mark.asyncio
async def test_call_that_is_cancelled_before_its_first_step_fails_and_closes_its_coroutine() -> None:
    ended = asyncio.Event()
    work = fail(AssertionError("it has started"))
    call = cross_thread.RemoteCall(ended.set)
    call.start(work)
    call.cancel()
    await ended.wait()
    assert (inspect.getcoroutinestate(work), call.task) == (inspect.CORO_CLOSED, None)
    with pytest.raises(asyncio.CancelledError):
        call.result()


def test_coroutine_that_has_begun_on_the_calling_thread_continues_on_the_loop() -> None:
    async def work() -> asyncio.AbstractEventLoop:
        await to_loop()
        return asyncio.get_running_loop()

    begun = work()
    begun.send(None)
    assert run_blocking(begun, background_loop()) is background_loop()


@pytest.mark.parametrize("has_ended", [False, True])
def test_wait_raises_if_the_loop_closed_before_the_call_ended(has_ended: bool, monkeypatch) -> None:
    monkeypatch.setattr(cross_thread, "new_latch", lambda: Mock(acquire=Mock(side_effect=[False, True])))
    call = cross_thread.BlockingRemoteCall(Mock(is_closed=lambda: True))
    if has_ended:
        call.execute(int)
    with nullcontext() if has_ended else pytest.raises(RuntimeError, match="event loop has stopped"):
        assert call.wait()


def test_wait_polls_the_loop_until_exactly_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    waits = []
    monkeypatch.setattr(cross_thread, "new_latch", lambda: Mock(acquire=lambda timeout: waits.append(timeout)))
    monkeypatch.setattr(cross_thread, "now", lambda: 100 + sum(waits))
    assert not cross_thread.BlockingRemoteCall(Mock(is_closed=lambda: False)).wait(2.5)
    assert waits == [1, 1, 0.5]
