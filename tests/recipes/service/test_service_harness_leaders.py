"""``harness.lead``: a leader runs during a block, and each of its exceptions fails the test."""

from __future__ import annotations

import asyncio
import sys
import threading

import pytest

from recipes import Election, Leadership, Service, sync
from recipes.testing.plugin import kv_env, kv_service
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow

__all__ = ["kv_env", "kv_service"]


@pytest.mark.asyncio
async def test_leader_runs_only_during_the_block_and_then_resigns(kv_service):
    svc = Service("shop")
    tokens = []

    @svc.leader("sweep")
    async def sweep(leadership: Leadership):
        tokens.append(leadership.fencing_token)
        await asyncio.Event().wait()

    @svc.leader("other")
    async def other():
        raise AssertionError("nothing has asked for this leader")

    harness = kv_service(svc)
    async with svc:
        election = Election(svc.client, "leaders/shop/sweep")
        for term in range(2):
            async with harness.alead("sweep"):
                assert (svc.is_leader("sweep"), svc.is_leader("other")) == (True, False)
                assert (await election.leader()).fencing_token == tokens[term]
            assert not svc.is_leader("sweep")
            assert await election.leader() is None


async def fails_immediately():
    raise KeyError("cursor")


async def fails_in_its_cleanup():
    try:
        await asyncio.Event().wait()
    finally:
        raise KeyError("cursor")


def fails_on_a_thread(leadership: sync.Leadership):
    raise KeyError("cursor")


def fails_on_a_thread_once_revoked(leadership: sync.Leadership):
    leadership.revoked.wait()
    raise KeyError("cursor")


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "function", [fails_immediately, fails_in_its_cleanup, fails_on_a_thread, fails_on_a_thread_once_revoked]
)
async def test_exception_of_the_leader_is_raised_at_the_end_of_the_block(kv_service, function):
    svc = Service("shop")
    svc.leader("sweep")(function)
    harness = kv_service(svc)
    async with svc:
        with pytest.raises(KeyError, match="cursor"):
            async with harness.alead("sweep"):
                pass


def test_exception_of_a_blocking_services_leader_is_raised_although_it_was_revoked(kv_service):
    svc = sync.Service("shop")
    svc.leader("sweep")(fails_on_a_thread_once_revoked)
    harness = kv_service(svc)
    with svc, pytest.raises(KeyError, match="cursor"), harness.lead("sweep"):
        assert svc.is_leader("sweep")


def test_blocking_leader_has_returned_when_the_block_ends(kv_service):
    svc = sync.Service("shop")
    returned = threading.Event()

    @svc.leader("sweep")
    def sweep(leadership: sync.Leadership):
        assert leadership.revoked.wait(SECONDS_MAX)
        svc.client.put("swept", "yes")
        returned.set()

    harness = kv_service(svc)
    with svc:
        with harness.lead("sweep"):
            assert not returned.is_set()
        assert returned.is_set()


@pytest.mark.asyncio
async def test_exception_of_a_coroutine_behind_a_plain_wrapper_is_raised(kv_service):
    svc = Service("shop")
    started = asyncio.Event()

    async def sweep():
        started.set()
        await fails_in_its_cleanup()

    @svc.leader("sweep")
    def wrapper(leadership: Leadership):
        return sweep()

    harness = kv_service(svc)
    async with svc:
        with pytest.raises(KeyError, match="cursor"):
            async with harness.alead("sweep"):
                await started.wait()


@pytest.mark.asyncio
async def test_exception_of_an_earlier_term_is_raised_although_a_later_term_succeeds(kv_service):
    svc = Service("shop")
    terms = []

    @svc.leader("sweep")
    async def sweep(leadership: Leadership):
        terms.append(leadership)
        if len(terms) == 1:
            await leadership.resign()
        elif len(terms) == 2:
            raise KeyError("cursor")

    harness = kv_service(svc)
    async with svc:
        with pytest.raises(KeyError, match="cursor"):
            async with harness.alead("sweep"):
                await eventually(lambda: len(terms) == 3)


async def exits():
    sys.exit(3)


async def awaits_a_cancelled_future():
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


@pytest.mark.asyncio
@pytest.mark.parametrize(("function", "text"), [(exits, "SystemExit"), (awaits_a_cancelled_future, "CancelledError")])
async def test_exit_or_stray_cancellation_of_the_leader_fails_the_test(kv_service, function, text):
    svc = Service("shop")
    svc.leader("sweep")(function)
    harness = kv_service(svc)
    async with svc:
        with pytest.raises(RuntimeError, match=f"the leader 'sweep' raised {text}"):
            async with harness.alead("sweep"):
                pass


@pytest.mark.asyncio
@pytest.mark.parametrize("workers", [False, True])
async def test_lead_rejects_an_unknown_leader_and_one_that_already_runs(kv_service, workers):
    svc = Service("shop")

    @svc.leader("sweep")
    async def sweep():
        pass

    harness = kv_service(svc, workers=workers)
    async with svc:
        with pytest.raises(ValueError, match="has no leader 'swep'"):
            async with harness.alead("swep"):
                pass
        with pytest.raises(RuntimeError, match="already runs"):
            async with harness.alead("sweep"), harness.alead("sweep"):
                pass
        with pytest.raises(RuntimeError, match=r"async with alead\(\)"), harness.lead("sweep"):
            pass
