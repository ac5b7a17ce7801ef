from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from recipes import (
    AcquireTimeoutError,
    Barrier,
    Client,
    CountDownLatch,
    DoubleBarrier,
    NotHeldError,
    Participation,
    Session,
    SessionLostError,
    SizeConflictError,
)
from recipes._core import wait_until
from recipes.testing import FaultProxy, compact, expire_session
from tests.recipes.cancellation import Moment, at_every_await
from tests.recipes.conftest import Connect
from tests.recipes.leases import in_use

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 30


async def waits(task: asyncio.Future[Any], kv: Client) -> None:
    """Check that a task does not end, as far as a few round trips can tell."""
    for _ in range(5):
        await kv.get("a round trip")
    assert not task.done()


async def members(kv: Client, name: str, count: int) -> None:
    """Wait until so many have come to a double barrier."""
    async with asyncio.timeout(SECONDS), kv.watch(f"{name}/members/", prefix=True) as events:
        while (await kv.range(f"{name}/members/", prefix=True, count_only=True)).count != count:
            await events.next()


# Tests of Barrier.


async def test_barrier_blocks_waiters_until_released(kv: Client, connect: Connect) -> None:
    barrier = Barrier(kv, "maintenance")
    await barrier.wait(timeout=SECONDS)
    assert await barrier.hold()
    assert not await barrier.hold()
    assert await barrier.is_held()
    waiter = asyncio.gather(*[Barrier(await connect(), "maintenance").wait(timeout=SECONDS) for _ in range(3)])
    await waits(waiter, kv)
    with pytest.raises(TimeoutError, match=r"Barrier\('maintenance'\) is still held after 0\.05 s"):
        await barrier.wait(timeout=0.05)
    assert await barrier.release()
    assert not await barrier.release()
    await waiter
    assert not await barrier.is_held()


async def test_barrier_releases_its_waiters_when_the_session_holding_it_ends(kv: Client) -> None:
    barrier = Barrier(kv, "maintenance")
    async with Session(kv, ttl=60) as session:
        await barrier.hold(lease=session)
        waiter = asyncio.ensure_future(barrier.wait(timeout=SECONDS))
        await waits(waiter, kv)
    await waiter


