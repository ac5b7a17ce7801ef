"""Which calls of a plain function block, and which return a coroutine."""

from __future__ import annotations

import asyncio
import inspect

import pytest

from recipes.client.event_loops.background import background_loop
from recipes.service.handlers.blocking_view import BlockingView


class Job:
    async def ack(self):
        return True


@pytest.fixture
def job():
    return BlockingView(Job(), background_loop())


def from_thread(call):
    return call


def test_call_blocks_in_a_loop_whose_condition_uses_from_thread(job):
    results = []
    while from_thread(not results):
        results.append(job.ack())
    assert results == [True]


def test_call_blocks_in_a_finally_that_uses_from_thread(job):
    try:
        results = []
    finally:
        from_thread(None)
        results.append(job.ack())
    assert results == [True]


def test_wait_with_a_timeout_always_blocks():
    is_set = from_thread(BlockingView(asyncio.Event(), background_loop()).wait(0))
    assert is_set is False


def test_call_in_the_arguments_of_a_coroutine_runner_returns_a_coroutine(job):
    calls = [
        from_thread(job.ack()),
        from_thread(call=job.ack()),
        from_thread(*[job.ack()]),
        asyncio.wait_for(
            job.ack(),
            timeout=None,
        ),
    ]
    for call in calls:
        assert inspect.iscoroutine(call)
        assert asyncio.run_coroutine_threadsafe(call, background_loop()).result() is True


def test_call_that_is_stored_for_a_coroutine_runner_returns_a_coroutine(job):
    loop = background_loop()
    call = job.ack()
    acknowledged = asyncio.run_coroutine_threadsafe(call, loop).result()
    assert acknowledged is True
    call = job.ack()
    limited = asyncio.wait_for(call, None)
    assert asyncio.run_coroutine_threadsafe(limited, loop).result() is True


def test_stored_result_that_is_only_an_argument_of_another_coroutine_is_a_value(job):
    result = job.ack()
    echoed = asyncio.run_coroutine_threadsafe(asyncio.sleep(0, result), background_loop()).result()
    assert echoed is True
