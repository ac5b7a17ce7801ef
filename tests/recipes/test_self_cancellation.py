"""Application code that cancels its own task has failed. It neither ends its recipe nor gets unlimited attempts."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from pydantic import BaseModel

from recipes import Client, Cron, Election, HotConfig, Partitioner, Queue, Service, Topic, Work
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 30
REASON = "its task was cancelled"


async def cancel_own_task():
    """Do what a hand-written timeout does."""
    asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
    await asyncio.Future()


@asynccontextmanager
async def running(loop):
    task = asyncio.create_task(loop)
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@pytest.mark.parametrize("timeout", [None, SECONDS])
@pytest.mark.parametrize("kind", ["queue", "pool", "group"])
async def test_item_whose_handler_cancels_its_task_is_dead_lettered_after_max_tries(kv: Client, kind, timeout):
    attempts, dead = [], asyncio.Queue()

    async def handler(item):
        attempts.append(item.text)
        await cancel_own_task()

    if kind == "group":
        topic = Topic(kv, "mail")
        source, send = topic.consume("g", shards=1, max_tries=2, retry_delay=0), topic.publish
    else:
        source = (Queue if kind == "queue" else Work)(kv, "mail", max_tries=2, retry_delay=0)
        send = source.put if kind == "queue" else source.submit
    await send("a")
    async with running(source.run(handler, timeout=timeout, on_dead_letter=dead.put)):
        await asyncio.wait_for(dead.get(), SECONDS)
    assert attempts == ["a", "a"]


async def test_service_task_that_cancels_its_task_is_dead_lettered_with_the_reason(kv: Client, endpoint, namespace):
    svc = Service("shop", endpoints=endpoint, namespace=namespace)

    @svc.task(max_tries=2, retry_delay=0, keep=None)
    async def send():
        await cancel_own_task()

    async def is_dead():
        return (await send.status(job_id)).state == "dead"

    async with svc:
        job_id = await send.enqueue()
        await eventually(is_dead)
        assert REASON in (await send.status(job_id)).error


@pytest.mark.parametrize("cause", ["lost claim", "closed group"])
async def test_cancellation_by_the_recipe_is_no_failure_even_if_the_handler_replaces_it(kv: Client, cause, caplog):
    started, ended = asyncio.Queue(), asyncio.Event()

    async def handler(item):
        started.put_nowait(item)
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            ended.set()
            # Replace the cancellation with a new CancelledError, as gather(return_exceptions=True) may do.
            raise asyncio.CancelledError from None

    if cause == "lost claim":
        source = Queue(kv, "mail", max_tries=1)
        await source.put("a")
    else:
        source = Topic(kv, "mail").consume("g", shards=1, max_tries=1)
        await Topic(kv, "mail").publish("a")
    async with running(source.run(handler, concurrency=2, drain=0)):
        item = await asyncio.wait_for(started.get(), SECONDS)
        await (item.session.close() if cause == "lost claim" else source.close())
        await asyncio.wait_for(ended.wait(), SECONDS)
    assert REASON not in caplog.text


async def test_cron_run_that_cancels_its_task_is_logged_as_a_failure(kv: Client, caplog):
    async with running(Cron(kv, "report", 1).run(lambda _: cancel_own_task())):
        await eventually(lambda: REASON in caplog.text)


async def test_leader_that_cancels_its_task_resigns_and_campaigns_again(kv: Client):
    terms = []

    async def lead(leadership):
        terms.append(leadership.fencing_token)
        await cancel_own_task()

    async with running(Election(kv, "boss").run(lead)) as task:
        await eventually(lambda: len(terms) >= 2 or task.done())
        assert not task.done()


async def test_partitioner_raises_if_its_work_cancels_its_task(kv: Client):
    async with Partitioner(kv, "shards", 1) as partitioner:
        with pytest.raises(RuntimeError, match=REASON):
            await asyncio.wait_for(partitioner.run(lambda _: cancel_own_task()), SECONDS)


class Settings(BaseModel):
    price: int = 0


async def test_config_callbacks_continue_after_one_cancels_its_task(kv: Client):
    prices = asyncio.Queue()

    async def changed(old, new):
        prices.put_nowait(new.price)
        await cancel_own_task()

    async with HotConfig(kv, "shop", model=Settings, default=Settings()) as config:
        config.on_change()(changed)
        for price in (1, 2):
            await kv.put("shop", Settings(price=price).model_dump_json())
            assert await asyncio.wait_for(prices.get(), SECONDS) == price
