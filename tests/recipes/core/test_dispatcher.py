"""Slots: the limits of lanes and of the process, fairness, and cancellation."""

import asyncio

import pytest

from recipes._core.dispatcher import Dispatcher

pytestmark = pytest.mark.asyncio


async def waiting_for(lane) -> asyncio.Task:
    task = asyncio.create_task(lane.acquire())
    await asyncio.sleep(0)  # one step of the loop, in which the task joins the waiters
    assert not task.done()
    return task


async def test_concurrency_limiter_enforces_both_its_global_and_per_consumer_limits():
    dispatcher = Dispatcher(limit=5)
    small, large = dispatcher.lane(2), dispatcher.lane(10)
    assert [small.try_acquire(9), large.try_acquire(9), large.try_acquire()] == [2, 3, 0]
    small.release(2)
    assert large.try_acquire(9) == 2


async def test_concurrency_limiter_gives_a_freed_slot_to_a_waiting_consumer_not_to_its_releaser():
    dispatcher = Dispatcher(limit=1)
    busy, other = dispatcher.lane(), dispatcher.lane()
    await busy.acquire()
    waiter = await waiting_for(other)
    busy.release()
    assert busy.try_acquire() == 0
    await waiter
    assert other.running == 1


async def test_concurrency_limiter_does_not_let_a_consumer_at_its_limit_block_other_consumers():
    dispatcher = Dispatcher(limit=2)
    full, other = dispatcher.lane(1), dispatcher.lane()
    await full.acquire()
    await other.acquire()
    first, second = await waiting_for(full), await waiting_for(other)
    other.release()
    await second
    assert not first.done()
    full.release()
    await first


@pytest.mark.parametrize("order", ["cancel, release", "release, cancel"])
async def test_concurrency_limiter_passes_the_slot_of_a_cancelled_waiter_to_the_next(order):
    dispatcher = Dispatcher(limit=1)
    holder, cancelled, last = dispatcher.lane(), dispatcher.lane(), dispatcher.lane()
    await holder.acquire()
    first, second = await waiting_for(cancelled), await waiting_for(last)
    steps = {"cancel": first.cancel, "release": holder.release}
    for step in order.split(", "):
        steps[step]()
    await second
    assert first.cancelled()
    assert (cancelled.running, last.running, dispatcher.running) == (0, 1, 1)
