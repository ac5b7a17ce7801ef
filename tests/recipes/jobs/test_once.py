from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from recipes import AcquireTimeoutError, Client, Once, Put, SessionLostError, UnfinishedError
from recipes.testing import FaultProxy, expire_session
from tests.recipes.cancellation import Moment, at_every_await
from tests.recipes.conftest import Connect
from tests.recipes.leases import in_use, revoke_unannounced

pytestmark = pytest.mark.asyncio

SECONDS = 30
NAME = "migration-42"


async def test_run_once_block_executes_in_one_of_many_callers_and_all_get_its_result(
    kv: Client, connect: Connect
) -> None:
    done: list[int] = []

    async def take_part(client: Client, number: int) -> str:
        async with Once(client, NAME) as once:
            if once.mine:
                assert once.held is not None
                assert await client.txn(when=[once.held.guard()], then=[Put("tables", "3")])
                done.append(number)
                once.set_result(f"by {number}")
            else:
                assert once.held is None
                with pytest.raises(RuntimeError, match="another process"):
                    once.set_result("x")
        return once.result

    clients = [await connect() for _ in range(5)]
    results = await asyncio.gather(*(take_part(client, number) for number, client in enumerate(clients)))
    assert len(done) == 1
    assert set(results) == {f"by {done[0]}"}
    assert await Once(kv, NAME).is_done()
    assert [item.key for item in await kv.range("once/", prefix=True)] == [f"once/{NAME}/record"]


async def test_failed_run_once_block_runs_again_only_if_retry_is_requested(kv: Client) -> None:
    with pytest.raises(ZeroDivisionError):
        async with Once(kv, NAME):
            raise ZeroDivisionError("no tables")
    once = Once(kv, NAME)
    # Try twice, to check that a rejected attempt does not change the stored state.
    for _ in range(2):
        with pytest.raises(UnfinishedError, match="ZeroDivisionError: no tables"):
            await once.__aenter__()
    async with Once(kv, NAME, retry=True) as again:
        assert again.mine
    async with once:
        assert not once.mine
    await once.reset()
    async with once:
        assert once.mine


async def test_run_once_block_that_lost_its_session_raises_unfinished_error_for_the_next_caller(kv: Client) -> None:
    with pytest.raises(SessionLostError):
        async with Once(kv, NAME) as once:
            assert once.held is not None
            await expire_session(once.held.session)
            await asyncio.Event().wait()
    with pytest.raises(UnfinishedError, match="died or lost its session"):
        await Once(kv, NAME).__aenter__()


async def test_caller_of_a_run_once_block_times_out_while_another_caller_is_running_it(kv: Client) -> None:
    async with Once(kv, NAME):
        with pytest.raises(AcquireTimeoutError):
            await Once(kv, NAME, timeout=0.1).__aenter__()
    assert await Once(kv, NAME).is_done()


@pytest.mark.parametrize("moment", ["early", "late"])
async def test_run_once_block_cancelled_while_entering_leaves_no_key_or_lease(kv: Client, moment: Moment) -> None:
    base = in_use(await kv.leases())

    def make() -> Coroutine[Any, Any, Once]:
        return Once(kv, NAME, ttl=30).__aenter__()

    async def check(number: int, outcome: str) -> None:
        assert in_use(await kv.leases()) == base, f"await {number}: {outcome}"
        assert len(await kv.range("once/", prefix=True)) == 0, f"await {number}: {outcome}"

    async def leave(once: Once) -> None:
        await once.__aexit__(None, None, None)
        await once.reset()

    assert await at_every_await(make, check, moment=moment, unless_done=leave) >= 4


async def test_run_once_block_writes_its_completion_record_once_despite_a_lost_response(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    observer = await connect()
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        async with observer.watch(f"once/{NAME}/record") as records, Once(kv, NAME, ttl=60) as once:
            assert (await records.next(SECONDS)).item.version == 1
            once.set_result("done")
            proxy.hold_answers()

            async def restore() -> None:
                assert (await records.next(SECONDS)).item.version == 2
                proxy.drop()
                proxy.restore()

            restoring = asyncio.ensure_future(restore())
        await restoring
        item = await observer.get(f"once/{NAME}/record")
        assert item is not None
        assert item.version == 2
        assert await once.is_done()


@pytest.mark.slow
async def test_run_once_block_runs_again_after_its_completion_record_expires(kv: Client) -> None:
    async with Once(kv, NAME, keep=1) as once:
        assert once.mine
    async with Once(kv, NAME, keep=1) as once:
        assert not once.mine
    async with asyncio.timeout(SECONDS), kv.watch(f"once/{NAME}/record", puts=False) as events:
        if await once.is_done():
            await events.next()
    async with Once(kv, NAME, keep=1) as once:
        assert once.mine
    await once.reset()


async def test_run_once_block_records_completion_even_if_its_earlier_retention_lease_was_revoked(kv: Client) -> None:
    once = Once(kv, NAME, keep=600)
    for _ in range(2):
        async with once:
            assert once.mine
        assert await once.is_done()
        record = await kv.get(f"once/{NAME}/record")
        await revoke_unannounced(kv, record.lease_id)
        assert not await once.is_done()


async def test_run_once_block_rejects_an_invalid_name_and_a_corrupt_record(kv: Client) -> None:
    with pytest.raises(ValueError, match="work name 'a/b'"):
        Once(kv, "a/b")
    await kv.put(f"once/{NAME}/record", "nonsense")
    with pytest.raises(ValueError, match="not a valid Once record"):
        await Once(kv, NAME).__aenter__()
