"""Another client can hold a resource before its releaser gets a response, so the old handle must not claim it."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Client, Election, Lock, MultiLock, Partitioner, Semaphore, SessionLostError
from recipes.testing import FaultProxy

pytestmark = pytest.mark.asyncio

SECONDS = 30


async def check_release(kv: Client, proxy: FaultProxy, held, release) -> None:
    async with kv.watch(held.key, puts=False) as deletions:
        proxy.hold_answers()
        releasing = asyncio.create_task(release())
        try:
            await deletions.next(SECONDS)
            with pytest.raises(SessionLostError, match="it was released"):
                held.check()
        finally:
            proxy.restore()
        assert await releasing


@pytest.mark.parametrize("kind", ["lock", "semaphore", "multilock", "election", "partition"])
async def test_handle_is_lost_before_its_release_is_acknowledged(
    kv: Client, endpoint: str, namespace: str, kind: str
) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as holder:
        if kind == "election":
            leadership = await Election(holder, "a").campaign("me")
            await check_release(kv, proxy, leadership, leadership.resign)
        elif kind == "partition":
            async with Partitioner(holder, "a", partitions=1, settle=0) as member:
                partition = await member.next(timeout=SECONDS)
                await check_release(kv, proxy, partition, partition.release)
        elif kind == "multilock":
            locks = MultiLock(holder, ["a"])
            await check_release(kv, proxy, (await locks.acquire())["a"], locks.release)
        else:
            lock = Lock(holder, "a") if kind == "lock" else Semaphore(holder, "a", 1)
            await check_release(kv, proxy, await lock.acquire(), lock.release)


async def test_released_multilock_still_names_the_lock_that_was_lost(kv: Client) -> None:
    async with MultiLock(kv, ["a", "b"], on_lost="event") as held:
        await kv.delete(held["b"].key)
        await asyncio.wait_for(held.lost.wait(), SECONDS)
    assert "deleted its key 'b/" in str(held.lost_error())
