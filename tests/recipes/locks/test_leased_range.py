"""Keys without a lease below the name of a lock are data: they neither hold nor wait, and are not read."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

from recipes import (
    Client,
    DoubleBarrier,
    Election,
    Lock,
    MultiLock,
    Put,
    RWLock,
    Semaphore,
    Session,
    sync,
)
from recipes.locks.countdown import CROWD
from recipes.locks.leased_range import leased_keys
from tests.recipes.exclusion_checker import MAKERS
from tests.recipes.lock_costs import Costs

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 30
TTL = 600
FOLDERS = ("", "read/", "write/", "permits/", "members/")


@pytest.fixture(autouse=True)
def costs(kv: Client, monkeypatch: pytest.MonkeyPatch) -> Costs:
    """Also keeps waiters from polling: one that is not woken waits forever."""
    return Costs(monkeypatch, kv)


async def store(kv: Client, *names: str, folders: tuple[str, ...] = FOLDERS) -> None:
    puts = [Put(f"order/{folder}{name}", "data") for folder in folders for name in names]
    for start in range(0, len(puts), 100):
        await kv.txn(then=puts[start : start + 100])


@pytest.mark.parametrize("kind", [kind for kind in MAKERS if kind != "read"])
async def test_lock_waiters_acquire_in_order_despite_unrelated_keys_under_the_lock_prefix(
    kv: Client, costs: Costs, kind: str
) -> None:
    places = 2 if kind == "semaphore2" else 1
    entered: list[int] = []

    async def wait(number: int) -> None:
        async with MAKERS[kind](kv, "order", ttl=TTL):
            entered.append(number)
            await store(kv, f"by-{number}")

    async with asyncio.timeout(SECONDS), asyncio.TaskGroup() as tasks, AsyncExitStack() as holders:
        await store(kv, "0", "status", "ffff-0123456789ab")
        for _ in range(places):
            await holders.enter_async_context(MAKERS[kind](kv, "order", ttl=TTL))
        for number in range(4):
            if number % 2:
                await store(kv, f"before-{number}")
            tasks.create_task(wait(number))
            await costs.asleep(number + 1)
        assert not entered
    assert (entered if places == 1 else sorted(entered)) == [0, 1, 2, 3]


@pytest.mark.parametrize(
    "make",
    [
        lambda kv: Lock(kv, "order"),
        lambda kv: MultiLock(kv, ["order", "other"]),
        lambda kv: RWLock(kv, "order").write_lock(),
        lambda kv: Semaphore(kv, "order", 1),
    ],
    ids=["lock", "multilock", "write", "semaphore"],
)
async def test_try_acquire_ignores_unleased_keys_under_the_lock_prefix(kv: Client, make) -> None:
    await store(kv, "status")
    first = make(kv)
    assert await first.try_acquire()
    await store(kv, "later")
    assert await make(kv).try_acquire() is None
    await first.release()


async def test_semaphore_try_acquire_gets_the_last_permit_despite_unrelated_keys_under_its_prefix(kv: Client) -> None:
    await store(kv, "a", "b")
    async with Semaphore(kv, "order", 2):
        second = Semaphore(kv, "order", 2)
        assert await second.try_acquire()
        await second.release()


@pytest.mark.parametrize("kind", ["lock", "election", "write", "read"])
async def test_acquiring_a_free_lock_needs_no_extra_request_for_unrelated_keys_under_its_prefix(
    kv: Client, costs: Costs, kind: str
) -> None:
    await store(kv, "status")
    # Only the second round is measured, because the first also has to grant a lease.
    for _ in range(2):
        costs.requests.clear()
        async with MAKERS[kind](kv, "order", ttl=TTL):
            pass
    assert (costs.requests, costs.keys) == ({"Txn": 1, "DeleteRange": 1}, 0)


async def test_lock_waiter_reads_only_a_few_of_many_unrelated_keys_under_the_lock_prefix(
    kv: Client, costs: Costs
) -> None:
    waiter = Lock(kv, "order", ttl=TTL)
    await store(kv, *map(str, range(1000)), folders=("",))
    async with Lock(kv, "order", ttl=TTL):
        await store(kv, *map(str, range(1000, 2000)), folders=("",))
        waiting = asyncio.create_task(waiter.acquire(timeout=SECONDS))
        await costs.asleep(1)
    await waiting
    await waiter.release()
    assert 0 < costs.keys < 100


async def test_many_lock_waiters_all_acquire_despite_an_unrelated_key_under_the_lock_prefix(
    kv: Client, costs: Costs, monkeypatch
) -> None:
    # Periodic polls come too late for the test's timeout, so the waiters have to notice the unrelated key without them.
    monkeypatch.setattr("recipes.locks.contender.POLL_SECONDS", 2 * SECONDS + 1)
    lock = Lock(kv, "order", ttl=TTL)

    async def wait() -> None:
        async with lock:
            pass

    async with asyncio.timeout(SECONDS), asyncio.TaskGroup() as tasks, lock:
        for number in range(CROWD + 3):
            if number == CROWD:
                await store(kv, "status")
            tasks.create_task(wait())
            await costs.asleep(number + 1)


async def test_unleased_keys_under_a_lock_prefix_are_not_reported_as_holders_or_waiters(kv: Client) -> None:
    await store(kv, "status")
    lock, table, permits = Lock(kv, "order", owner="ada"), RWLock(kv, "order"), Semaphore(kv, "order", 1)
    assert (await lock.holder(), await table.holders(), await permits.holders()) == (None, [], [])
    async with lock as held:
        await store(kv, "later")
        assert ((await lock.holder()).key, await lock.waiters()) == (held.key, [])


async def test_election_never_reports_an_unleased_key_under_its_prefix_as_leader(kv: Client) -> None:
    await store(kv, "status")
    election = Election(kv, "order")
    leaders = election.observe()
    assert (await election.leader(), await anext(leaders)) == (None, None)
    async with election.lead("ada"):
        assert ((await election.leader()).text, (await anext(leaders)).text) == ("ada", "ada")
        await store(kv, "later")
    assert await anext(leaders) is None
    await leaders.aclose()


async def test_double_barrier_does_not_count_unleased_keys_under_its_prefix_as_members(
    kv: Client, costs: Costs
) -> None:
    async def take_part() -> None:
        async with DoubleBarrier(kv, "order", 2):
            pass

    async with asyncio.timeout(SECONDS), asyncio.TaskGroup() as tasks:
        await store(kv, "status")
        tasks.create_task(take_part())
        await costs.asleep(1)
        assert not await kv.range("order/groups/", prefix=True)
        await store(kv, "later")
        tasks.create_task(take_part())


async def test_blocking_lock_can_be_reacquired_after_its_holder_stores_data_under_its_prefix(
    kv: Client, endpoint: str, namespace: str
) -> None:
    def book_twice() -> None:
        with sync.Client(endpoint, namespace=namespace) as client:
            for status in ("paid", "shipped"):
                with sync.Lock(client, "order", timeout=SECONDS):
                    client.put("order/status", status)

    await asyncio.to_thread(book_twice)
    assert (await kv.get("order/status")).text == "shipped"


@pytest.mark.parametrize("seed", range(4))
async def test_leased_keys_search_returns_exactly_the_keys_with_a_lease(kv: Client, seed: int) -> None:
    rng = random.Random(seed)
    alphabet = rng.choice([b"\0\1\xff", b"0123456789/"]) if seed % 2 else bytes(range(256))
    keys = sorted({b"order/" + bytes(rng.choices(alphabet, k=rng.randrange(7))) for _ in range(400)})
    rng.shuffle(keys)
    leased = {key for key in keys if rng.random() < (0.03, 0.5)[seed // 2]}
    async with Session(kv, ttl=TTL) as session:
        puts = [Put(key, "", lease=session if key in leased else None) for key in [*keys, b"order0"]]
        for start in range(0, len(puts), 100):
            await kv.txn(then=puts[start : start + 100])
        assert sorted(item.raw_key for item in await leased_keys(kv, b"order/")) == sorted(leased)
