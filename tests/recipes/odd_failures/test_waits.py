"""The application's code that runs while a caller waits: conditions, ``on_gap`` and session listeners."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from recipes import Group, Registry, Topic
from tests.recipes.odd_failures.forms import ASYNC_WITH_DEF, plain_functions
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

VIEWS = {
    "Cache": lambda api, kv: api.Cache(kv),
    "HotConfig": lambda api, kv: api.HotConfig(kv, "settings", model=dict, default={}),
    "Discovery": lambda api, kv: api.Registry(kv).discover("stock"),
    "GroupView": lambda api, kv: api.Group(kv, "group").view(),
}


async def change(kv, kind: str, name: str) -> None:
    """Change what a view of this kind shows."""
    if kind in ("Cache", "HotConfig"):
        await kv.put("settings", f'{{"name": "{name}"}}')
    else:
        async with (
            Group(kv, "group").join(name) if kind == "GroupView" else Registry(kv).register("stock", "192.0.2.1:80")
        ):
            pass


@plain_functions
@pytest.mark.parametrize("kind", VIEWS)
async def test_condition_that_fails_after_a_change_ends_only_its_wait(form, faults, other, kind):
    view = await form.enter(VIEWS[kind](form.api, form.kv))
    calls = []

    def condition(state):
        calls.append(state)
        faults.trigger(len(calls) > 1)
        return False

    for name in faults:
        calls.clear()
        waiting = asyncio.create_task(form.error_of(lambda: view.wait_for(condition, timeout=SECONDS_MAX)))
        await eventually(lambda: calls)
        await change(other, kind, name)
        assert await waiting is not None
        assert faults.raised == 1


async def test_on_gap_does_not_end_the_iteration_silently(form, faults, other):
    topic = Topic(other, "items")
    offsets = [await topic.publish(text) for text in "abc"]
    await topic.trim(keep=1)
    on_gap = form.function(lambda gap: faults.trigger())
    for _ in faults:
        async with form.opened(form.api.Topic(form.kv, "items").subscribe(after=offsets[0])) as subscriber:
            messages = subscriber.messages(on_gap=on_gap)
            # The blocking API calls on_gap like a listener, so its error is logged instead of raised.
            if form.is_blocking:
                assert (await form.call(partial(next, messages))).text == "c"
                await faults.logged("<lambda> failed")
            else:
                assert await form.error_of(partial(anext, messages, None)) is not None


async def test_failed_session_listener_does_not_affect_the_others(form, faults):
    states = []
    for _ in faults:
        states.clear()
        session = await form.enter(form.api.Session(form.kv))
        session.add_listener(form.function(lambda state: faults.trigger()))
        session.add_listener(form.function(lambda state: states.append(state)))
        error = await form.error_of(session.close)
        assert (error is not None) == (faults.is_for_caller and form.name == ASYNC_WITH_DEF)
        await eventually(lambda: states)
        await faults.logged("<lambda> failed")
