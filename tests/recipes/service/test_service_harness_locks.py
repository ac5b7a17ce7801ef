"""``harness.lose_lock``."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from recipes import Leadership, Put, Service, SessionLostError, sync
from recipes.testing import _lock_loss
from recipes.testing.plugin import kv_env, kv_service
from tests.support.waiting import SECONDS_MAX, eventually

__all__ = ["kv_env", "kv_service"]


@pytest.mark.parametrize("is_started", [False, True])
def test_holder_loses_its_lock_from_within_its_block(kv_service, is_started: bool) -> None:
    svc = sync.Service("shop", namespace="test/")
    harness = kv_service(svc)
    with svc if is_started else nullcontext(), pytest.raises(SessionLostError), svc.lock("locks/a", timeout=5) as held:
        harness.lose_lock("locks/a")
        assert held.lost.is_set()
        assert not svc.client.txn(when=[held.guard()], then=[Put("written", "")])
    with svc.lock("locks/a", timeout=0):
        pass


@pytest.mark.parametrize("limit", [1, 2])
def test_call_waits_for_a_holder_on_another_thread(kv_service, limit: int) -> None:
    svc = sync.Service("shop")
    harness = kv_service(svc)

    @svc.locked("locks/orders/{id}", timeout=SECONDS_MAX, limit=limit)
    def work(held: sync.HeldLock, id: int) -> None:
        held.lost.wait(SECONDS_MAX)

    with ThreadPoolExecutor() as pool:
        call = pool.submit(work, id=7)
        harness.lose_lock("locks/orders/7")
        assert isinstance(call.exception(), SessionLostError)


@pytest.mark.asyncio
async def test_async_holder_is_cancelled_and_other_locks_are_kept(kv_service) -> None:
    svc = Service("shop")
    harness = kv_service(svc)

    @svc.locked("locks/a", timeout=SECONDS_MAX)
    async def work() -> None:
        await asyncio.Event().wait()

    call = asyncio.create_task(work())
    await eventually(lambda: svc.client.range("locks/a/", prefix=True))
    async with svc.lock("locks/a/b", timeout=5) as nested, svc.lock("locks/ab", timeout=5) as similar:
        await harness.alose_lock("locks/a")
        with pytest.raises(SessionLostError):
            await call
        assert await svc.client.txn(when=[nested.guard(), similar.guard()])


@pytest.mark.asyncio
async def test_leader_loses_its_term_and_is_elected_again(kv_service) -> None:
    svc = Service("shop")
    harness = kv_service(svc, workers=True)
    terms = []

    @svc.leader("planner")
    async def plan(leadership: Leadership) -> None:
        terms.append(leadership)

    async with svc:
        await eventually(lambda: terms)
        await harness.alose_lock("leaders/shop/planner")
        assert terms[0].revoked.is_set()
        await eventually(lambda: len(terms) == 2)


@pytest.mark.asyncio
async def test_lock_that_is_never_held_and_a_blocking_call_on_a_loop_are_errors(kv_service, monkeypatch) -> None:
    monkeypatch.setattr(_lock_loss, "WAIT_SECONDS", 0.02)
    harness = kv_service(Service("shop"))
    with pytest.raises(TimeoutError, match="did not hold the lock 'locks/a'"):
        await harness.alose_lock("locks/a")
    with pytest.raises(RuntimeError, match="await alose_lock"):
        harness.lose_lock("locks/a")
