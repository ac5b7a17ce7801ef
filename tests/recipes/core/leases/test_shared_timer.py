"""Delayed calls that share a timer. In virtual time."""

from __future__ import annotations

import asyncio
import gc
import weakref
from unittest.mock import Mock, patch

import pytest

from recipes._core.leases.leased_key import start_on_shared_timer
from tests.support.virtual_time import elapsed, in_virtual_time

virtual = in_virtual_time()


@virtual
async def test_each_call_runs_once_after_its_own_delay() -> None:
    times = []
    for delay, pause in [(10, 1), (3, 3), (10, 7), (10, 30), (10, 30)]:
        start_on_shared_timer(delay, lambda: times.append(elapsed()))
        await asyncio.sleep(pause)
    assert times == pytest.approx([4, 10, 14, 21, 51])


@pytest.mark.parametrize("cancelled_after", [0, 7])
@virtual
async def test_cancelled_call_does_not_run_and_delays_no_other(cancelled_after: int) -> None:
    first, second, third = Mock(), Mock(), Mock()
    start_on_shared_timer(10, first).cancel()
    await asyncio.sleep(5)
    call = start_on_shared_timer(10, second)
    start_on_shared_timer(10, third)
    await asyncio.sleep(cancelled_after)
    call.cancel()
    await asyncio.sleep(11 - cancelled_after)
    assert (first.call_count, second.call_count, third.call_count) == (0, 0, 1)


@virtual
async def test_calls_that_are_cancelled_early_set_one_timer_together() -> None:
    loop = asyncio.get_running_loop()
    with patch.object(loop, "call_later", wraps=loop.call_later) as call_later:
        for _ in range(5):
            start_on_shared_timer(10, Mock()).cancel()
        await asyncio.sleep(30)
    assert [call.args[0] for call in call_later.call_args_list] == [10, 30]


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_pending_call_does_not_keep_a_loop_alive_that_was_dropped_without_being_closed() -> None:
    async def start() -> None:
        start_on_shared_timer(3600, Mock())

    loop = asyncio.new_event_loop()
    loop.run_until_complete(start())
    reference = weakref.ref(loop)
    del loop
    gc.collect()
    assert reference() is None
