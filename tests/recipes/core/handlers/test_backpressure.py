"""How an attempt waits for room in a full backlog, in virtual time."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace

import pytest

from recipes._core.handlers import backpressure
from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.backpressure import Refusal, refusal_in, remember
from recipes._core.handlers.dispatcher import Dispatcher
from recipes._core.handlers.handler_runner import Runner
from recipes._core.stop_signal import StopReason, StopSignal, current_stop
from recipes._core.telemetry import AttemptTrace
from recipes.errors import QueueFullError, TopicFullError
from tests.recipes.core.handlers.attempts import RecordedAttempt
from tests.support.virtual_time import elapsed, in_virtual_time, settle


def refusal_until(seconds: float, written_at: float = -math.inf) -> Refusal:
    """Return the refusal of a backlog that has room from this time on."""

    async def is_refused() -> bool:
        return elapsed() < seconds

    return Refusal(asyncio.get_running_loop(), SimpleNamespace(closed=False), is_refused, written_at)


async def start(runner: Runner, function, timeout=None, *, waits_for_room: bool = True) -> RecordedAttempt:
    attempt = RecordedAttempt(runner, Handler.checked(function, timeout), "job")
    attempt._waits_for_room = waits_for_room
    attempt.trace = AttemptTrace({"attempt": 1, "cron_job": "x"})
    await runner.reserve()
    runner.lane.start(attempt)
    return attempt


async def run(function, timeout=None, **options) -> BaseException | None:
    """Run one attempt, and return the failure that its item is settled with."""
    runner = Runner(Dispatcher(), 1)
    attempt = await start(runner, function, timeout, **options)
    await runner.until_idle()
    return attempt.failure


async def wait_in_place(until: float, *, patience: float = 0, has_written: bool = True, stays: bool = True) -> bool:
    """Wait as a handler's write does, for a backlog that has room from the time ``until`` on."""
    signal = current_stop.get()
    if has_written:
        signal.has_written = True
    return await signal.runner.wait_in_place(
        signal, refusal_until(until), lambda: elapsed() < patience, stays=lambda: stays
    )


@pytest.mark.parametrize(("patience", "has_room", "seconds"), [(0, False, 0), (1, False, 1), (5, True, 2)])
@in_virtual_time()
async def test_wait_ends_with_room_or_with_the_callers_patience(patience, has_room, seconds) -> None:
    assert await refusal_until(2).wait(lambda: elapsed() < patience) == has_room
    assert elapsed() == seconds


@pytest.mark.parametrize(("is_closed", "is_running"), [(True, True), (False, False)], ids=["client", "event loop"])
@in_virtual_time()
async def test_backlog_is_assumed_to_have_room_ten_seconds_after_its_client_has_gone(is_closed, is_running) -> None:
    refusal = refusal_until(60)
    refusal.channel.closed = is_closed
    refusal.loop = SimpleNamespace(is_running=lambda: is_running)
    assert await refusal.wait(lambda: True)
    assert elapsed() == 10.1


@pytest.mark.parametrize(("began_at", "may_wait"), [(4, False), (5, False), (6, True)])
def test_call_that_may_have_filled_the_backlog_itself_never_waits(began_at, may_wait) -> None:
    error = remember(TopicFullError("full"), Refusal(None, None, None, written_at=5))
    assert (refusal_in(error, began_at) is error, refusal_in(error) is error) == (may_wait, may_wait)


def test_refusal_is_found_as_a_cause_and_in_a_group_of_nothing_but_refusals() -> None:
    first, second = TopicFullError("first"), TopicFullError("second")
    wrapped = ValueError()
    wrapped.__cause__ = first
    assert refusal_in(wrapped) is first
    assert refusal_in(ExceptionGroup("", [wrapped, second])) is first
    assert refusal_in(ExceptionGroup("", [first, ValueError()])) is None
    assert refusal_in(QueueFullError("raised by the application")) is None
    assert refusal_in(None) is None


@pytest.mark.parametrize(
    ("options", "timeout", "has_room", "seconds"),
    [
        ({}, None, True, 30),
        ({}, 5, False, 5),
        ({"has_written": False}, None, False, 0),
        ({"has_written": False, "patience": 1}, None, False, 1),
        ({"has_written": False, "patience": 60}, None, True, 30),
        ({"stays": False}, None, False, 0),
    ],
)
@in_virtual_time()
async def test_only_a_handler_that_has_written_waits_beyond_its_patience(
    monkeypatch, options, timeout, has_room, seconds
) -> None:
    monkeypatch.setattr(backpressure, "POLL_SECONDS", 0.5)
    outcomes = []

    async def handler(_) -> None:
        outcomes.append(await wait_in_place(30, **options))

    assert await run(handler, timeout) is None
    assert (outcomes, elapsed()) == ([has_room], seconds)


