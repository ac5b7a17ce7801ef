from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from recipes import Client, Get, Partition, Partitioner, Put, Session, SessionLostError, SizeConflictError
from recipes.locks.wait_rules import newest
from recipes.primitives.partitioner import candidate, rebalancing
from recipes.primitives.partitioner.candidate import NEIGHBOURS, Candidate
from recipes.primitives.partitioner.rebalancing import STANDBYS, Assignment, rebalance
from recipes.testing import FaultProxy, compact, expire_session
from tests.recipes.cancellation import Moment, at_every_await
from tests.recipes.conftest import Connect
from tests.recipes.leases import revoke_unannounced
from tests.recipes.lock_costs import Costs
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SECONDS = 30
NAME = "billing"


def member(client: Client, partitions: int = 6, *, ttl: int = 30) -> Partitioner:
    return Partitioner(client, NAME, partitions, ttl=ttl, settle=0)


async def take(partitioner: Partitioner, count: int) -> list[Partition]:
    return [await partitioner.next(timeout=SECONDS) for _ in range(count)]


# Tests of assigning partitions to members.


@given(
    st.lists(st.sets(st.sampled_from("abcdefgh"), min_size=1), min_size=1, max_size=8),
    st.integers(1, 40),
    st.integers(1, 40),
)
def test_partition_rebalance_is_even_complete_and_minimal(steps: list[set[str]], partitions: int, last: int) -> None:
    before = Assignment()
    for number, members in enumerate(steps):
        count = last if number == len(steps) - 1 else partitions
        after = rebalance(before, members, count)
        sizes = [len(after.of(name)) for name in members]
        assert set(after.members) <= members
        assert all(after.members.values())
        assert sorted(sum(after.members.values(), ())) == list(range(count))
        assert max(sizes) - min(sizes) <= 1
        # Compute the most partitions that an even assignment can leave with their owners. That maximum is reached when
        # the larger shares go to the members that had the most.
        had = sorted((len([n for n in before.of(name) if n < count]) for name in members), reverse=True)
        share, larger = divmod(count, len(members))
        most = sum(min(size, share + (place < larger)) for place, size in enumerate(had))
        if partitions == count:
            assert sum(len(after.of(name) & before.of(name)) for name in members) == most
        assert Assignment.decode(after.encode()) == after
        assert rebalance(after, members, count) is after
        assert after.generation in (before.generation, before.generation + 1)
        before = after


@pytest.mark.parametrize("record", [b"", b"[]", b"{}", b'{"generation": 1, "members": {"a": 3}}'])
def test_invalid_partition_assignment_record_is_rejected(record: bytes) -> None:
    with pytest.raises(ValueError):
        Assignment.decode(record)


def test_partition_assignment_is_unchanged_when_a_member_joins_and_no_partition_is_left_for_it() -> None:
    before = rebalance(Assignment(), ["ada", "bob"], 2)
    assert rebalance(before, ["new", "ada", "bob"], 2) is before
    assert dict(rebalance(before, ["newest", "new", "bob"], 2).members) == {"newest": (0,), "bob": (1,)}


def test_old_format_partition_assignment_is_rewritten_only_if_a_member_left() -> None:
    before = Assignment(7, {"ada": (0,), "idle": ()})
    assert rebalance(before, ["new", "idle", "ada"], 1) is before
    assert rebalance(before, ["new", "ada"], 1) == Assignment(8, {"ada": (0,)})


# Tests of a member's life cycle.


@pytest.mark.asyncio
async def test_partition_moves_to_a_new_member_only_after_its_release(kv: Client, connect: Connect) -> None:
    async with member(kv) as first:
        partitions = await take(first, 6)
        assert [partition.number for partition in sorted(partitions, key=lambda one: one.number)] == list(range(6))
        assert list(first.owned) == list(range(6))
        async with member(await connect()) as second:
            moving = [partition for partition in partitions if partition.number >= 3]
            for partition in moving:
                await asyncio.wait_for(partition.revoked.wait(), SECONDS)
            with pytest.raises(TimeoutError):
                await second.next(timeout=0.1)
            assert not any(partition.revoked.is_set() for partition in partitions if partition not in moving)
            for partition in moving:
                assert await kv.txn(when=[partition.guard()], then=[Put("offset", "1")])
                assert await partition.release()
                moved = await second.next(timeout=SECONDS)
                assert moved.number == partition.number
                assert moved.fencing_token > partition.fencing_token
                assert not await kv.txn(when=[partition.guard()], then=[Put("offset", "stale")])
            assert list(first.owned) == [0, 1, 2]
            assert list(second.owned) == [3, 4, 5]
        assert sorted(partition.number for partition in await take(first, 3)) == [3, 4, 5]
    assert first.owned == {}
    assert [item.key for item in await kv.range("partitions/", prefix=True)] == [
        f"partitions/{NAME}/assignment",
        f"partitions/{NAME}/count",
    ]


