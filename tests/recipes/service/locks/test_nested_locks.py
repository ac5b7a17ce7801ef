"""Locked functions that call each other, and locked methods."""

from __future__ import annotations

import asyncio
import contextvars
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from recipes import AcquireTimeoutError, Client, HeldLock, Lock, Service, SessionLostError, sync
from recipes.service.locks.service_lock import LockedCall
from tests.support.waiting import eventually


@pytest.fixture
def make(endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return lambda kind=Service: kind("shop", endpoints=endpoint, namespace=namespace)


@pytest.mark.asyncio
@pytest.mark.parametrize("limit", [1, 2])
async def test_nested_async_locked_call_reenters_its_callers_lock(make, kv: Client, limit):
    svc = make()

    @svc.locked("orders/{order}", limit=limit)
    async def refund(held: HeldLock, order: int):
        return held

    @svc.locked("orders/{order}", limit=limit)
    async def cancel(held: HeldLock, order: int):
        assert await refund(order) is held
        assert await refund(order + 1) is not held
        assert await kv.txn(when=[held.guard()], then=[]), "the inner call must not release it"
        return held

    async with svc:
        first = await cancel(7)
        assert (await refund(7)).fencing_token > first.fencing_token


def test_nested_blocking_locked_call_reenters_only_on_the_same_thread(make):
    svc = make(sync.Service)

    def token(held: HeldLock, order: int):
        return held.fencing_token

    refund = svc.locked("orders/{order}")(token)
    impatient = svc.locked("orders/{order}", timeout=0)(token)

    @svc.locked("orders/{order}")
    def cancel(held: HeldLock, order: int):
        assert refund(order) == held.fencing_token
        with ThreadPoolExecutor() as pool, pytest.raises(AcquireTimeoutError):
            pool.submit(contextvars.copy_context().run, impatient, order).result()
        return held.fencing_token

    with svc:
        assert cancel(7) < refund(7)


@pytest.mark.asyncio
async def test_asyncio_task_started_by_a_lock_holder_waits_for_the_lock_and_warns(
    make, kv: Client, caplog, monkeypatch
):
    monkeypatch.setattr("recipes.locks.deadlocks.LONG_WAIT_SECONDS", 0)
    monkeypatch.setattr("recipes.locks.deadlocks.OVERDUE_SECONDS", 0)
    svc, events = make(), []

    @svc.locked("orders/7")
    async def refund():
        events.append("refund")

    @svc.locked("orders/7")
    async def cancel():
        later = asyncio.create_task(refund())
        await eventually(Lock(kv, "orders/7").waiters)
        await eventually(lambda: "held by the call that started its task" in caplog.text)
        events.append("cancel")
        return later

    async with svc:
        await (await cancel())
    assert events == ["cancel", "refund"]


@pytest.mark.asyncio
async def test_nested_lock_is_reentrant_from_thread_to_event_loop_but_raises_in_the_other_direction(make):
    svc = make()

    @svc.locked("orders/7")
    async def on_loop(held: HeldLock):
        with pytest.raises(RuntimeError, match="would wait forever for its caller"):
            await asyncio.to_thread(on_thread)
        return held

    @svc.locked("orders/7")
    def on_thread(held: HeldLock):
        return svc.from_thread(on_loop()) is held

    async with svc:
        await on_loop()
        assert await asyncio.to_thread(on_thread)


def test_nested_locked_call_that_would_deadlock_on_its_caller_raises(make):
    svc, other = make(sync.Service), make(sync.Service)
    locked = svc.locked("orders/7")(lambda inner: inner())
    with svc, other:
        for inner in (svc.locked("orders"), other.locked("orders/7")):
            with pytest.raises(RuntimeError, match="which holds 'orders/7'"):
                locked(inner(lambda: None))
        assert locked(svc.locked("order")(lambda: "ran")) == "ran"


@pytest.mark.asyncio
async def test_nested_locked_call_raises_if_its_callers_lock_was_lost(make, kv: Client):
    svc, ran = make(), []
    refund = svc.locked("orders/7")(lambda: ran.append("refund"))

    @svc.locked("orders/7")
    def cancel(held: HeldLock):
        svc.from_thread(kv.delete(held.key))
        svc.from_thread(eventually(held.lost.is_set))
        refund()

    async with svc:
        with pytest.raises(SessionLostError):
            await asyncio.to_thread(cancel)
    assert ran == []


def test_a_forked_child_does_not_hold_its_parents_locks():
    lock = {"label": "refund", "service": None, "keyspace": None, "name": "orders/7", "limit": 1}
    context = contextvars.Context()
    context.run(LockedCall(**lock, is_blocking=True, pid=os.getppid()).begin, object())
    assert context.run(LockedCall(**lock, is_blocking=True).reenter) is None


@pytest.mark.asyncio
async def test_lock_decorator_stacks_with_staticmethod_and_classmethod_in_either_order(make, kv: Client):
    svc = make()

    class Orders:
        @svc.locked("orders/{order}")
        @staticmethod
        async def static_below(held: HeldLock, order: int):
            return held.key

        @staticmethod
        @svc.locked("orders/{order}")
        async def static_above(held: HeldLock, order: int):
            return held.key

        @svc.locked("orders/{order}")
        @classmethod
        async def class_below(cls, held: HeldLock, order: int):
            return held.key

        @classmethod
        @svc.locked("orders/{order}")
        async def class_above(cls, held: HeldLock, order: int):
            return held.key

    async with svc:
        for method in (Orders().static_below, Orders().static_above, Orders().class_below, Orders.class_above):
            assert (await method(7)).startswith("orders/7/")


def test_djangos_method_decorator_locks_a_view(make):
    method_decorator = pytest.importorskip("django.utils.decorators").method_decorator
    svc = make(sync.Service)
    locked = method_decorator(svc.locked("orders/{order}"))

    def holders():
        return len(svc.client.range("orders/7/", prefix=True))

    class Refund:
        @locked
        def post(self, request, order):
            return request, holders()

        @locked
        def dispatch(self, request, *args, **kwargs):
            return request, holders()

    with svc:
        assert Refund().post("request", 7) == Refund().dispatch("request", order=7) == ("request", 1)
        with pytest.raises(TypeError, match="the call has no keyword 'order'"):
            Refund().dispatch("request")
