"""A program that ends an event loop at each request of each recipe, and reports the tasks that are left.

It closes nothing, so it cannot run in the process of other tests.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import recipes
from recipes import Client
from recipes.client.transport.channel import Channel
from recipes.primitives.keys import PARTITION_CLAIMS, partitioner_base

Handler = Callable[..., Awaitable[None]]


async def partitioner(kv: Client, handle: Handler) -> None:
    # Hold the claim of partition 0, as a previous owner that is slow to hand it over would.
    await recipes.Lock(kv, f"{partitioner_base('users')}{PARTITION_CLAIMS}0", ttl=60).acquire()
    member = await recipes.Partitioner(kv, "users", 2, ttl=60, settle=0).open()
    await handle(await member.next())


async def consumer_group(kv: Client, handle: Handler) -> None:
    topic = recipes.Topic(kv, "orders")
    await topic.publish("placed")
    await topic.consume("billing", shards=1, ttl=60).run(handle)


async def queue(kv: Client, handle: Handler) -> None:
    await recipes.Queue(kv, "mail").put("hello")
    await recipes.Queue(kv, "mail").run(handle)


async def work(kv: Client, handle: Handler) -> None:
    await recipes.Work(kv, "render").submit("scene")
    await recipes.Work(kv, "render").run(handle)


async def cron(kv: Client, handle: Handler) -> None:
    await recipes.Cron(kv, "report", "@daily", late=2 * 86_400, retry=True, ttl=60).run(handle)


async def election(kv: Client, handle: Handler) -> None:
    await recipes.Election(kv, "leader", ttl=60).run(handle)


async def views(kv: Client, handle: Handler) -> None:
    group = recipes.Group(kv, "team")
    limiter = recipes.RateLimiter(kv, "mail", rate=5, ttl=60)
    await handle(await asyncio.gather(group.join(ttl=60).open(), group.view().open(), limiter.open()))


async def limit(kv: Client, handle: Handler) -> None:
    await handle(await recipes.Limit(kv, "login", 5, per=60).allow("ada"))


async def run_until(last_request: int, use: Callable[..., Awaitable[None]]) -> tuple[asyncio.AbstractEventLoop, bool]:
    """Use a recipe until it sends a request or calls its handler. Return the loop, and whether it was the handler."""
    unary = Channel.unary
    requests = itertools.count(1)
    ended = asyncio.Event()
    handled = []

    def counted(*args: Any, **kwargs: Any) -> Any:
        if next(requests) == last_request:
            ended.set()
        return unary(*args, **kwargs)

    async def handle(item: object) -> None:
        handled.append(item)
        ended.set()

    kv = Client(sys.argv[1], namespace=f"{use.__name__}/{last_request}/", timeout=60)
    with patch.object(Channel, "unary", counted):
        using = asyncio.create_task(use(kv, handle))
        using.add_done_callback(lambda _: ended.set())
        await ended.wait()
    if using.done():
        using.result()
    return asyncio.get_running_loop(), bool(handled)


def main() -> None:
    for use in (partitioner, consumer_group, queue, work, cron, election, views, limit):
        for last_request in itertools.count(1):
            loop, was_handled = asyncio.run(run_until(last_request, use))
            if left := asyncio.all_tasks(loop):
                print(f"{use.__name__}, after request {last_request}: {left}")
            if was_handled:
                break


if __name__ == "__main__":
    main()
