"""The demo's client processes. Each role is a function that declares what a ``Service`` does."""

from __future__ import annotations

import asyncio
import sys

from pydantic import BaseModel, Field

from recipes import Leadership, Put, Service

TTL_SECONDS = 5


class Settings(BaseModel):
    """The settings that the ``app`` role hot-reloads."""

    pool_size: int = Field(default=8, gt=0, le=100)


class Order(BaseModel):
    """The event that the ``subscriber`` role handles."""

    id: int


def log(text: str) -> None:
    """Print a line unbuffered, because the supervisor waits for it."""
    print(text, flush=True)


async def service(svc: Service, name: str) -> None:
    """Register an address. Nothing listens there, so it has no health check."""
    svc.register(address=f"{name}:8443", check=None)
    async with svc:
        log("started")
        await asyncio.Event().wait()


async def worker(svc: Service, name: str) -> None:
    """Acquire the lock, and make a guarded write."""
    log("requests the lock")
    async with svc.lock("locks/nightly", timeout=120) as held:
        log(f"holds the lock, fencing token {held.fencing_token}")
        result = await svc.client.txn(when=[held.guard()], then=[Put("results/nightly", name)])
        log(f"guarded write {'accepted' if result.succeeded else 'rejected'}")
        # The first holder hangs in its work until it is killed; the next one finishes.
        if name == "worker-1":
            await asyncio.Event().wait()
    log("released the lock")


async def candidate(svc: Service, name: str) -> None:
    """Campaign, then lead until killed."""

    @svc.leader("planner")
    async def plan(leadership: Leadership) -> None:
        log(f"leads, fencing token {leadership.fencing_token}")
        await leadership.revoked.wait()

    log("campaigns")
    await svc.serve()


async def subscriber(svc: Service, name: str) -> None:
    """Handle the topic's stored events, then new ones."""

    @svc.subscribe("orders", group="billing", replay=True, timeout=60)
    async def charge(order: Order) -> None:
        log(f"received order {order.id}")

    await svc.serve()


async def app(svc: Service, name: str) -> None:
    """Hot-reload the settings."""
    # In production, also pass cache=, so that a process can start during an outage.
    settings = svc.config("config/app", Settings, default=Settings())

    @settings.on_change("pool_size")
    def resize(old: int, new: int) -> None:
        log(f"pool resized from {old} to {new}")

    @settings.on_invalid
    def rejected(error: Exception) -> None:
        log(f"rejected invalid settings, keeps pool_size={settings.current.pool_size}")

    async with svc:
        log(f"runs with pool_size={settings.current.pool_size}")
        await asyncio.Event().wait()


ROLES = {
    "service": ("payments", service),
    "worker": ("reports", worker),
    "candidate": ("dispatch", candidate),
    "subscriber": ("billing", subscriber),
    "app": ("search", app),
}
"""The service's name and the function of each role."""


async def run(role: str, endpoint: str, name: str) -> None:
    """Run one role; the supervisor kills the process."""
    if role not in ROLES:
        sys.exit(f"unknown role {role!r}; choose from {', '.join(ROLES)}")
    service_name, play = ROLES[role]
    await play(Service(service_name, endpoints=endpoint, ttl=TTL_SECONDS), name)
