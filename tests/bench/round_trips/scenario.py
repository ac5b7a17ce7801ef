"""A program that times the steps of one service, from its first deployment to its second stop.

Its arguments are the endpoint of the delaying proxy, that of the server itself, and an empty namespace. It prints the
seconds of each step as JSON. It uses only public names, because it also runs with the library of an earlier release.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from pydantic import BaseModel

from recipes import Client, ConfigStore, Service, Topic

QUIET_SECONDS = 2.0
"""The pause that lets the background requests of one step end before the next step is timed."""


class Limits(BaseModel):
    connections: int = 1


class Shop:
    """A service with one of each declaration, and the times at which its functions were first called."""

    def __init__(self, endpoint: str, namespace: str) -> None:
        loop = asyncio.get_running_loop()
        self.elected: asyncio.Future[float] = loop.create_future()
        self.handled: asyncio.Future[float] = loop.create_future()
        self.reloaded: asyncio.Future[float] = loop.create_future()
        self.service = Service("shop", endpoints=endpoint, namespace=namespace)
        self.service.discover("payments")
        self.service.config("limits", Limits, default=Limits()).on_change(self._reload)
        self.service.leader("planner")(self._lead)
        self.service.subscribe("orders")(self._handle)

    async def _lead(self) -> None:
        self.elected.set_result(time.monotonic())

    async def _handle(self, order: str) -> None:
        self.handled.set_result(time.monotonic())

    async def _reload(self, old: Limits, new: Limits) -> None:
        self.reloaded.set_result(time.monotonic())

    async def lock_cycle(self) -> None:
        async with self.service.lock("stock"):
            pass


@contextmanager
def timed(seconds: dict[str, float], step: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    seconds[step] = time.monotonic() - began


async def start(shop: Shop, orders: Topic) -> dict[str, float]:
    """Start the service while a message is waiting for it."""
    await orders.publish("order")
    began = time.monotonic()
    await shop.service.start()
    ended = {"start": time.monotonic(), "leading": await shop.elected, "first-message": await shop.handled}
    await asyncio.sleep(QUIET_SECONDS)
    return {step: at - began for step, at in ended.items()}


async def use(shop: Shop, operator: Client) -> dict[str, float]:
    """Time the calls of a running service, and its stop. The first lock and publish set up what later ones reuse."""
    seconds: dict[str, float] = {}
    await shop.lock_cycle()
    with timed(seconds, "lock-cycle"):
        await shop.lock_cycle()
    await shop.service.publish("receipts", "first")
    with timed(seconds, "publish"):
        await shop.service.publish("receipts", "second")
    began = time.monotonic()
    await ConfigStore(operator, "limits").update({"connections": 3})
    seconds["set-to-reader"] = await shop.reloaded - began
    await asyncio.sleep(QUIET_SECONDS)
    with timed(seconds, "stop"):
        await shop.service.stop()
    return seconds


async def main(delayed: str, direct: str, namespace: str) -> dict[str, float]:
    async with Client(direct, namespace=namespace) as nearby, Client(delayed, namespace=namespace) as operator:
        # Open the connection before the measurements begin.
        await operator.get("limits")
        await ConfigStore(nearby, "limits").update({"connections": 2})
        orders = Topic(nearby, "orders")
        deployed = Shop(delayed, namespace)
        cold = await start(deployed, orders)
        await deployed.service.stop()
        await deployed.service.client.close()
        restarted = Shop(delayed, namespace)
        warm = await start(restarted, orders)
        return {"cold-first-message": cold["first-message"], **warm, **await use(restarted, operator)}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(main(*sys.argv[1:]))))
