"""How many round trips a service waits for, one after the other, when it starts and stops."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pydantic
import pytest
import pytest_asyncio

from recipes import Client, Service, Topic
from recipes.client.transport.channel import Channel
from recipes.pubsub.consumer_group.subscription_options import SubscriptionOptions

pytestmark = pytest.mark.asyncio

IDLE_ITERATIONS = 200
"""After this many iterations of the event loop without a new request, every task is waiting for a response."""


class LockStepNetwork:
    """Holds requests until no more follow, then sends them together and returns their responses together.

    Each such round is one round trip, however busy the machine is.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.round_trips = 0
        self._held: list[tuple[Callable[[], Any], asyncio.Future[asyncio.Task[bytes]]]] = []
        self._has_requests = asyncio.Event()
        self._is_round_counted = False
        self._seen: set[bytes] = set()
        unary = Channel.unary
        loop = asyncio.get_running_loop()

        async def held(channel: Channel, path: bytes, message: bytes, *args: Any, **options: Any) -> bytes:
            # Do not count the assignor's repeated read of the assignment, because the start does not wait for it.
            self._is_round_counted |= not (b"/assignment" in message and message in self._seen)
            self._seen.add(message)
            answered = loop.create_future()
            self._held.append((lambda: unary(channel, path, message, *args, **options), answered))
            self._has_requests.set()
            return (await answered).result()

        monkeypatch.setattr(Channel, "unary", held)

    def reset(self) -> None:
        """Count only the requests that begin from now on."""
        self.round_trips = 0
        self._is_round_counted = False
        self._seen.clear()

    async def run(self) -> None:
        while True:
            await self._has_requests.wait()
            while self._has_requests.is_set():
                self._has_requests.clear()
                for _ in range(IDLE_ITERATIONS):
                    await asyncio.sleep(0)
            held = [(send, answered) for send, answered in self._held if not answered.cancelled()]
            self._held = []
            self.round_trips += self._is_round_counted
            self._is_round_counted = False
            calls = [asyncio.ensure_future(send()) for send, _ in held]
            await asyncio.gather(*calls, return_exceptions=True)
            for call, (_, answered) in zip(calls, held, strict=True):
                if not answered.cancelled():
                    answered.set_result(call)


@pytest_asyncio.fixture
async def network(kv: Client, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LockStepNetwork]:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    monkeypatch.setattr("recipes.service.runtime.START_SECONDS", 30)
    # Disable the delay before a rebalance, because its timer would make the number of round trips vary.
    monkeypatch.setitem(SubscriptionOptions.__init__.__kwdefaults__, "settle", 0)
    with monkeypatch.context() as patches:
        network = LockStepNetwork(patches)
        running = asyncio.create_task(network.run())
        yield network
        running.cancel()
        await asyncio.wait({running})


class Limits(pydantic.BaseModel):
    connections: int = 1


async def test_start_requests_its_lease_settings_and_instances_in_one_round_trip(
    network: LockStepNetwork, endpoint: str, namespace: str
) -> None:
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=600)
    svc.config("limits", Limits, default=Limits())
    svc.discover("payments")
    svc.task(name="mail")(lambda: None)
    async with svc:
        assert (network.round_trips, svc.health().ok) == (1, True)


async def test_round_trips_until_a_service_leads_handles_a_message_and_has_stopped(
    network: LockStepNetwork, kv: Client, endpoint: str, namespace: str
) -> None:
    async def run_service() -> dict[str, int]:
        counts = {}
        handled = asyncio.Event()
        svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=600)

        @svc.leader("planner")
        async def plan() -> None:
            counts["leading"] = network.round_trips

        @svc.subscribe("orders")
        async def charge(order: str) -> None:
            counts["first message"] = network.round_trips
            handled.set()

        await Topic(kv, "orders").publish("waiting")
        network.reset()
        async with svc:
            await handled.wait()
            network.reset()
        return counts | {"stop": network.round_trips}

    assert await run_service() == {"leading": 2, "first message": 10, "stop": 3}
    assert await run_service() == {"leading": 2, "first message": 8, "stop": 3}
