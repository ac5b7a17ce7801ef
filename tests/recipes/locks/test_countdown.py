"""Waiters that count who leaves: never early, not late, and at a cost that does not grow with the queue."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver.proto import kv_pb2
from recipes import Client, DoubleBarrier, Lock, Semaphore, Session, SessionLostError
from recipes.locks import contender, countdown
from recipes.locks.countdown import CROWD, Countdown, Waiter
from recipes.locks.wait_rules import STRIDE_MAX
from recipes.testing import EmbeddedNode
from tests.recipes import interleavings
from tests.recipes.conftest import Connect, not_through_proxy
from tests.recipes.exclusion_checker import MAKERS
from tests.recipes.lock_costs import Costs

pytestmark = [pytest.mark.guarantee, pytest.mark.asyncio]

SECONDS = 30
counts_requests = not_through_proxy("needs a read for each watch")


class SlowQueue:
    """A queue whose answers and events arrive late, the answers in any order."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.places = self.rng.randint(1, 4)
        self.keys: list[int] = []
        self.deletions: list[list[kv_pb2.Event]] = [[]]  # The index is the revision.
        self.answers: list[Waiter] = []
        self.waiting: set[int] = set()
        self.next_revision = 0
        self.countdown = Countdown(self, b"q/", 600)

    def add(self, spec: object, sink: object, start_revision: int) -> Any:
        self.next_revision = start_revision
        return SimpleNamespace(closed=False, close=lambda: None)

    def join(self) -> None:
        token = len(self.deletions)
        self.deletions.append([])
        self.keys.append(token)
        if (departures := len(self.keys) - self.places) > 0:
            self.waiting.add(token)
            self.answers.append(Waiter(token, departures, token, lambda _: self.woken(token)))

    def woken(self, token: int) -> None:
        assert token not in self.keys[self.places :]
        self.waiting.discard(token)

    def leave(self) -> None:
        gone = self.rng.sample(self.keys, min(len(self.keys), self.rng.randint(1, 2)))
        self.keys = [token for token in self.keys if token not in gone]
        at = {"mod_revision": len(self.deletions)}
        self.deletions.append([kv_pb2.Event(kv=at, prev_kv={"create_revision": token}) for token in gone])

    def answer(self) -> None:
        if self.answers:
            self.countdown.add(self.answers.pop(self.rng.randrange(len(self.answers))))

    def tell(self, revisions: int = 6) -> None:
        told = self.deletions[self.next_revision :][:revisions]
        self.next_revision += len(told)
        if events := [event for revision in told for event in revision]:
            self.countdown.on_events(events)