@pytest.mark.asyncio
async def test_lost_partition_is_reclaimed_only_after_its_release(kv: Client) -> None:
    async with member(kv, 2) as partitioner:
        old = await take(partitioner, 2)
        with pytest.raises(SessionLostError, match="partition 0 of group 'billing'"):
            async with min(old, key=lambda one: one.number):
                await expire_session(old[0].session)
                await asyncio.Event().wait()
        await asyncio.wait_for(asyncio.gather(*(partition.lost.wait() for partition in old)), SECONDS)
        new = await partitioner.next(timeout=SECONDS)
        assert new.number == 0
        # Partition 1 is not claimed again yet, because this process has not released it and may still be working on it.
        with pytest.raises(TimeoutError):
            await partitioner.next(timeout=0.1)
        assert not await max(old, key=lambda one: one.number).release()
        assert (await partitioner.next(timeout=SECONDS)).number == 1


@pytest.mark.asyncio
async def test_lost_partition_reports_the_cause_even_after_its_release(kv: Client) -> None:
    async with member(kv, 1) as partitioner:
        partition = await partitioner.next(timeout=SECONDS)
        await kv.delete(partition.key)
        await asyncio.wait_for(partition.lost.wait(), SECONDS)
        assert not await partition.release()
        with pytest.raises(SessionLostError, match="another client deleted its key"):
            partition.check()


@pytest.mark.asyncio
async def test_partitioner_member_rejoins_after_its_key_is_deleted(kv: Client, connect: Connect) -> None:
    async with member(kv, 2) as first, member(await connect(), 2) as second:
        running = [asyncio.ensure_future(each.run(until_revoked)) for each in (first, second)]
        await eventually(lambda: len(first.owned) == len(second.owned) == 1)
        key = f"partitions/{NAME}/members/{second.member}"
        async with kv.watch(key, deletes=False) as writes:
            await writes.started()
            await kv.delete(key)
            await writes.next(SECONDS)
        await eventually(lambda: len(first.owned) == len(second.owned) == 1)
        await stop(*running)


