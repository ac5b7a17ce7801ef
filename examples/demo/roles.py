"""The demo's client processes, one function per role.

Each takes the cluster's endpoints and the process name, and logs to standard output.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable

from pydantic import BaseModel, Field

from recipes import (
    Client,
    Election,
    HotConfig,
    Lock,
    Put,
    Registry,
    Resync,
    Topic,
)

TTL_SECONDS = 5


class Settings(BaseModel):
    """The settings that the ``app`` role hot-reloads."""

    pool_size: int = Field(gt=0, le=100)
    greeting: str = "hello"


def log(text: str) -> None:
    """Print a line unbuffered, because the supervisor waits for it."""
    print(text, flush=True)


async def service(endpoint: str, name: str) -> None:
    """Register as a service instance, until killed."""
    async with (
        Client(endpoint) as kv,
        Registry(kv).register(
            "payments", f"10.0.0.{name[-1]}:8443", instance_id=name, ttl=TTL_SECONDS
        ),
    ):
        log("registered")
        await asyncio.Event().wait()


async def worker(endpoint: str, name: str) -> None:
    """Acquire the lock, and make a guarded write."""
    async with Client(endpoint) as kv:
        log("requests the lock")
        async with Lock(kv, "jobs/nightly", ttl=TTL_SECONDS, owner=name) as held:
            log(f"holds the lock, fencing token {held.fencing_token}")
            result = await kv.txn(when=[held.guard()], then=[Put("results/nightly", f"by {name}")])
            log(f"guarded write {'accepted' if result.succeeded else 'rejected'}")
            # The first holder hangs in its work until it is killed; the next one finishes.
            if name == "worker-1":
                await asyncio.Event().wait()
        log("released the lock")


async def candidate(endpoint: str, name: str) -> None:
    """Campaign, then lead until killed."""
    async with Client(endpoint) as kv:
        log("campaigns")
        async with Election(kv, "elections/scheduler", ttl=TTL_SECONDS).lead(name) as leadership:
            log(f"leads, fencing token {leadership.fencing_token}")
            await asyncio.Event().wait()


async def subscriber(endpoint: str, name: str) -> None:
    """Replay the topic, then receive new messages."""
    async with Client(endpoint) as kv, Topic(kv, "orders").subscribe(replay=True) as messages:
        log("subscribed")
        async for message in messages:
            if isinstance(message, Resync):
                log(f"missed messages up to offset {message.trimmed}")
            else:
                log(f"received {message.text}")


async def app(endpoint: str, name: str) -> None:
    """Hot-reload the settings."""
    async with Client(endpoint) as kv, HotConfig(kv, "config/app", model=Settings) as config:

        @config.on_change("pool_size")
        def resize(old: int, new: int) -> None:
            log(f"pool resized from {old} to {new}")

        @config.on_invalid
        def rejected(error: Exception) -> None:
            log(f"rejected invalid settings, keeps pool_size={config.current.pool_size}")

        log(f"runs with pool_size={config.current.pool_size}")
        await asyncio.Event().wait()


ROLES: dict[str, Callable[[str, str], Awaitable[None]]] = {
    "service": service,
    "worker": worker,
    "candidate": candidate,
    "subscriber": subscriber,
    "app": app,
}


async def run(role: str, endpoint: str, name: str) -> None:
    """Run one role; the supervisor kills the process."""
    if role not in ROLES:
        sys.exit(f"unknown role {role!r}; choose from {', '.join(ROLES)}")
    await ROLES[role](endpoint, name)