@pytest.mark.parametrize(
    ("delay", "waits", "timed_out_at"),
    [
        pytest.param(0, [], 10, id="no wait"),
        pytest.param(1, [[4]], 13, id="one wait"),
        pytest.param(1, [[4], [6]], 15, id="two waits"),
        pytest.param(1, [[4, 6]], 15, id="concurrent waits"),
        pytest.param(8, [[13]], 15, id="wait across the timeout"),
    ],
)
@in_virtual_time()
async def test_timeout_is_extended_by_the_time_in_which_a_write_waited(caplog, delay, waits, timed_out_at) -> None:
    async def handler(_) -> None:
        await asyncio.sleep(delay)
        for concurrent in waits:
            await asyncio.gather(*map(wait_in_place, concurrent))
        await asyncio.sleep(60)

    caplog.set_level("INFO", "recipes")
    assert isinstance(await run(handler, timeout=10), TimeoutError)
    assert elapsed() == timed_out_at
    assert caplog.text.count("waits for room") == bool(waits)


@in_virtual_time()
async def test_waiting_handler_lends_out_its_slot_and_continues_only_when_it_has_one_again() -> None:
    dispatcher = Dispatcher(limit=1)
    producer, consumer = Runner(dispatcher, 1), Runner(dispatcher, 1)
    await start(producer, lambda _: wait_in_place(2))
    await start(consumer, lambda _: asyncio.sleep(5))
    assert elapsed() == 0
    await producer.until_idle()
    assert (elapsed(), dispatcher.running) == (5, 0)


@pytest.mark.parametrize("event", ["drain", "cancel", "handler returns"])
@in_virtual_time()
async def test_write_stops_waiting_when_its_attempt_has_to_end(event) -> None:
    writes = []

    async def handler(_) -> None:
        writes.append(asyncio.create_task(wait_in_place(30, patience=0 if event == "drain" else 60)))
        await asyncio.sleep(1.05)
        if event == "cancel":
            current_stop.get().set(StopReason.CANCEL)
        if event != "handler returns":
            await writes[0]

    runner = Runner(Dispatcher(), 1)
    await start(runner, handler)
    await asyncio.sleep(1.05)
    if event == "drain":
        await runner.drain(60)
    assert not await writes[0]
    assert elapsed() == 1.1


@in_virtual_time()
async def test_write_that_has_outlived_its_attempt_waits_only_briefly() -> None:
    current_stop.set(StopSignal(Runner(Dispatcher(), 1)))
    assert not await wait_in_place(30, patience=1)
    assert elapsed() == 1


@pytest.mark.parametrize(
    ("case", "is_released", "seconds"),
    [
        ("refused", True, 3),
        ("unknown topic", True, 10),
        ("has written", False, 0),
        ("cannot be released", False, 0),
        ("stopped", False, 0),
    ],
)
@in_virtual_time()
async def test_refused_item_is_kept_until_there_is_room_and_then_released(case, is_released, seconds) -> None:
    error = TopicFullError("full")

    async def handler(_) -> None:
        if case == "stopped":
            current_stop.get().set(StopReason.CANCEL)
        if case != "unknown topic":
            remember(error, refusal_until(3, written_at=math.inf if case == "has written" else -math.inf))
        raise error

    failure = await run(handler, waits_for_room=case != "cannot be released")
    assert type(failure) is (asyncio.CancelledError if is_released else TopicFullError)
    assert elapsed() == seconds


@pytest.mark.parametrize("is_draining", [False, True])
@in_virtual_time()
async def test_refusal_of_a_handler_that_has_written_is_a_failure_except_during_a_drain(is_draining) -> None:
    async def handler(_) -> None:
        await asyncio.sleep(1)
        raise remember(TopicFullError("full"), refusal_until(30, written_at=asyncio.get_running_loop().time()))

    runner = Runner(Dispatcher(), 1)
    attempt = await start(runner, handler)
    await settle()
    await (runner.drain(60) if is_draining else runner.until_idle())
    assert type(attempt.failure) is (asyncio.CancelledError if is_draining else TopicFullError)
    assert elapsed() == 1