@pytest.mark.asyncio
async def test_partitioner_member_that_is_not_leader_or_standby_gets_no_join_or_leave_events(
    kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    bystander_client = await connect()
    costs = Costs(monkeypatch, bystander_client)
    async with AsyncExitStack() as stack:
        for _ in range(1 + STANDBYS):
            await stack.enter_async_context(member(kv, 1))
        await eventually(lambda: kv.get(f"partitions/{NAME}/assignment"))
        await stack.enter_async_context(member(bystander_client, 1))
        for _ in range(20):
            async with member(kv, 1):
                pass
        # Once this watch's event has arrived, the client has also received all earlier events.
        async with bystander_client.watch("end") as end:
            await end.started()
            await kv.put("end", "")
            await end.next(SECONDS)
        assert costs.events == 1
        # The bystander has read only the keys that it needed to join.
        assert costs.keys <= 10


@pytest.mark.asyncio
async def test_partitioner_member_takes_over_from_a_hung_leader_once_enough_earlier_members_leave(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebalancing, "FALLBACK_SECONDS", 0.01)
    lease = await kv.grant_lease(600)
    blocked = [f"partitions/{NAME}/leader/{number}" for number in range(STANDBYS + 4)]
    for key in blocked:
        await kv.put(key, "blocked", lease=lease)
    async with member(kv, 1) as partitioner:
        for key in blocked[:3]:
            await kv.delete(key)
        with pytest.raises(TimeoutError):
            await partitioner.next(timeout=0.2)
        await kv.delete(blocked[3])
        await partitioner.next(timeout=SECONDS)
    await revoke_unannounced(kv, lease)


@pytest.mark.asyncio
async def test_partitioner_members_that_join_in_order_issue_no_sorted_read_of_the_candidates(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    sorted_for: set[int] = set()

    def count_sorting(prefix: bytes, revision: int, limit: int) -> Get:
        sorted_for.add(revision)
        return newest(prefix, revision, limit)

    async def watch_nothing(self: Candidate, key: bytes, revision: int) -> None:
        waiting.add(self)
        await asyncio.Event().wait()

    waiting: set[Candidate] = set()
    monkeypatch.setattr(candidate, "newest", count_sorting)
    monkeypatch.setattr(Candidate, "_wait_for_deletion", watch_nothing)
    async with AsyncExitStack() as stack:
        for _ in range(NEIGHBOURS + 4):
            await stack.enter_async_context(member(kv, 1))
        await eventually(lambda: len(waiting) == NEIGHBOURS + 3)
    assert not sorted_for


@pytest.mark.asyncio
@pytest.mark.parametrize("younger", [0, NEIGHBOURS], ids=["among its neighbours", "beyond its neighbours"])
async def test_candidate_waits_for_an_older_one_whose_key_sorts_after_its_own(kv: Client, younger: int) -> None:
    async with Session(kv, ttl=600) as session:
        await kv.put("leader/z", "older", lease=session)
        entry = Candidate(kv, "leader", session, "me")
        await entry.enter()
        for number in range(younger):
            await kv.put(f"leader/y{number}", "younger", lease=session)
        await entry.read_neighbours()
        await entry.wait_for_place(1)
        assert not entry.is_first
        await kv.delete("leader/z")
        await entry.wait_for_place(0)
        assert entry.is_first
        await entry.leave()


@pytest.mark.asyncio
async def test_partitioner_rewrites_a_deleted_assignment(kv: Client) -> None:
    async with member(kv, 1) as partitioner:
        await partitioner.next(timeout=SECONDS)
        await kv.delete(f"partitions/{NAME}/assignment")
        await eventually(lambda: kv.get(f"partitions/{NAME}/assignment"))


@pytest.mark.asyncio
async def test_partitioner_rejects_a_conflicting_partition_count(kv: Client) -> None:
    async with member(kv, 6):
        with pytest.raises(SizeConflictError, match="partition count of group 'billing' is in use with size 6, not 7"):
            await member(kv, 7).open()
        assert len(await kv.range(f"partitions/{NAME}/leader/", prefix=True)) == 1
    with pytest.raises(ValueError, match="partitions=0"):
        member(kv, 0)
    with pytest.raises(ValueError, match="without slashes"):
        Partitioner(kv, "a/b", 1)


@pytest.mark.asyncio
@pytest.mark.parametrize("moment", ["early", "late"])
async def test_cancelled_partitioner_open_leaves_no_key_lease_or_watch(kv: Client, moment: Moment) -> None:
    base = set(await kv.leases())

    def make() -> Coroutine[Any, Any, Partitioner]:
        return member(kv).open()

    async def check(number: int, outcome: str) -> None:
        # On a busy machine, the cleanup may continue in the background.
        async with asyncio.timeout(SECONDS):
            while kv._core.unfinished:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert set(await kv.leases()) == base, f"await {number}: {outcome}"
        assert len(await kv.range(f"partitions/{NAME}/members/", prefix=True)) == 0, f"await {number}: {outcome}"
        assert not kv._core.watches._subscriptions

    async def close(partitioner: Partitioner) -> None:
        await partitioner.close()

    assert await at_every_await(make, check, moment=moment, unless_done=close) >= 3


@pytest.mark.asyncio
async def test_partitioner_rebalances_after_compaction_during_an_outage(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        member(kv) as first,
    ):
        partitions = await take(first, 6)
        proxy.cut()
        other = await connect()
        async with member(other) as second:
            await compact(other)
            proxy.restore()
            for partition in partitions:
                if partition.number >= 3:
                    await asyncio.wait_for(partition.revoked.wait(), SECONDS)
                    await partition.release()
            await take(second, 3)


# Tests of Partitioner.run().


async def until_revoked(partition: Partition) -> None:
    await partition.revoked.wait()


async def stop(*tasks: asyncio.Future[None]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


@pytest.mark.asyncio
async def test_partitioner_run_cancels_work_that_outlasts_the_drain_timeout(kv: Client, connect: Connect) -> None:
    cancelled = []

    async def stubborn(partition: Partition) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.append(partition.number)
            raise

    async with member(kv, 2) as first:
        await eventually(lambda: len(first.owned) == 2)
        running = asyncio.ensure_future(first.run(stubborn, drain=0.01))
        async with member(await connect(), 2) as second:
            await take(second, 1)
            assert len(cancelled) == 1
            await stop(running)
            assert len(cancelled) == 2


@pytest.mark.asyncio
async def test_partitioner_run_propagates_the_handlers_exception(kv: Client) -> None:
    async def fail(partition: Partition) -> None:
        if partition.number == 1:
            raise ZeroDivisionError
        await asyncio.Event().wait()

    async with member(kv, 3) as partitioner:
        with pytest.raises(ZeroDivisionError):
            await asyncio.wait_for(partitioner.run(fail), SECONDS)


@pytest.mark.asyncio
@pytest.mark.guarantee
async def test_partition_never_has_two_owners(kv: Client, connect: Connect) -> None:
    """Members come, go, crash and lose their sessions; every accepted write of a partition is by its newest owner."""
    rng = random.Random(7)
    partitions = 5
    working: dict[int, str] = {}
    accepted: dict[int, int] = dict.fromkeys(range(partitions), 0)
    crashed: set[int] = set()

    def worker(partitioner: Partitioner) -> Callable[[Partition], Awaitable[None]]:
        async def work(partition: Partition) -> None:
            number = partition.number
            # Two owners may overlap only after a lease was revoked, which the old owner notices late. Its guarded
            # writes are then rejected.
            assert number not in working or crashed, f"partition {number}: {working[number]} and {partitioner.member}"
            working[number] = partitioner.member
            try:
                while not partition.revoked.is_set():
                    written = await kv.txn(when=[partition.guard()], then=[Put(f"work/{number}", partitioner.member)])
                    if written:
                        assert partition.fencing_token >= accepted[number]
                        accepted[number] = partition.fencing_token
                    await asyncio.sleep(0.001)
            finally:
                if working.get(number) == partitioner.member:
                    del working[number]

        return work

    def settled() -> bool:
        sizes = [len(each.owned) for each in members]
        return sum(sizes) == partitions and max(sizes) - min(sizes) <= 1

    members: dict[Partitioner, asyncio.Future[None]] = {}
    for step in range(25):
        action = rng.choice(["join", "join", "leave", "crash" if step > 12 else "leave"])
        if action == "join" and len(members) < 5:
            partitioner = await member(await connect(), partitions).open()
            members[partitioner] = asyncio.ensure_future(partitioner.run(worker(partitioner)))
        elif action == "leave" and len(members) > 1:
            partitioner = rng.choice(list(members))
            running = members.pop(partitioner)
            await stop(running)
            await partitioner.close()
        elif action == "crash" and members:
            crashed.add(step)
            await expire_session(rng.choice(list(members))._session)
        if rng.random() < 0.5:
            await eventually(settled)
        for running in members.values():
            assert not running.done(), running.exception()
    await eventually(settled)
    assert all(accepted.values())
    for partitioner, running in members.items():
        await stop(running)
        await partitioner.close()


@pytest.mark.asyncio
async def test_partitioner_stop_lets_running_work_finish(kv: Client) -> None:
    working = asyncio.Semaphore(0)
    finished = []

    async def work(partition: Partition) -> None:
        working.release()
        await partition.revoked.wait()
        await kv.put("finished", "")
        finished.append(partition.number)

    async with member(kv, 3) as partitioner:
        running = asyncio.ensure_future(partitioner.run(work))
        for _ in range(3):
            await asyncio.wait_for(working.acquire(), SECONDS)
        partitioner.stop()
        await asyncio.wait_for(running, SECONDS)
        assert sorted(finished) == [0, 1, 2]
        assert not partitioner.owned


@pytest.mark.asyncio
async def test_partitioner_open_honours_its_timeout_during_an_outage(endpoint: str, namespace: str) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=0.2) as kv:
        proxy.cut()
        with pytest.raises(TimeoutError, match=r"group 'billing' was not joined in 0\.5 s"):
            await Partitioner(kv, "billing", 2, ttl=60).open(timeout=0.5)
        joining = asyncio.ensure_future(Partitioner(kv, "billing", 2, ttl=60).open(timeout=SECONDS))
        # Keep the outage going for longer than the client's timeout.
        await asyncio.wait([joining], timeout=1)
        proxy.restore()
        partitioner = await joining
        assert await partitioner.next(timeout=SECONDS)
        await partitioner.close()
