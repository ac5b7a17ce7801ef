"""The model and the callbacks of a configuration."""

from __future__ import annotations

import itertools
import json

import pytest

from tests.recipes.odd_failures.forms import plain_functions
from tests.recipes.odd_failures.models import BAD, item_model
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


async def store(kv, number: object) -> None:
    await kv.put("settings", json.dumps({"number": number}))


async def open_config(form, faults, other, part):
    await store(other, 1)
    return await form.enter(form.api.HotConfig(form.kv, "settings", model=item_model(faults, part)))


@plain_functions
@pytest.mark.parametrize("part", ["validator", "factory", "dataclass"])
async def test_version_is_rejected_and_the_next_one_applies(form, faults, other, part):
    config = await open_config(form, faults, other, part)
    for count, _ in enumerate(faults, 1):
        refused = config.refused
        await store(other, BAD)
        # An error such as a timeout does not show that the version is invalid, so the reload is retried.
        if faults.is_for_caller:
            await faults.logged("the reload is retried")
            faults.is_armed = False
            await eventually(lambda: config.current.number == BAD)
        else:
            await eventually(lambda refused=refused: config.refused == refused + 1)
            await faults.logged()
        await store(other, BAD + count)
        await eventually(lambda count=count: config.current.number == BAD + count)


@plain_functions
@pytest.mark.parametrize("part", ["validator", "dataclass"])
async def test_update(form, faults, other, part):
    config = await open_config(form, faults, other, part)

    async def has_written():
        return (await other.get("settings")).json()["number"] == BAD

    for _ in faults:
        await form.check_raises(lambda: config.update(number=BAD), has_written=has_written)
        await form.call(lambda: config.update(number=1))


@pytest.mark.parametrize("kind", ["on_change", "on_invalid"])
async def test_failed_callback_affects_neither_the_others_nor_its_next_call(form, faults, other, kind):
    config = await open_config(form, faults, other, "")
    calls = []
    for callback in (lambda *_: faults.trigger(), lambda *_: calls.append(kind)):
        getattr(config, kind)(form.function(callback))
    numbers = itertools.count(10)
    for _ in faults:
        calls.clear()
        await store(other, next(numbers) if kind == "on_change" else f"text {next(numbers)}")
        await eventually(lambda: calls)
        await faults.logged("<lambda>")
