"""``@svc.locked(skip=True)``."""

from __future__ import annotations

import asyncio

import pytest

from recipes import AcquireTimeoutError, Client, ClientError, Lock, Semaphore, Service, sync
from tests.support.processes import refusing_port


@pytest.fixture(autouse=True)
def patient_client(monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")


@pytest.mark.asyncio
@pytest.mark.parametrize("style", ["async", "plain", "blocking"])
@pytest.mark.parametrize("limit", [1, 2])
async def test_lock_decorator_with_skip_returns_none_without_running_while_the_lock_is_held(
    kv: Client, endpoint, namespace, style, limit
):
    svc = (sync.Service if style == "blocking" else Service)("shop", endpoints=endpoint, namespace=namespace)

    async def reindex():
        return "ran"

    locked = svc.locked("reindex", skip=True, limit=limit)(reindex if style == "async" else lambda: "ran")
    call = locked if style == "async" else lambda: asyncio.to_thread(locked)
    holders = [Lock(kv, "reindex")] if limit == 1 else [Semaphore(kv, "reindex", limit) for _ in range(limit)]
    for holder in holders:
        await holder.acquire()
    assert await call() is None
    for holder in holders:
        await holder.release()
    assert await call() == "ran"


@pytest.mark.asyncio
@pytest.mark.parametrize("timeout", [None, 0.1])
async def test_lock_decorator_with_skip_raises_instead_of_skipping_when_the_cluster_is_unreachable(
    monkeypatch, timeout
):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "100ms")
    endpoint = f"127.0.0.1:{refusing_port()}"

    async def reindex(): ...

    with pytest.raises(ClientError):
        await Service("shop", endpoints=endpoint).locked("reindex", skip=True, timeout=timeout)(reindex)()
    blocking = sync.Service("shop", endpoints=endpoint).locked("reindex", skip=True, timeout=timeout)(lambda: None)
    with pytest.raises(ClientError):
        await asyncio.to_thread(blocking)


@pytest.mark.asyncio
async def test_lock_decorator_with_skip_is_reentrant_and_propagates_a_timeout_raised_in_the_body(
    kv: Client, endpoint, namespace
):
    svc = Service("shop", endpoints=endpoint, namespace=namespace)

    @svc.locked("reindex", skip=True)
    def plain():
        return "ran"

    @svc.locked("reindex", skip=True)
    async def inner():
        return "ran"

    @svc.locked("reindex", skip=True)
    async def outer():
        assert [await inner(), await asyncio.to_thread(plain)] == ["ran", None]
        await Lock(kv, "reindex").acquire(timeout=0)

    with pytest.raises(AcquireTimeoutError):
        await outer()
