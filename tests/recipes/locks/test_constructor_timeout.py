"""``acquire()`` obeys the constructor's timeout, unless it has one of its own."""

from __future__ import annotations

import asyncio

import pytest

from recipes import AcquireTimeoutError, Client, DoubleBarrier, Lock, MultiLock, RWLock, Semaphore, sync
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio

KINDS = {
    "lock": Lock,
    "multilock": lambda kv, name, **options: MultiLock(kv, [name], **options),
    "rwlock": lambda kv, name, **options: RWLock(kv, name, **options).write_lock(),
    "semaphore": lambda kv, name, **options: Semaphore(kv, name, 1, **options),
}


@pytest.fixture
def endpoint(node) -> str:
    return node.endpoint


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize("own_timeout", [None, SECONDS_MAX])
async def test_acquire_has_the_timeout_of_its_lock_unless_it_passes_one(kv: Client, make, own_timeout) -> None:
    patient = make(kv, "x", timeout=0.01)
    async with make(kv, "x"):
        waiter = asyncio.create_task(patient.acquire(timeout=own_timeout))
        assert await make(kv, "x", timeout=0.01).acquire(blocking=False) is None
        with pytest.raises(AcquireTimeoutError, match=r"0\.05 s"):
            await make(kv, "x", timeout=0.05).acquire()
    await waiter
    assert await patient.release()


async def test_blocking_acquire_has_the_timeout_of_its_lock(kv: Client, endpoint: str, namespace: str) -> None:
    def wait() -> None:
        with sync.Client(endpoint, namespace=namespace) as other, pytest.raises(AcquireTimeoutError):
            sync.Lock(other, "x", timeout=0).acquire()

    async with Lock(kv, "x"):
        await asyncio.to_thread(wait)


async def test_double_barrier_is_entered_with_its_timeout_unless_the_call_passes_one(kv: Client) -> None:
    early, late = (DoubleBarrier(kv, "x", 2, timeout=0.01) for _ in range(2))
    with pytest.raises(AcquireTimeoutError):
        await DoubleBarrier(kv, "y", 2, timeout=0.05).enter()
    await asyncio.gather(early.enter(timeout=None), late.enter(timeout=None))
    assert await asyncio.gather(early.leave(), late.leave()) == [True, True]
