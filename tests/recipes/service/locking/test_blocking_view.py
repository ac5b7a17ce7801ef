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
