"""A release wakes those whose turn it is, not everybody: messages are counted with 50 contenders."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from recipes import Client, Session
from recipes.client.transport.channel import Channel
from recipes.client.transport.watch import WatchHub
from tests.recipes.conftest import THROUGH_PROXY
from tests.recipes.exclusion_checker import MAKERS

pytestmark = pytest.mark.asyncio

CONTENDERS = 50
SECONDS = 60


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "election", "write", "semaphore1", "semaphore2"])
async def test_lock_release_cost_is_independent_of_the_number_of_waiters(
    kv: Client, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = events = 0
    unary, receive_events = Channel.unary, WatchHub._receive_events

    async def count_request(channel: Channel, *args: Any, **kwargs: Any) -> bytes:
        nonlocal requests
        requests += channel is kv._channel
        return await unary(channel, *args, **kwargs)

    def count_events(hub: WatchHub, subscription: Any, response: Any) -> None:
        nonlocal events
        events += len(response.events)
        receive_events(hub, subscription, response)

    monkeypatch.setattr(Channel, "unary", count_request)
    monkeypatch.setattr(WatchHub, "_receive_events", count_events)
    order: list[int] = []
    all_wait = asyncio.Event()

    async def take_part(session: Session) -> None:
        async with MAKERS[kind](kv, "held/x", session=session) as held:
            order.append(held.fencing_token)
            await all_wait.wait()

    async with Session(kv, ttl=60) as session, asyncio.timeout(SECONDS):
        tasks = [asyncio.ensure_future(take_part(session)) for _ in range(CONTENDERS)]
        while (await kv.range("held/x/", prefix=True, count_only=True)).count < CONTENDERS:
            pass
        requests = events = 0
        all_wait.set()
        await asyncio.gather(*tasks)
    # With two permits, two contenders can acquire together, and their responses may arrive in either order.
    assert order == sorted(order) or kind == "semaphore2"
    # Each release takes one request, and wakes one waiter, which reads the queue. The first waiter of a semaphore also
    # notifies the next. If each release woke all waiters, there would be over a thousand requests. Behind the gRPC
    # proxy, each watch adds a read.
    assert requests <= (7 if THROUGH_PROXY else 5) * CONTENDERS
    assert events <= 4 * CONTENDERS
