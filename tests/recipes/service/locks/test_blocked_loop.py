"""A blocking lock on an event loop's thread."""

from __future__ import annotations

import asyncio
import threading

import pytest

from recipes import AcquireTimeoutError, Client, Lock, sync
from recipes.locks import deadlocks
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.asyncio

DEADLOCK = "would wait for another task of the event loop"
WARNING = "was used in async code"


@pytest.fixture(autouse=True)
def no_earlier_warning(monkeypatch):
    monkeypatch.setattr(deadlocks, "_has_warned", False)


async def hold_together(*locks):
    """Enter each lock in a task of its own, and return the exceptions."""

    async def hold(lock):
        with lock:
            await asyncio.sleep(0)

    return await asyncio.gather(*map(hold, locks), return_exceptions=True)


@pytest.mark.parametrize("kind", ["service", "lock", "semaphore", "limit", "mutex then limit", "reader then writer"])
async def test_wait_for_another_task_of_the_blocked_loop_raises(make, store, kind):
    svc = make(sync.Service)
    locks = {
        "service": lambda: [svc.lock("a"), svc.lock("a")],
        "lock": lambda: [sync.Lock(store, "a/b"), sync.Lock(store, "a")],
        "semaphore": lambda: [sync.Semaphore(store, "a", 2) for _ in range(3)],
        "limit": lambda: [svc.lock("a", limit=2)] * 3,
        "mutex then limit": lambda: [svc.lock("a"), svc.lock("a", limit=2)],
        "reader then writer": lambda: [sync.RWLock(store, "a").read_lock(), sync.RWLock(store, "a").write_lock()],
    }[kind]()
    *holders, refused = await hold_together(*locks)
    assert holders == [None] * len(holders)
    assert type(refused) is RuntimeError
    assert DEADLOCK in str(refused)
    assert not [item for item in store.range("a/", prefix=True) if item.lease_id]


async def test_wait_with_a_timeout_raises_the_timeout_error_immediately(make):
    svc = make(sync.Service)
    _, refused = await hold_together(svc.lock("a"), svc.lock("a", timeout=600))
    assert isinstance(refused, AcquireTimeoutError)
    assert DEADLOCK in str(refused)


async def test_wait_for_an_async_holder_on_the_blocked_loop_raises(kv: Client, store):
    async with Lock(kv, "a"):
        (refused,) = await hold_together(sync.Lock(store, "a"))
    assert DEADLOCK in str(refused)


async def test_wait_for_another_thread_succeeds_with_one_warning(store, caplog):
    def hold_until_contended():
        with sync.Semaphore(store, "a", 2) as permit:
            permits.append(permit)
            until(lambda: len(store.range("a/permits/", prefix=True)) == 3)

    permits = []
    other = threading.Thread(target=hold_until_contended)
    other.start()
    await eventually(lambda: permits)
    assert WARNING not in caplog.text
    assert await hold_together(sync.Semaphore(store, "a", 2), sync.Semaphore(store, "a", 2)) == [None, None]
    other.join()
    assert caplog.text.count(WARNING) == 1


async def test_async_lock_and_blocking_lock_on_a_thread_do_not_warn(kv: Client, store, caplog):
    def on_thread():
        with sync.Lock(store, "b"):
            pass

    async with Lock(kv, "a"):
        await asyncio.to_thread(on_thread)
    assert WARNING not in caplog.text
