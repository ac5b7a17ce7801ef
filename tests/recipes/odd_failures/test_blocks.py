"""The body of a ``with`` block fails. The exception comes out, and a second block gets the same item or right."""

from __future__ import annotations

from functools import partial

import pytest

from tests.recipes.odd_failures.forms import native_functions
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, native_functions]


async def check_block(form, faults, create, *, is_awaited=False):
    def body(entered):
        assert getattr(entered, "mine", True), "the failed block counts as done"
        faults.trigger()

    def block():
        with create() as entered:
            body(entered)

    async def async_block():
        async with await create() if is_awaited else create() as entered:
            body(entered)

    await form.check_raises(block if form.is_blocking else async_block)


@pytest.mark.parametrize("kind", ["Once", "Lock", "svc.lock", "Election", "Service"])
async def test_right_is_released(form, faults, kind):
    svc = form.service()
    managers = {
        "Once": lambda name: form.api.Once(form.kv, name, retry=True, timeout=SECONDS_MAX),
        "Lock": lambda name: form.api.Lock(form.kv, name, timeout=SECONDS_MAX),
        "svc.lock": lambda name: svc.lock(name, timeout=SECONDS_MAX),
        "Election": lambda name: form.api.Election(form.kv, name).lead("me", timeout=SECONDS_MAX),
        "Service": lambda name: svc,
    }
    for name in faults:
        await check_block(form, faults, partial(managers[kind], name))


async def test_job_is_retried(form, faults):
    queue = form.api.Queue(form.kv, "items", retry_delay=0)
    consumer = await form.enter(queue.consumer())
    for name in faults:
        await form.call(partial(queue.put, name))
        await check_block(form, faults, partial(consumer.claim, timeout=SECONDS_MAX), is_awaited=True)


async def test_message_is_delivered_again(form, faults):
    topic = form.api.Topic(form.kv, "items")
    group = await form.enter(topic.consume("group", shards=1, retry_delay=0))
    for name in faults:
        await form.call(partial(topic.publish, name))
        await check_block(form, faults, partial(group.next, timeout=SECONDS_MAX), is_awaited=True)
