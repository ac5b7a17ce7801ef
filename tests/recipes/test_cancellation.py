"""Opening what lives for long, cancelled at every await: nothing is left behind, and it can be opened again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

import pytest

from recipes import Client, ConfigConflictError, ConfigStore, HotConfig, Registry, Session, Topic
from tests.recipes.cancellation import Moment, at_every_await
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio

CLIENT = ("recipes-watch", "recipes-keepalive")


class Lasting(Protocol):
    """What is opened and closed."""

    def open(self) -> Coroutine[Any, Any, object]: ...

    async def close(self) -> None: ...


def registration(kv: Client) -> Lasting:
    async def check() -> bool:
        return True

    return Registry(kv).register("s", "a:1", ttl=600, check=check)


def discovery(kv: Client) -> Lasting:
    return Registry(kv).discover("s")


def config(kv: Client) -> Lasting:
    return HotConfig(kv, "c", model=dict[str, int], default={})


def group(kv: Client) -> Lasting:
    return Topic(kv, "orders").consume("billing", shards=2, ttl=600)


@pytest.mark.parametrize("moment", ["early", "late"])
@pytest.mark.parametrize("make", [registration, discovery, config, group])
async def test_recipe_open_cancelled_at_any_await_leaves_no_lease_watch_or_task(
    kv: Client, make: Callable[[Client], Lasting], moment: Moment
) -> None:
    tasks = asyncio.all_tasks()
    opened: list[Lasting] = []

    async def run() -> None:
        opened.append(make(kv))
        await opened[-1].open()

    async def close(_: None) -> None:
        await opened[-1].close()

    async def check(number: int, outcome: str) -> None:
        leased = [item.key async for item in kv.scan("") if item.lease_id]
        assert not leased, (number, outcome)
        assert not kv._core.watches._subscriptions, (number, outcome)

    await at_every_await(run, check, moment=moment, unless_done=close)
    await kv.get("a round trip")
    # The client may still be opening its connection for lease renewals, and that task is not the recipe's.
    await kv._core.keepalives(own_thread=False)._channel.connection(SECONDS_MAX)
    # The client's own tasks stay until it is closed.
    left = {task for task in asyncio.all_tasks() - tasks if not task.done() and task.get_name() not in CLIENT}
    assert not left


@pytest.mark.parametrize("steps", range(6))
async def test_client_is_closed_even_if_close_is_cancelled(endpoint: str, steps: int) -> None:
    tasks = asyncio.all_tasks()
    kv = Client(endpoint)
    async with Session(kv), kv.watch("k") as events:
        await events.started()
    closing = asyncio.create_task(kv.close())
    for _ in range(steps):
        await asyncio.sleep(0)
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    # If the task was cancelled before its first step, closing never began.
    if steps:
        with pytest.raises(RuntimeError, match="the client is closed"):
            await kv.get("k")
        assert asyncio.all_tasks() == tasks
    await kv.close()


@pytest.mark.parametrize("moment", ["early", "late"])
async def test_cancelled_config_publish_is_atomic(kv: Client, moment: Moment) -> None:
    store = ConfigStore(kv, "c")
    await store.publish('{"size": 0}')
    sizes = iter(range(1, 1000))

    async def run() -> None:
        try:
            await store.publish(f'{{"size": {next(sizes)}}}')
        except ConfigConflictError:
            # The previous, cancelled publish has reached the server only now.
            pass

    async def done(_: None) -> None:
        pass

    async def check(number: int, outcome: str) -> None:
        current = await store.current()
        assert current is not None
        # The document is never stored without its history entry.
        assert current.action == "publish", (number, outcome)

    await at_every_await(run, check, moment=moment, unless_done=done)
