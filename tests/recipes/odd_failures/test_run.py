"""The ``run`` methods of the recipes."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.recipes.odd_failures.faults import ERRORS, is_logged_for, subject_of
from tests.recipes.odd_failures.forms import native_functions
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.mark.parametrize("kind", ["Queue", "Work", "GroupSubscriber"])
async def test_failed_item_is_dead_lettered_and_the_others_are_handled(form, faults, kind):
    handled = set()
    dead_letters = []

    def handle(item):
        text = getattr(item, "message", item).text
        faults.trigger(text == "bad")
        handled.add(text)

    if kind == "GroupSubscriber":
        topic = form.api.Topic(form.kv, "items")
        recipe = await form.enter(topic.consume("group", shards=1, max_tries=1))
        send = topic.publish
    else:
        recipe = getattr(form.api, kind)(form.kv, "items", max_tries=1)
        send = recipe.put if kind == "Queue" else recipe.submit
    on_dead_letter = form.function(lambda letter: dead_letters.append(letter))
    async with form.running(recipe, form.function(handle), on_dead_letter=on_dead_letter):
        for _ in faults:
            handled.clear()
            dead_letters.clear()
            for text in ("bad", "good"):
                await form.call(lambda text=text: send(text))
            await eventually(lambda: handled == {"good"} and dead_letters)
            await faults.logged()


@pytest.mark.parametrize("kind", ["Cron", "Election"])
async def test_failure_is_raised_or_logged_before_the_next_call(form, caplog, kind):
    """The faults run concurrently, so that the waits for the second calls overlap."""

    async def check(name):
        calls = []

        def work(_):
            calls.append(name)
            if len(calls) == 1:
                raise ERRORS[name]()

        subject = subject_of(name)
        recipe = form.api.Cron(form.kv, subject, 1) if kind == "Cron" else form.api.Election(form.kv, subject)
        async with form.running(recipe, form.function(work)) as run:
            await eventually(lambda: run.done() or len(calls) > 1)
        assert calls, name
        assert run.result() is not None or is_logged_for(name, caplog), name

    # Each blocking run() occupies a thread, and its stop() needs another.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * len(ERRORS)))
    await asyncio.gather(*(check(name) for name in ERRORS))


@native_functions
async def test_partitioner_raises_or_logs_the_failure(form, faults):
    work = form.function(lambda partition: faults.trigger())
    for name in faults:
        partitioner = form.api.Partitioner(form.kv, name, 1)
        async with form.opened(partitioner), form.running(partitioner, work) as run:
            await eventually(lambda run=run: run.result() is not None if run.done() else faults.is_logged())
