from __future__ import annotations

import asyncio

import pytest

from recipes import Client, HeldLock, Put, RWLock
from tests.recipes.conftest import Connect

pytestmark = pytest.mark.asyncio

SECONDS = 30
NAME = "tables/users"


async def contenders(kv: Client, count: int) -> None:
    """Wait until so many hold or wait."""
    table = RWLock(kv, NAME)
    async with asyncio.timeout(SECONDS), kv.watch(NAME, prefix=True) as events:
        while len(await table.contenders()) != count:
            await events.next()


async def test_rwlock_readers_share_and_writers_exclude_in_fifo_order(kv: Client, connect: Connect) -> None:
    log: list[str] = []
    go: dict[str, asyncio.Event] = {}

    async def take(name: str, table: RWLock) -> None:
        async with table.read_lock() if name[0] == "r" else table.write_lock() as held:
            assert await kv.txn(when=[held.guard()], then=[Put("result", name)])
            log.append(name)
            await go[name].wait()

    tasks = {}
    for name in ("r1", "r2", "w1", "r3", "r4", "w2"):
        go[name] = asyncio.Event()
        tasks[name] = asyncio.ensure_future(take(name, RWLock(await connect(), NAME, owner=name)))
        await contenders(kv, len(tasks))

    async def entered(count: int) -> None:
        async with asyncio.timeout(SECONDS):
            while len(log) < count:
                await kv.get("a round trip")

    async def end(*names: str) -> None:
        for name in names:
            go[name].set()
            await asyncio.wait_for(tasks[name], SECONDS)

    queue = await RWLock(kv, NAME).contenders()
    assert [item.text for item in queue] == ["r1", "r2", "w1", "r3", "r4", "w2"]
    assert ["/write/" in item.key for item in queue] == [False, False, True, False, False, True]
    await entered(2)
    assert sorted(log) == ["r1", "r2"]
    assert [item.text for item in await RWLock(kv, NAME).holders()] == ["r1", "r2"]
    assert [item.text for item in await RWLock(kv, NAME).waiters()] == ["w1", "r3", "r4", "w2"]
    await end("r2")
    # The writer still waits for the other reader.
    assert len(log) == 2
    await end("r1")
    await entered(3)
    assert log[2:] == ["w1"]
    assert [item.text for item in await RWLock(kv, NAME).holders()] == ["w1"]
    await end("w1")
    await entered(5)
    assert sorted(log[3:]) == ["r3", "r4"]
    await end("r3", "r4", "w2")
    assert log[5:] == ["w2"]


async def test_rwlock_try_acquire_succeeds_only_for_compatible_modes(kv: Client) -> None:
    first, second = RWLock(kv, NAME), RWLock(kv, NAME)
    async with first.read_lock():
        assert await second.write_lock().try_acquire() is None
        other = second.read_lock()
        assert await other.try_acquire() is not None
        await other.release()
    async with first.write_lock():
        assert await second.write_lock().try_acquire() is None
        assert await second.read_lock().try_acquire() is None


async def test_rwlock_holders_try_acquire_of_the_other_mode_returns_none(kv: Client) -> None:
    table = RWLock(kv, NAME)
    async with table.read_lock():
        assert await table.write_lock().try_acquire() is None
        assert await table.write_lock().acquire(blocking=False) is None
        other = table.read_lock()
        assert await other.try_acquire() is not None
        await other.release()
    async with table.write_lock():
        assert await table.read_lock().try_acquire() is None


async def test_nested_rwlock_acquire_raises_instead_of_deadlocking(kv: Client) -> None:
    table = RWLock(kv, NAME)
    for inner in (table.read_lock(), table.write_lock()):
        async with table.read_lock():
            with pytest.raises(RuntimeError, match=r"holds the read lock 'tables/users' and would deadlock"):
                await inner.acquire()
        async with table.write_lock():
            with pytest.raises(RuntimeError, match="holds the write lock"):
                await inner.acquire()
        async with inner:
            pass

    async def read(side: str) -> HeldLock:
        async with table.read_lock() as held:
            return held

    async with table.read_lock():
        # Other tasks may take the read lock while this task holds it.
        await asyncio.gather(read("a"), read("b"))
