"""The timers of the modules that a clock controls fire when the test says so, and all others in real time."""

from __future__ import annotations

import asyncio

import pytest

from recipes.client import retry
from tests.support.clock import Clock
from tests.support.waiting import eventually


def test_callbacks_run_in_the_order_of_their_due_times_unless_cancelled():
    clock, calls = Clock(), []
    for seconds in (3, 1, 9):
        clock.call_later(seconds, calls.append, seconds)
    clock.call_later(2, calls.append, 2).cancel()
    clock.advance(3)
    assert (calls, clock.pending) == ([1, 3], 1)


@pytest.mark.asyncio
async def test_controlled_module_waits_for_the_clock_while_the_test_keeps_the_real_time(monkeypatch):
    clock = Clock()
    clock.control(monkeypatch, retry)
    monkeypatch.setattr(retry, "backoff_seconds", lambda *_, **__: 0.001)
    backoff = asyncio.create_task(retry.StreamBackoff(None, most=1).wait())
    await eventually(lambda: clock.pending)
    await asyncio.wait({backoff}, timeout=0.01)
    assert not backoff.done()
    clock.advance(0.001)
    await backoff
    assert not clock.pending
