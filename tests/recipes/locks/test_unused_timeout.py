"""``acquire()`` warns once if it waits for longer than the constructor's timeout, and keeps waiting."""

from __future__ import annotations

import asyncio

import pytest

from recipes import AcquireTimeoutError, Client, DoubleBarrier, Lock, MultiLock, RWLock, Semaphore, sync
from recipes.locks import acquirable, unused_timeout
from tests.recipes.lock_costs import Costs
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

HOUR = 3600

KINDS = {
    "lock": Lock,
    "multilock": lambda kv, name, **options: MultiLock(kv, [name], **options),
    "rwlock": lambda kv, name, **options: RWLock(kv, name, **options).write_lock(),
    "semaphore": lambda kv, name, **options: Semaphore(kv, name, 1, **options),
}


@pytest.fixture
def endpoint(node) -> str:
    return node.endpoint


@pytest.fixture
def warnings(monkeypatch, caplog):
    monkeypatch.setattr(unused_timeout, "_warned", set())
    return lambda: [message for message in caplog.messages if "keeps waiting" in message]


@pytest.fixture
def timers(monkeypatch) -> list[asyncio.TimerHandle]:
    """The timers of the warnings that have been scheduled."""
    timers = []

    def schedule(*arguments):
        timers.append(unused_timeout.schedule_warning(*arguments))
        return timers[-1]

    monkeypatch.setattr(acquirable, "schedule_warning", schedule)
    return timers


async def use(lock, **options) -> None:
    await lock.acquire(**options)
    assert await lock.release()


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
async def test_long_waits_warn_once_and_still_get_the_lock(kv: Client, warnings, timers, make) -> None:
    names = ["orders/1", "orders/2"]
    async with make(kv, names[0]), make(kv, names[1]):
        waiters = asyncio.gather(*(use(make(kv, name, timeout=0.01)) for name in names))
        await eventually(lambda: len(timers) == len(names))
        # This follows the warning's advice, and outlasts both timers.
        with pytest.raises(AcquireTimeoutError):
            await make(kv, names[0], timeout=0.01).acquire(timeout=0.01)
    await waiters
    (warning,) = warnings()
    assert "acquire(timeout=0.01)" in warning


async def test_blocking_acquire_warns_too(kv: Client, endpoint: str, namespace: str, warnings) -> None:
    def wait() -> None:
        with sync.Client(endpoint, namespace=namespace) as other:
            lock = sync.Lock(other, "x", timeout=0.01)
            lock.acquire()
            lock.release()

    async with Lock(kv, "x"):
        waiter = asyncio.create_task(asyncio.to_thread(wait))
        await eventually(warnings)
    await waiter


async def test_double_barrier_warns_and_still_admits_its_member(kv: Client, warnings) -> None:
    early, late = (DoubleBarrier(kv, "x", 2, timeout=timeout) for timeout in (0.01, None))
    waiter = asyncio.create_task(early.enter())
    await eventually(warnings)
    await asyncio.gather(waiter, late.enter())
    assert await asyncio.gather(early.leave(), late.leave()) == [True, True]
    (warning,) = warnings()
    assert "call enter(timeout=0.01)" in warning


async def test_free_lock_schedules_no_warning(kv: Client, timers) -> None:
    await use(Lock(kv, "x", timeout=0))
    assert not timers


@pytest.mark.parametrize(("of_lock", "of_call"), [(None, None), (0.01, HOUR)])
async def test_advised_forms_schedule_no_warning(kv: Client, monkeypatch, timers, of_lock, of_call) -> None:
    costs = Costs(monkeypatch)
    async with Lock(kv, "x"):
        waiter = asyncio.create_task(use(Lock(kv, "x", timeout=of_lock), timeout=of_call))
        await costs.asleep(1)
    await waiter
    assert not timers


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_one_timer_spans_all_queues_and_ends_with_the_wait(kv: Client, timers, is_cancelled: bool) -> None:
    async with Lock(kv, "b"), kv.watch("b/", prefix=True) as second_queue:
        await second_queue.started()
        async with Lock(kv, "a"):
            waiter = asyncio.create_task(use(MultiLock(kv, ["a", "b"], timeout=HOUR)))
            await eventually(lambda: timers)
        await second_queue.next()
        assert not timers[0].cancelled()
        if is_cancelled:
            waiter.cancel()
    await asyncio.wait({waiter})
    assert [timer.cancelled() for timer in timers] == [True]
