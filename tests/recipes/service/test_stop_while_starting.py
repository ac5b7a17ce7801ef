"""A ``stop()`` or a ``close()`` that arrives while something is still starting leaves nothing running."""

from __future__ import annotations

import asyncio
import itertools
import threading
from contextlib import suppress

import pytest

from recipes import Cache, Client, Group, RateLimiter, RecipeError, Registry, Session, Topic, Work, sync
from recipes._runtime.lifecycle import ClosedError
from recipes.client.transport.channel import Channel
from tests.recipes.leases import in_use
from tests.support.waiting import SECONDS_MAX, eventually, run_ready_tasks, until


@pytest.mark.parametrize("stopped_by", ["another thread", "the resource"])
def test_blocking_stop_during_the_start_ends_serve(node, namespace: str, stopped_by: str) -> None:
    svc = sync.Service("reports", endpoints=node.endpoint, namespace=namespace, ttl=60)
    is_starting = threading.Event()

    @svc.resource
    def database():
        is_starting.set()
        if stopped_by == "the resource":
            svc.stop()
        until(lambda: svc._runtime.is_draining)
        yield

    svc.task(name="idle")(lambda: None)
    serving = threading.Thread(target=svc.serve, daemon=True)
    serving.start()
    assert is_starting.wait(SECONDS_MAX)
    if stopped_by == "another thread":
        svc.stop()
    serving.join(SECONDS_MAX)
    assert not serving.is_alive()


RECIPES = {
    "session": lambda kv: Session(kv, ttl=60),
    "registration": lambda kv: Registry(kv).register("stock", "10.0.0.5:8000", ttl=60),
    "member": lambda kv: Group(kv, "g").join("m", ttl=60),
    "worker": lambda kv: Work(kv, "w").worker("a", ttl=60),
    "consumer group": lambda kv: Topic(kv, "t").consume("g", shards=1, ttl=60),
    "rate limiter": lambda kv: RateLimiter(kv, "r", rate=10),
}


async def close_during_request(recipe, number: int, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Close a recipe while one request of its ``open()`` is held back. Return False if that sends fewer requests."""
    is_held_back, may_continue = asyncio.Event(), asyncio.Event()
    numbers = itertools.count()
    send = Channel.unary

    async def unary(*args, **options):
        if next(numbers) == number:
            is_held_back.set()
            await may_continue.wait()
        return await send(*args, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Channel, "unary", unary)
        opening = asyncio.create_task(recipe.open())
        await eventually(lambda: is_held_back.is_set() or opening.done())
        was_opening = not opening.done()
        closing = asyncio.create_task(recipe.close())
        await run_ready_tasks()
        may_continue.set()
        await closing
        with suppress(RuntimeError, RecipeError):
            await opening
    return was_opening


@pytest.mark.asyncio
@pytest.mark.one_server_suffices
@pytest.mark.parametrize("kind", RECIPES)
async def test_close_during_any_request_of_open_leaves_no_lease(kv: Client, monkeypatch, kind: str) -> None:
    async def has_no_lease() -> bool:
        return not in_use(await kv.leases())

    for number in itertools.count():
        was_opening = await close_during_request(RECIPES[kind](kv), number, monkeypatch)
        await eventually(has_no_lease)
        if not was_opening:
            break
    assert number > 0


@pytest.mark.asyncio
async def test_view_that_is_closed_while_it_lists_its_keys_does_not_open(kv: Client) -> None:
    cache = Cache(kv, "prices/")
    opening = asyncio.create_task(cache.open())
    await asyncio.sleep(0)
    await cache.close()
    with pytest.raises(ClosedError):
        await opening