@pytest.mark.parametrize("remembered", [3, 1000])
async def test_counting_departed_lock_contenders_wakes_exactly_the_waiters_that_may_acquire(
    remembered: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(countdown, "RECENT_MAX", remembered)
    for seed in range(300):
        queue = SlowQueue(seed)
        for step in queue.rng.choices([queue.join, queue.leave, queue.answer, queue.tell], [2, 1, 2, 1], k=80):
            step()
        while queue.answers:
            queue.answer()
        queue.tell(80)
        assert queue.waiting == set(queue.keys[queue.places :]), seed


async def pass_through(place: Any) -> None:
    async with place:
        pass


async def line_up(costs: Costs, places: list[Any]) -> list[asyncio.Task[None]]:
    tasks = []
    for place in places:
        tasks.append(asyncio.create_task(pass_through(place)))
        await costs.asleep(len(tasks))
    return tasks


@counts_requests
@pytest.mark.parametrize("permits", [4, 40])
async def test_contended_semaphore_permit_takes_three_requests_and_reads_no_key(
    kv: Client, connect: Connect, permits: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs, other, waiters = Costs(monkeypatch, kv), await connect(), 4 * permits
    async with Session(kv, ttl=60) as session, AsyncExitStack() as holders:
        for _ in range(permits):
            await holders.enter_async_context(Semaphore(other, "s", permits))
        costs.requests.clear()
        tasks = await line_up(costs, [Semaphore(kv, "s", permits, session=session)] * waiters)
        await holders.aclose()
        await asyncio.gather(*tasks)
        assert (costs.requests.total(), costs.keys) == (3 * waiters, 0)
        assert costs.events <= permits + waiters
    assert not countdown._countdowns


@counts_requests
@pytest.mark.parametrize("waiters", [2 * CROWD, 10 * CROWD])
async def test_each_lock_waiter_reads_one_key(
    kv: Client, connect: Connect, waiters: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs = Costs(monkeypatch, kv)
    async with Session(kv, ttl=60) as session:
        async with Lock(await connect(), "x"):
            costs.requests.clear()
            tasks = await line_up(costs, [Lock(kv, "x", session=session)] * waiters)
        await asyncio.gather(*tasks)
        assert (costs.requests.total(), costs.keys) == (3 * waiters, waiters)
        # Each of these requests reads only the waiter's own key, so the server has nothing to sort.
        assert costs.requests["Range"] == waiters - CROWD


@counts_requests
@pytest.mark.parametrize("waiters", [6, 3 * STRIDE_MAX])
async def test_semaphore_release_notifies_a_bounded_number_of_clients(
    kv: Client, connect: Connect, waiters: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = [await connect() for _ in range(waiters)]
    costs = Costs(monkeypatch, *clients)
    async with Semaphore(kv, "s", 2), Semaphore(kv, "s", 2):
        tasks = await line_up(costs, [Semaphore(client, "s", 2) for client in clients])
    await asyncio.gather(*tasks)
    assert costs.events <= 8 * waiters
    assert costs.requests.total() <= 6 * waiters
    assert costs.keys <= 6 * waiters


@pytest.mark.parametrize("kind", ["lock", "semaphore1"])
@pytest.mark.parametrize("fault", ["silent", "without the deleted record"])
async def test_lock_waiters_acquire_despite_a_missed_deletion_event(
    kv: Client, kind: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs, on_events = Costs(monkeypatch, kv), Countdown.on_events
    monkeypatch.setattr(countdown, "CROWD", 1)
    if fault == "silent":
        monkeypatch.setattr(contender, "POLL_SECONDS", 0.2)

    def spoiled(self: Countdown, events: list[kv_pb2.Event]) -> None:
        if fault != "silent":
            on_events(self, [kv_pb2.Event(kv=event.kv) for event in events])

    monkeypatch.setattr(Countdown, "on_events", spoiled)
    async with MAKERS[kind](kv, "x"):
        tasks = await line_up(costs, [MAKERS[kind](kv, "x")] * 3)
    await asyncio.wait_for(asyncio.gather(*tasks), SECONDS)


@pytest.mark.parametrize("kind", ["lock", "semaphore1"])
async def test_lock_waiter_deleted_with_its_predecessors_raises_session_lost(
    kv: Client, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs = Costs(monkeypatch, kv)
    monkeypatch.setattr(countdown, "CROWD", 1)
    async with MAKERS[kind](kv, "x", on_lost="event"):
        tasks = await line_up(costs, [MAKERS[kind](kv, "x")] * 3)
        await kv.delete("x/", prefix=True)
        for task in tasks:
            with pytest.raises(SessionLostError, match="deleted while it waited"):
                await task


@pytest.mark.parametrize("contest", ["lock", "semaphore2"])
async def test_mutual_exclusion_holds_when_lock_waiters_track_their_turn_by_counting_departures(
    node: EmbeddedNode, namespace: str, contest: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(countdown, "CROWD", 1)
    # This test runs only on kvserver, because etcd 3.5.1 panics if a connection is lost during a read-only txn. The
    # long campaign covers the newest etcd.
    monkeypatch.setattr(interleavings, "ACTS", 4)
    assert (await interleavings.contest(node.endpoint, namespace, contest, seed=1, tasks=3)).accepted > 0


@counts_requests
async def test_double_barrier_reads_no_member_keys_until_it_is_full(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs = Costs(monkeypatch, kv)
    tasks = await line_up(costs, [DoubleBarrier(kv, "b", 10) for _ in range(9)])
    assert costs.keys == 0
    await asyncio.gather(pass_through(DoubleBarrier(kv, "b", 10)), *tasks)