@pytest.mark.parametrize("more_happens", [True, False])
async def test_barrier_waiter_notices_a_release_compacted_during_an_outage(
    endpoint: str, namespace: str, connect: Connect, more_happens: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # If the release is the last write before the compaction, etcd 3.5.1 reports nothing, so only a poll finds it.
    monkeypatch.setattr(wait_until, "POLL_SECONDS", 0.5)
    observer = await connect()
    barrier = Barrier(observer, "maintenance")
    await barrier.hold()
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        waiter = asyncio.ensure_future(Barrier(kv, "maintenance").wait(timeout=SECONDS))
        await waits(waiter, kv)
        proxy.cut()
        await barrier.release()
        if more_happens:
            await observer.put("x", "")
        await compact(observer)
        proxy.restore()
        await waiter


# Tests of CountDownLatch.


async def test_a_latch_opens_when_all_have_counted_down(kv: Client, connect: Connect) -> None:
    latches = [CountDownLatch(await connect(), "loaded", 3) for _ in range(3)]
    waiter = asyncio.gather(*(latch.wait(timeout=SECONDS) for latch in latches))
    assert await latches[0].remaining() == 3
    assert [await latches[0].count_down(), await latches[1].count_down()] == [2, 1]
    await waits(waiter, kv)
    with pytest.raises(TimeoutError, match="is still closed after"):
        await latches[0].wait(timeout=0.05)
    assert await latches[2].count_down() == 0
    await waiter
    assert await latches[2].count_down() == 0
    await latches[0].wait(timeout=SECONDS)
    await latches[0].reset()
    assert await latches[0].remaining() == 3
    with pytest.raises(TimeoutError):
        await latches[0].wait(timeout=0.05)


async def test_concurrent_latch_count_downs_each_count_once(kv: Client, connect: Connect) -> None:
    latches = [CountDownLatch(await connect(), "loaded", 20) for _ in range(20)]
    left = await asyncio.gather(*(latch.count_down() for latch in latches))
    assert sorted(left) == list(range(20))
    await latches[0].wait(timeout=SECONDS)


async def test_latch_rejects_a_conflicting_count(kv: Client) -> None:
    await CountDownLatch(kv, "loaded", 2).count_down()
    with pytest.raises(SizeConflictError, match=r"is in use with size 2, not 3"):
        await CountDownLatch(kv, "loaded", 3).count_down()
    with pytest.raises(ValueError, match="count=0"):
        CountDownLatch(kv, "loaded", 0)


# Tests of DoubleBarrier.


async def test_double_barrier_members_enter_and_leave_together(kv: Client, connect: Connect) -> None:
    log: list[str] = []
    finish = [asyncio.Event() for _ in range(3)]

    async def work(number: int, client: Client) -> None:
        async with DoubleBarrier(client, "run", 3, owner=f"{number}"):
            log.append("in")
            await finish[number].wait()
        log.append("out")

    tasks = []
    for number in range(3):
        assert log == []
        tasks.append(asyncio.ensure_future(work(number, await connect())))
        if number < 2:
            await members(kv, "run", number + 1)
            await waits(tasks[-1], kv)
    async with asyncio.timeout(SECONDS):
        while len(log) < 3:
            await kv.get("a round trip")
        for number in (1, 0):
            finish[number].set()
            await waits(tasks[number], kv)
        assert log == ["in"] * 3
        finish[2].set()
        await asyncio.gather(*tasks)
    assert log == ["in"] * 3 + ["out"] * 3
    assert [item.key for item in await kv.range("run/members/", prefix=True)] == []


async def test_double_barrier_is_reusable_across_rounds(kv: Client, connect: Connect) -> None:
    inside = 0
    rounds: list[list[int]] = [[], []]

    async def work(client: Client) -> None:
        nonlocal inside
        barrier = DoubleBarrier(client, "run", 3)
        for number in range(6):
            async with barrier:
                inside += 1
                rounds[0].append(number)
                await client.get("a round trip")
            rounds[1].append(number)

    async with asyncio.timeout(SECONDS):
        await asyncio.gather(*[work(await connect()) for _ in range(3)])
    assert rounds[0] == [number for number in range(6) for _ in range(3)]
    assert rounds[1] == rounds[0]
    # The keys of finished rounds have been deleted.
    assert len(await kv.range("run/groups/", prefix=True)) <= 2


async def test_overlapping_double_barrier_groups_do_not_wait_for_each_other(kv: Client, connect: Connect) -> None:
    first = [DoubleBarrier(await connect(), "run", 2) for _ in range(2)]
    second = [DoubleBarrier(await connect(), "run", 2) for _ in range(2)]
    async with asyncio.timeout(SECONDS):
        for group in (first, second):
            await asyncio.gather(*(member.enter() for member in group))
        for group in (second, first):
            assert await asyncio.gather(*(member.leave() for member in group)) == [True, True]


async def test_double_barrier_leave_does_not_wait_for_a_dead_member(kv: Client, connect: Connect) -> None:
    for victim in range(3):
        async with Session(kv, ttl=60) as session, asyncio.timeout(SECONDS):
            group = [
                DoubleBarrier(kv, "run", 3, session=session if number == victim else None, on_lost="event")
                for number in range(3)
            ]
            entering = []
            for number, member in enumerate(group):
                entering.append(asyncio.ensure_future(member.enter()))
                await members(kv, "run", number + 1)
            await asyncio.gather(*entering)
            leaving = asyncio.gather(*(member.leave() for member in group if member is not group[victim]))
            await waits(leaving, kv)
            await expire_session(session)
            assert await leaving == [True, True]
            assert await group[victim].leave() is False


async def test_double_barrier_member_that_raises_leaves_without_waiting(kv: Client) -> None:
    other = DoubleBarrier(kv, "run", 2)
    entering = asyncio.ensure_future(other.enter())
    async with asyncio.timeout(SECONDS):
        with pytest.raises(ZeroDivisionError):
            async with DoubleBarrier(kv, "run", 2):
                raise ZeroDivisionError
        await entering
        await other.leave()


async def test_timed_out_double_barrier_member_frees_its_place(kv: Client) -> None:
    with pytest.raises(AcquireTimeoutError, match=r"at double barrier 'run' was not acquired in 0\.05 s"):
        await DoubleBarrier(kv, "run", 2).enter(timeout=0.05)
    first, second = DoubleBarrier(kv, "run", 2), DoubleBarrier(kv, "run", 2)
    entering = asyncio.ensure_future(first.enter())
    await members(kv, "run", 1)
    await waits(entering, kv)
    async with asyncio.timeout(SECONDS):
        await second.enter()
        await entering
        with pytest.raises(TimeoutError, match="still has members inside after"):
            await first.leave(timeout=0.05)
        await second.leave()
        with pytest.raises(NotHeldError):
            await second.leave()


async def test_double_barrier_enter_raises_when_the_session_expires(kv: Client) -> None:
    async with Session(kv, ttl=60) as session:
        entering = asyncio.ensure_future(DoubleBarrier(kv, "run", 2, session=session).enter())
        await members(kv, "run", 1)
        await expire_session(session)
        with pytest.raises(SessionLostError):
            await asyncio.wait_for(entering, SECONDS)


@pytest.mark.parametrize("moment", ["early", "late"])
async def test_cancelled_double_barrier_enter_or_leave_leaves_no_key_or_lease(kv: Client, moment: Moment) -> None:
    base = in_use(await kv.leases())
    others: list[asyncio.Task[None]] = []

    async def take_part() -> None:
        mine = DoubleBarrier(kv, "run", 2, ttl=60)
        await mine.enter()
        await mine.leave()

    def make() -> Coroutine[Any, Any, None]:
        others.append(asyncio.ensure_future(take_part()))
        return take_part()

    async def check(number: int, outcome: str) -> None:
        if outcome == "cancelled":
            others[-1].cancel()
        await asyncio.wait({others[-1]})
        assert not await kv.range("run/members/", prefix=True), f"await {number}: {outcome}"
        assert in_use(await kv.leases()) == base, f"await {number}: {outcome}"

    async def done(_: None) -> None:
        pass

    assert await at_every_await(make, check, moment=moment, unless_done=done) >= 4


async def test_double_barrier_rejects_a_conflicting_size(kv: Client) -> None:
    entering: asyncio.Task[Participation] = asyncio.ensure_future(DoubleBarrier(kv, "run", 2).enter())
    await members(kv, "run", 1)
    with pytest.raises(SizeConflictError, match="double barrier 'run' is in use with size 2, not 3"):
        await DoubleBarrier(kv, "run", 3).enter()
    entering.cancel()
    await asyncio.wait({entering})
    with pytest.raises(ValueError, match="members=0"):
        DoubleBarrier(kv, "run", 0)
