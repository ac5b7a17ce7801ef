from __future__ import annotations

import asyncio

import pytest

from recipes import AcquireTimeoutError, Client, HeldPermit, Lock, Put, Semaphore, SizeConflictError
from recipes.locks.semaphore import DeclaredSemaphore
from tests.recipes.conftest import Connect

pytestmark = pytest.mark.asyncio

SECONDS = 30
NAME = "downloads"


async def waiting(kv: Client, count: int) -> None:
    """Wait until so many wait."""
    looker = Semaphore(kv, NAME, 2)
    async with asyncio.timeout(SECONDS), kv.watch(NAME, prefix=True) as events:
        while len(await looker.waiters()) != count:
            await events.next()


async def test_semaphore_bounds_its_holders_and_admits_waiters_in_fifo_order(kv: Client, connect: Connect) -> None:
    first, second = Semaphore(kv, NAME, 2), Semaphore(kv, NAME, 2, owner="second")
    held = await first.acquire()
    assert await kv.txn(when=[held.guard()], then=[Put("result", "")])
    assert await second.try_acquire() is not None
    assert await Semaphore(kv, NAME, 2).try_acquire() is None
    order: list[int] = []

    async def work(number: int, mine: Semaphore) -> None:
        await mine.acquire()
        order.append(number)

    others = [Semaphore(await connect(), NAME, 2) for _ in range(6)]
    tasks = []
    for number, other in enumerate(others):
        tasks.append(asyncio.ensure_future(work(number, other)))
        await waiting(kv, number + 1)
    assert [item.text for item in await first.holders()][1] == "second"
    # The permits are released out of order, and each release must still admit the next waiter.
    for number, released in enumerate([second, others[0], first, others[1], others[2], others[3]]):
        await released.release()
        await asyncio.wait_for(tasks[number], SECONDS)
        assert order == list(range(number + 1))
        assert len(await first.holders()) == 2
    for last in others[4:]:
        await last.release()
    assert await first.holders() == []


async def test_two_concurrent_semaphore_releases_admit_two_waiters(kv: Client) -> None:
    holders = [Semaphore(kv, NAME, 2) for _ in range(2)]
    await asyncio.gather(*(holder.acquire() for holder in holders))
    others = [Semaphore(kv, NAME, 2) for _ in range(4)]
    tasks = []
    for number, other in enumerate(others):
        tasks.append(asyncio.ensure_future(other.acquire()))
        await waiting(kv, number + 1)
    await asyncio.gather(*(holder.release() for holder in holders))
    async with asyncio.timeout(SECONDS):
        await asyncio.gather(tasks[0], tasks[1])
        await asyncio.gather(others[0].release(), others[1].release())
        await asyncio.gather(tasks[2], tasks[3])
        await asyncio.gather(others[2].release(), others[3].release())


async def test_cancelled_semaphore_waiter_does_not_block_later_waiters(kv: Client) -> None:
    holder, last = Semaphore(kv, NAME, 1), Semaphore(kv, NAME, 1)
    await holder.acquire()
    tasks: list[asyncio.Task[HeldPermit]] = []
    for number, mine in enumerate([Semaphore(kv, NAME, 1), Semaphore(kv, NAME, 1), last]):
        tasks.append(asyncio.ensure_future(mine.acquire()))
        async with asyncio.timeout(SECONDS), kv.watch(NAME, prefix=True) as events:
            while len(await holder.waiters()) != number + 1:
                await events.next()
    for task in tasks[:2]:
        task.cancel()
    await asyncio.wait(tasks[:2])
    await holder.release()
    await asyncio.wait_for(tasks[2], SECONDS)
    await last.release()


async def test_semaphore_rejects_a_conflicting_permit_count(kv: Client) -> None:
    async with Semaphore(kv, NAME, 2):
        for attempt in (Semaphore(kv, NAME, 3).acquire(), Semaphore(kv, NAME, 3).try_acquire()):
            with pytest.raises(SizeConflictError, match="semaphore 'downloads' is in use with size 2, not 3"):
                await attempt
    await kv.delete(f"{NAME}/size")
    async with Semaphore(kv, NAME, 3):
        pass


@pytest.mark.parametrize("permits", [0, -1, 10_001])
async def test_semaphore_rejects_an_invalid_permit_count(permits: int) -> None:
    with pytest.raises(ValueError, match=f"permits={permits}: expected an integer from 1 to 10000"):
        Semaphore(Client("127.0.0.1:1"), NAME, permits)
    with pytest.raises(TypeError, match=r"permits=1\.5"):
        Semaphore(Client("127.0.0.1:1"), NAME, 1.5)  # type: ignore[arg-type]


async def test_semaphore_timeout_error_names_the_holders(kv: Client) -> None:
    for count, owners in ((1, "a"), (5, "a, b, c and others")):
        held = [Semaphore(kv, f"{count} permits", count, owner=owner) for owner in "abcde"[:count]]
        for semaphore in held:
            await semaphore.acquire()
        reason = "in time"
        # Repeat if the timeout expired before the first response, because the error then cannot name any holder.
        while "in time" in reason:
            with pytest.raises(AcquireTimeoutError) as raised:
                await Semaphore(kv, f"{count} permits", count).acquire(timeout=0.2)
            reason = str(raised.value)
        assert reason.endswith(f"all permits are held by {owners}")
        for semaphore in held:
            await semaphore.release()


async def test_permit_that_times_out_behind_a_mutex_names_its_holder(kv: Client) -> None:
    async with Lock(kv, NAME, owner="mutex"):
        reason = "in time"
        # Repeat if the timeout expired before the first response, because the error then cannot name any holder.
        while "in time" in reason:
            with pytest.raises(AcquireTimeoutError) as raised:
                await DeclaredSemaphore(kv, NAME, 3).acquire(timeout=0.2)
            reason = str(raised.value)
    assert reason.endswith("; it is held by mutex")
