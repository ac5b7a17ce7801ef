"""Jitter changes the order between watches and between connections, but never within one."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from functools import partial
from random import Random

import pytest

from recipes import Client
from recipes.testing import EmbeddedNode
from tests.support import jitter
from tests.support.clock import NEVER
from tests.support.waiting import SECONDS_MAX, run_ready_tasks

pytestmark = pytest.mark.asyncio


@pytest.fixture(scope="module")
def node() -> Iterator[EmbeddedNode]:
    with EmbeddedNode() as embedded:
        yield embedded


@pytest.fixture
def lines(monkeypatch) -> list[jitter.DelayLine]:
    """The delay lines that have been made. Each delivers immediately, until :func:`hold` is called for it."""
    made = []

    class Line(jitter.DelayLine):
        def __init__(self, rng: Random) -> None:
            super().__init__(rng)
            self._seconds = 0
            made.append(self)

    monkeypatch.setattr(jitter, "DelayLine", Line)
    return made


def hold(line: jitter.DelayLine) -> None:
    line._seconds = NEVER


@pytest.mark.parametrize(("kind", "client_count"), [("watch", 1), ("network", 2)])
async def test_delayed_watch_is_overtaken_and_then_gets_its_events_in_order(
    kind, client_count, node, lines, monkeypatch
):
    jitter.KINDS[kind](monkeypatch, Random(0))
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(node.endpoint)) for _ in range(client_count)]
        slow = await stack.enter_async_context(clients[0].watch("slow"))
        await clients[0].put("slow", "0")
        await slow.next(SECONDS_MAX)
        (line,) = lines
        hold(line)

        fast = await stack.enter_async_context(clients[-1].watch("fast"))
        for key, value in [("slow", "1"), ("slow", "2"), ("fast", "3")]:
            await clients[-1].put(key, value)
        first_event = asyncio.ensure_future(slow.next(SECONDS_MAX))
        assert (await fast.next(SECONDS_MAX)).text == "3"
        await run_ready_tasks()
        assert not first_event.done()

        line.add = lambda callback: callback()
        line.flush()
        assert [(await first_event).text, (await slow.next(SECONDS_MAX)).text] == ["1", "2"]


async def test_delay_line_delivers_by_itself_and_in_order():
    delivered = asyncio.Queue()
    lines = (jitter.DelayLine(Random(seed)) for seed in range(100))
    line = next(line for line in lines if line._seconds)
    for number in range(3):
        line.add(partial(delivered.put_nowait, number))
    assert delivered.empty()
    assert [await delivered.get() for _ in range(3)] == [0, 1, 2]


async def test_number_of_stalls_in_a_test_is_limited(node, monkeypatch):
    stalls = []
    monkeypatch.setattr(jitter, "_sleep_with_gil", stalls.append)
    monkeypatch.setattr(jitter, "STALL_PROBABILITY", 1)
    jitter.stall_process(monkeypatch, Random(0))
    async with Client(node.endpoint) as client:
        for _ in range(jitter.STALLS_PER_TEST_MAX + 2):
            await client.get("key")
    assert len(stalls) == jitter.STALLS_PER_TEST_MAX
