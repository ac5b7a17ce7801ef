"""An election is independent of the longer names under its own."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, aclosing

import pytest

from recipes import AcquireTimeoutError, Client, Election, Lock
from recipes.ctl.inventory.lock_holders import lock_states
from recipes.ctl.inventory.locks import queues
from recipes.locks import countdown
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize("timeout", [0, SECONDS_MAX])
async def test_candidate_is_elected_and_observed_beside_a_longer_name(kv: Client, timeout: float) -> None:
    election, longer = Election(kv, "regions"), Election(kv, "regions/eu")
    async with longer.lead("eu"), aclosing(election.observe()) as leaders:
        assert (await election.leader(), await anext(leaders)) == (None, None)
        async with election.lead("all", timeout=timeout):
            seen = await election.leader(), await anext(leaders), await longer.leader()
            assert [leader.text for leader in seen] == ["all", "all", "eu"]
        assert await anext(leaders) is None


async def test_longer_name_does_not_hide_the_leader_from_a_candidate(kv: Client) -> None:
    async with Election(kv, "regions").lead(), Election(kv, "regions/eu").lead():
        for timeout in (0, 0.2):
            with pytest.raises(AcquireTimeoutError):
                await Election(kv, "regions").campaign(timeout=timeout)


async def test_many_candidates_lead_in_turn_between_longer_names(kv: Client, monkeypatch) -> None:
    monkeypatch.setattr(countdown, "CROWD", 2)
    terms = []

    async def lead(number: int) -> None:
        async with Election(kv, "regions").lead(str(number)):
            terms.append((await Election(kv, "regions").leader()).text)

    async with (
        asyncio.timeout(SECONDS_MAX),
        AsyncExitStack() as longer,
        asyncio.TaskGroup() as tasks,
        Election(kv, "regions").lead(),
    ):
        for number in range(5):
            await longer.enter_async_context(Election(kv, f"regions/{number}").lead())
            tasks.create_task(lead(number))

            async def has_joined(keys: int = 2 * number + 3) -> bool:
                return len(await kv.range("regions/", prefix=True)) == keys

            await eventually(has_joined)
    assert terms == list("01234")


async def test_inventory_shows_the_leader_but_a_lock_still_waits(kv: Client) -> None:
    async with Election(kv, "regions/eu").lead("eu"):
        assert await Lock(kv, "regions").try_acquire() is None
        async with Election(kv, "regions").lead("all"):
            states = await lock_states(kv, await queues(kv))
    assert [(state.name, [one.value for one in state.holders]) for state in states] == [
        ("regions", ["all"]),
        ("regions/eu", ["eu"]),
    ]
