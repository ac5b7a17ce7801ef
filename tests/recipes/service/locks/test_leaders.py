"""``@svc.leader`` and ``svc.is_leader``, and the objects that plain functions get from an async service."""

from __future__ import annotations

import asyncio
import logging
import queue
from contextlib import suppress

import pytest

from recipes import Client, Job, Leadership, Put, sync
from recipes.client import lease_clock
from recipes.locks import election
from tests.support.waiting import SECONDS_MAX, eventually


@pytest.fixture
def svc(make):
    return make()


@pytest.mark.asyncio
@pytest.mark.parametrize("afterwards", ["returns", "keeps running"])
async def test_leader_that_resigns_finishes_its_cleanup_and_campaigns_again(svc, caplog, monkeypatch, afterwards):
    caplog.set_level(logging.INFO, "recipes.locks")
    monkeypatch.setattr(election, "WIND_DOWN_SECONDS", SECONDS_MAX if afterwards == "returns" else 0)
    steps = []

    @svc.leader("planner")
    async def plan(leadership: Leadership):
        steps.append(svc.is_leader("planner"))
        if len(steps) == 1:
            await leadership.resign()
            await (svc.client.get("key") if afterwards == "returns" else asyncio.Future())
            steps.append(svc.is_leader("planner"))

    async with svc:
        await eventually(lambda: steps.count(True) == 2)
    assert steps == ([True, False, True] if afterwards == "returns" else [True, True])
    assert caplog.text.count("elected leader of 'leaders/shop/planner'") == 2
    for reason in ("it resigned", "it is stopping"):
        assert f"lost leadership of 'leaders/shop/planner': {reason}" in caplog.text


def test_resignation_after_the_function_returned_leads_to_a_new_term(make):
    svc = make(sync.Service)
    terms = queue.Queue()

    @svc.leader("planner")
    def plan(leadership: Leadership):
        terms.put(leadership)

    assert not svc.is_leader("planner")
    with svc:
        terms.get(timeout=SECONDS_MAX).resign()
        terms.get(timeout=SECONDS_MAX)
        assert svc.is_leader("planner")
    assert not svc.is_leader("planner")
    with pytest.raises(ValueError, match="no leader 'planer'"):
        svc.is_leader("planer")


@pytest.mark.asyncio
async def test_is_leader_is_false_once_the_lease_may_have_expired(svc, monkeypatch):
    @svc.leader("planner")
    async def plan():
        pass

    async with svc:
        await eventually(lambda: svc.is_leader("planner"))
        after_pause = lease_clock.now() + 61
        with monkeypatch.context() as paused:
            paused.setattr("recipes.client.session.now", lambda: after_pause)
            assert not svc.is_leader("planner")


@pytest.mark.asyncio
async def test_deposed_function_that_still_runs_is_a_problem_until_it_ends(svc, kv: Client, caplog, monkeypatch):
    monkeypatch.setattr(election, "WIND_DOWN_SECONDS", 0)
    terms = asyncio.Queue()
    may_end = asyncio.Event()

    @svc.leader("planner")
    async def plan(leadership: Leadership):
        terms.put_nowait(leadership)
        while not may_end.is_set():
            with suppress(asyncio.CancelledError):
                await may_end.wait()

    async with svc:
        try:
            await kv.delete((await terms.get()).key)
            await eventually(lambda: svc.health().problems)
            assert [problem.kind for problem in svc.health().problems] == ["deposed_leader_running"]
            assert "lost leadership of 'leaders/shop/planner': another client deleted its key" in caplog.text
            assert not svc.is_leader("planner")
        finally:
            may_end.set()
        await terms.get()
        assert not svc.health().problems


@pytest.mark.asyncio
async def test_plain_leader_of_an_async_service_blocks_until_its_term_ends(svc, kv: Client):
    steps = []

    @svc.leader("planner")
    def plan(leadership: Leadership):
        leadership.proclaim("me")
        svc.from_thread(kv.put("alive", "1", lease=leadership.session))
        steps.append(leadership.revoked.wait(0.01))
        leadership.revoked.wait()
        steps.append(leadership.revoked.is_set())

    async with svc:
        await eventually(lambda: steps)
        assert (await kv.range("leaders/", prefix=True)).first.text == "me"
        assert steps == [False]
    assert steps == [False, True]


@pytest.mark.asyncio
async def test_plain_leader_can_pass_its_leadership_to_async_code(svc):
    steps = []

    async def announce(leadership):
        await leadership.proclaim("a")

    @svc.leader("planner")
    def plan(leadership: Leadership):
        svc.from_thread(announce(leadership))
        steps.append(isinstance(leadership, Leadership))
        steps.append(leadership.revoked.wait())

    async with svc:
        await eventually(lambda: steps)
    assert steps == [True, True]


@pytest.mark.asyncio
async def test_plain_task_of_an_async_service_acknowledges_its_job(svc, kv: Client):
    @svc.task
    def ship(job: Job):
        job.ack(then=[Put("shipped", "1")])

    async with svc:
        await ship.enqueue()
        await eventually(lambda: kv.get("shipped"))
