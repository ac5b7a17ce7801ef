"""One caller's operations. Each load yields the duration of one operation after another, in seconds."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import count
from statistics import median
from time import perf_counter
from uuid import uuid4

from pydantic import BaseModel

from recipes import Client, Discovery, Election, HotConfig, Lock, Registry, Tls, Topic
from recipes.service.recipe_use import RecipeUse
from tests.bench.coordination.meter import STALL_SECONDS, WARM_UP_SHARE
from tests.bench.servers import BenchCluster

ADDRESS = "127.0.0.1:8000"
"""The address is only stored. Nothing connects to it."""

MESSAGE = "m" * 120

Durations = AsyncGenerator[float, None]
Load = Callable[[Client, Client, str], Durations]
"""Takes the caller's client, the reader's client and an unused name."""


class Settings(BaseModel):
    """What a reader validates."""

    number: int = 0


async def lock(caller: Client, reader: Client, name: str) -> Durations:
    """Acquire and release a free lock."""
    while True:
        began = perf_counter()
        async with Lock(caller, name):
            pass
        yield perf_counter() - began


async def elect(caller: Client, reader: Client, name: str) -> Durations:
    """Win an election without other candidates, and resign."""
    while True:
        began = perf_counter()
        leadership = await Election(caller, name).campaign(ADDRESS)
        await leadership.resign()
        yield perf_counter() - began


async def publish(caller: Client, reader: Client, name: str) -> Durations:
    """Publish a message, and wait for its acknowledgement."""
    topic = Topic(caller, name)
    while True:
        began = perf_counter()
        await topic.publish(MESSAGE)
        yield perf_counter() - began


async def reload(caller: Client, reader: Client, name: str) -> Durations:
    """Put a document, and wait for the reader's callback."""
    changes: asyncio.Queue[Settings] = asyncio.Queue()
    async with HotConfig(reader, name, model=Settings, default=Settings(), debounce=0) as settings:
        settings.on_change(lambda old, new: changes.put_nowait(new))
        for number in count(1):
            document = Settings(number=number).model_dump_json()
            began = perf_counter()
            await caller.put(name, document)
            await changes.get()
            yield perf_counter() - began


async def discover(caller: Client, reader: Client, name: str) -> Durations:
    """Register an instance, and wait for the reader's callback. Its removal is not timed."""
    sizes: asyncio.Queue[int] = asyncio.Queue()

    async def wait_for_size(size: int) -> None:
        while await sizes.get() != size:
            pass

    async with Discovery(reader, name) as view:
        view.on_change(lambda change: sizes.put_nowait(len(view.instances)))
        while True:
            began = perf_counter()
            async with Registry(caller).register(name, ADDRESS):
                await wait_for_size(1)
                duration = perf_counter() - began
            await wait_for_size(0)
            yield duration


LOADS: dict[str, Load] = {
    "lock and release": lock,
    "campaign and resign": elect,
    "publish": publish,
    "a setting to its reader": reload,
    "a new instance to its reader": discover,
}

RECIPES: dict[Load, str] = {
    lock: "lock",
    elect: "election",
    publish: "publish",
    reload: "config-editor",
    discover: "service",
}
"""The recipe whose permissions each load needs."""


async def _collect(durations: Durations, seconds: float) -> list[float]:
    """Return the durations of the operations that begin within this time, and of at least one."""
    deadline = perf_counter() + seconds
    found = [await anext(durations)]
    while perf_counter() < deadline:
        found.append(await anext(durations))
    return found


def measure(load: Load, cluster: BenchCluster, caller_url: str, reader_url: str, seconds: float) -> float:
    """Return the median duration of a load's operations after a warm-up."""
    name = uuid4().hex[:8]
    tls = cluster.admit([RecipeUse(RECIPES[load], name)])
    return asyncio.run(_measure(load, name, caller_url, reader_url, tls, seconds))


async def _measure(load: Load, name: str, caller_url: str, reader_url: str, tls: Tls | None, seconds: float) -> float:
    async with (
        asyncio.timeout(seconds + STALL_SECONDS),
        Client(caller_url, tls=tls) as caller,
        Client(reader_url, tls=tls) as reader,
        aclosing(load(caller, reader, name)) as durations,
    ):
        await _collect(durations, WARM_UP_SHARE * seconds)
        return median(await _collect(durations, seconds))
