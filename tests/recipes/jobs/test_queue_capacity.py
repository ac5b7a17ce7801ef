"""``max_items``: producers get an error instead of filling the store."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from recipes import Client, Queue, QueueFullError, Work
from tests.recipes.ctl.inventory.commands import kvctl
from tests.recipes.jobs.queue_workers import Meter, meter
from tests.recipes.unreliable import lose_response

__all__ = ["meter"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 60


async def test_max_items_counts_unfinished_items_but_not_dead_letters(kv: Client) -> None:
    queue = Queue(kv, "mail", max_items=3)
    await Queue(kv, "mail").put("from a producer without a bound")
    await queue.put("later", delay=3600)
    with pytest.raises(QueueFullError, match=r"queue 'mail' is full: 2 items .*max_items=3"):
        await queue.put_many(["a", "b"])
    await queue.put("c")
    async with queue.consumer() as jobs:
        job = await jobs.claim(timeout=SECONDS)
        with pytest.raises(QueueFullError):
            await queue.put("d")
        await job.reject("no")
    await queue.put("d")
    stats = await queue.stats()
    assert (stats.ready, stats.delayed, stats.dead) == (2, 1, 1)


@pytest.mark.parametrize(("most", "batch"), [(30, 1), (450, 100), (450, 7)])
async def test_concurrent_producers_fill_a_queue_exactly_to_max_items(kv: Client, most: int, batch: int) -> None:
    stored: list[str] = []

    async def produce(count: int) -> None:
        queue = Queue(kv, "mail", max_items=most)
        with suppress(QueueFullError):
            while len(stored) <= most:
                stored.extend(await queue.put_many(["x"] * count))

    await asyncio.gather(*(produce(count) for count in (1, batch) * 6))
    assert len(stored) == (await Queue(kv, "mail").stats()).ready == most


async def test_concurrent_producers_need_no_retries_below_max_items(kv: Client, meter: Meter) -> None:
    await asyncio.gather(*(Queue(kv, "mail", max_items=1000).put("x") for _ in range(50)))
    # The client also asks once how full the store is.
    assert meter.requests == 2 * 50 + 1


async def test_duplicate_put_succeeds_in_a_full_queue(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    queue = Queue(kv, "mail", max_items=2)
    await queue.put("x", id="named")
    lose_response(monkeypatch, b"to ada", lambda deliver: deliver())
    for item_id in (await queue.put("to ada"), "named"):
        assert await queue.put("x", id=item_id) == item_id
    assert (await queue.stats()).ready == 2


async def test_max_items_bounds_both_the_shared_and_the_per_worker_queues_of_a_work_pool(kv: Client) -> None:
    work = Work(kv, "mail", max_items=1)
    for worker in (None, "ada"):
        await work.submit("x", worker=worker)
        with pytest.raises(QueueFullError):
            await work.submit("y", worker=worker)


async def test_invalid_max_items_is_rejected(kv: Client) -> None:
    with pytest.raises(ValueError, match="max_items=0"):
        Work(kv, "mail", max_items=0)
    with pytest.raises(ValueError, match="3 items exceeds max_items"):
        await Queue(kv, "mail", max_items=2).put_many(["x"] * 3)


async def test_kvctl_push_respects_max_items(endpoint: str, namespace: str) -> None:
    push = ("queue", "push", "mail", "x", "--namespace", namespace, "--max-items")
    await asyncio.to_thread(kvctl, endpoint, *push, "1")
    assert "is full" in (await asyncio.to_thread(kvctl, endpoint, *push, "1", code=75))[1]
    assert "--max-items=-1" in (await asyncio.to_thread(kvctl, endpoint, *push, "-1", code=128))[1]
