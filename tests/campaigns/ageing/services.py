"""The declarations of the campaign's services, from which ``grant-service`` also derives their roles."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import Any

from recipes import Service
from tests.campaigns.ageing.workload import PATIENCE_SECONDS, ROOM_SECONDS, ROOMS, SETTINGS_KEY, TTL, Settings

WORKERS_PER_GENERATION = 2
"""So many instances of each generation also run a task and a subscription."""


class Handled:
    """The tasks and orders that the instances of one generation have handled, by the address of their sender."""

    def __init__(self) -> None:
        self.tasks: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self.orders: dict[str, asyncio.Event] = defaultdict(asyncio.Event)

    async def wait_for(self, address: str) -> None:
        """Wait until both the task and the order of an instance have been handled."""
        async with asyncio.timeout(PATIENCE_SECONDS):
            await self.tasks[address].wait()
            await self.orders[address].wait()


def web_instance(address: str, handled: Handled, *, has_handlers: bool) -> tuple[Service, Any]:
    """Return a short-lived instance that registers and reads the settings, and its task."""
    svc = Service("web", ttl=TTL, workers=has_handlers)
    svc.config(SETTINGS_KEY, Settings, default=Settings())
    svc.topic("orders", keep_messages=WORKERS_PER_GENERATION)
    svc.register(address=address, check=None, drain=0)

    @svc.task(name="resize")
    async def resize(image: str) -> None:
        handled.tasks[image].set()

    @svc.subscribe("orders")
    async def charge(order: str) -> None:
        handled.orders[order].set()

    return svc, resize


def declare_resident(svc: Any) -> tuple[Any, Any]:
    """Make the declarations that both long-lived services share. Return the settings and the view."""
    svc.topic(ROOMS, prefix=True, keep_seconds=ROOM_SECONDS)

    @svc.subscribe(ROOMS, prefix=True, broadcast=True)
    def relay(text: str) -> None:
        """Its metrics are what counts."""

    return svc.config(SETTINGS_KEY, Settings, default=Settings()), svc.discover("web")


def check_health(svc: Any) -> None:
    """Fail if a service has a problem. One that lacks a permission for its background work would just keep running."""
    health = svc.health()
    assert not health.failing, health
    assert not health.problems, health.problems
