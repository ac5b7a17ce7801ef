"""Background work does not keep the context variables of the call that happened to start it."""

from __future__ import annotations

import asyncio
import gc
from contextlib import AsyncExitStack, ExitStack
from contextvars import Context, ContextVar
from dataclasses import dataclass

import pytest

import recipes
from recipes import sync
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

request_id: ContextVar[str] = ContextVar("request_id")


@dataclass
class Settings:
    size: int = 0


def heirs(value: str) -> list[object]:
    """Return the unfinished tasks, timers and socket readers of all loops whose context has this request id."""
    contexts = [one for one in gc.get_objects() if type(one) is Context and one.get(request_id) == value]
    return [
        owner
        for owner in gc.get_referrers(*contexts)
        if (isinstance(owner, asyncio.Task) and not owner.done())
        or (isinstance(owner, asyncio.Handle) and not owner.cancelled() and is_pending(owner))
    ]


def is_pending(handle: asyncio.Handle) -> bool:
    if isinstance(handle, asyncio.TimerHandle):
        return handle._scheduled
    return getattr(handle._callback, "__name__", "") == "_read_ready"


def recipes_of(library, kv) -> list:
    return [
        library.Session(kv),
        library.Lock(kv, "lock"),
        library.Election(kv, "election").lead("me"),
        library.Cache(kv, "cache"),
        library.HotConfig(kv, "settings", model=Settings, default=Settings()),
        library.Registry(kv).register("web", "127.0.0.1:80", check=lambda: True),
        library.Registry(kv).discover("web"),
        library.Group(kv, "group").join("me"),
        library.RateLimiter(kv, "limit", 100),
        library.Partitioner(kv, "partitions", 2),
        library.Topic(kv, "topic").consume("group", shards=1),
        library.Work(kv, "pool").worker(),
        kv.watch("key"),
    ]


@pytest.mark.asyncio
async def test_async_client_background_tasks_do_not_inherit_the_callers_context_variables(
    endpoint: str, namespace: str
) -> None:
    async def request() -> None:
        request_id.set(namespace)
        kv = await opened.enter_async_context(recipes.Client([endpoint, endpoint], namespace=namespace, timeout=600))
        async with recipes.Lock(kv, "leaves a spare lease"):
            pass
        for recipe in recipes_of(recipes, kv):
            await opened.enter_async_context(recipe)
        assert asyncio.current_task() in heirs(namespace)

    async with AsyncExitStack() as opened:
        await asyncio.create_task(request())
        # Let the finished task's done callbacks run.
        await asyncio.sleep(0)
        assert heirs(namespace) == []


def test_blocking_client_background_tasks_do_not_inherit_the_callers_context_variables(
    endpoint: str, namespace: str
) -> None:
    def request() -> None:
        request_id.set(namespace)
        kv = opened.enter_context(sync.Client(endpoint, namespace=namespace, timeout=600))
        for recipe in recipes_of(sync, kv):
            opened.enter_context(recipe)

    with ExitStack() as opened:
        Context().run(request)
        assert heirs(namespace) == []


@pytest.mark.asyncio
async def test_queue_handlers_inherit_the_callers_context_variables_but_config_callbacks_do_not(
    kv: recipes.Client,
) -> None:
    seen: dict[str, str | None] = {}
    config = recipes.HotConfig(kv, "settings", model=Settings, default=Settings())
    config.on_change("size")(lambda old, new: seen.update(callback=request_id.get(None)))
    queue = recipes.Queue(kv, "queue")

    async def main() -> None:
        request_id.set("main")
        async with config:
            await kv.put("settings", '{"size": 1}')
            await queue.put("item")
            await queue.run(lambda job: seen.update(handler=request_id.get(None)))

    running = asyncio.create_task(main())
    await eventually(lambda: len(seen) == 2)
    queue.stop()
    await running
    assert seen == {"callback": None, "handler": "main"}
