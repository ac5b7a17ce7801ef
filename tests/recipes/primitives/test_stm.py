from __future__ import annotations

import asyncio
import random
from typing import get_args

import pytest

from recipes import STM, Client, ClientError, OutcomeUnknownError, Transaction
from recipes.primitives import stm as stm_module
from recipes.primitives.stm import Isolation
from recipes.testing import FaultProxy, compact
from tests.recipes.conftest import Connect

pytestmark = pytest.mark.asyncio

SECONDS = 30
SNAPSHOTS: list[Isolation] = ["serializable-snapshot", "serializable"]


async def numbers(kv: Client, *keys: str) -> list[int]:
    return [int(item.text) for key in keys if (item := await kv.get(key)) is not None]


async def test_stm_transaction_reads_its_own_writes(kv: Client) -> None:
    await kv.put("a", "1")
    await kv.put("gone", "x")

    async def work(tx: Transaction) -> tuple[bytes | None, ...]:
        seen = [await tx.get("a"), await tx.get("b")]
        tx.put("a", "2")
        tx.put("b", "3")
        tx.delete("gone")
        return (*seen, await tx.get("a"), await tx.get("b"), await tx.get("gone"))

    assert await STM(kv).run(work) == (b"1", None, b"2", b"3", None)
    assert await numbers(kv, "a", "b") == [2, 3]
    assert await kv.get("gone") is None


@pytest.mark.parametrize("isolation", ["serializable-snapshot", "serializable", "repeatable-reads"])
async def test_concurrent_stm_transfers_preserve_the_total(kv: Client, connect: Connect, isolation: Isolation) -> None:
    accounts = ["a", "b", "c"]
    for account in accounts:
        await kv.put(account, "100")

    async def work(client: Client, seed: int) -> None:
        rng = random.Random(seed)
        for _ in range(8):
            source, target = rng.sample(accounts, 2)
            amount = rng.randint(1, 9)

            async def transfer(tx: Transaction, source: str = source, target: str = target, sum: int = amount) -> None:
                have, has = int(await tx.get(source) or 0), int(await tx.get(target) or 0)
                tx.put(source, str(have - sum))
                tx.put(target, str(has + sum))

            await STM(client, isolation=isolation).run(transfer, timeout=SECONDS)

    async def audit() -> None:
        async def total(tx: Transaction) -> int:
            return sum([int(await tx.get(account) or 0) for account in accounts])

        for _ in range(10):
            assert await STM(kv, isolation=isolation).run(total, timeout=SECONDS) == 300

    await asyncio.gather(audit(), *[work(await connect(), seed) for seed in range(4)])
    assert sum(await numbers(kv, *accounts)) == 300


@pytest.mark.parametrize("isolation", get_args(Isolation))
async def test_each_stm_isolation_level_detects_its_conflicts(kv: Client, isolation: Isolation) -> None:
    await kv.put("read", "0")
    runs = 0

    async def disturbed(tx: Transaction, key: str) -> bytes | None:
        nonlocal runs
        runs += 1
        await tx.get("read")
        if runs == 1:
            await kv.put(key, "disturbed")
        tx.put("written", "mine")
        return await tx.get("later") if key == "later" else None

    await STM(kv, isolation=isolation).run(lambda tx: disturbed(tx, "read"))
    assert runs == (1 if isolation == "read-committed" else 2)
    runs = 0
    await STM(kv, isolation=isolation).run(lambda tx: disturbed(tx, "written"))
    assert runs == (2 if isolation == "serializable-snapshot" else 1)
    runs = 0
    # Here a key is created after the transaction's first read, and then read. The snapshot levels do not see it at
    # their revision, so their commit conflicts and they run again.
    assert await STM(kv, isolation=isolation).run(lambda tx: disturbed(tx, "later")) == b"disturbed"
    assert runs == (2 if isolation in SNAPSHOTS else 1)


async def test_stm_retry_reuses_the_prefetched_read_set(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    reads = 0
    read = Transaction._read

    async def count(tx: Transaction, key: bytes) -> object:
        nonlocal reads
        reads += 1
        return await read(tx, key)

    monkeypatch.setattr(Transaction, "_read", count)
    runs = 0

    async def work(tx: Transaction) -> None:
        nonlocal runs
        runs += 1
        seen = await tx.get("a")
        if runs == 1:
            await kv.put("a", "new")
        tx.put("b", seen or "")

    await STM(kv).run(work)
    assert (runs, reads) == (2, 1)
    item = await kv.get("b")
    assert item is not None
    assert item.text == "new"


async def test_stm_restarts_a_transaction_whose_read_revision_was_compacted(kv: Client) -> None:
    await kv.put("a", "1")
    runs = 0

    async def work(tx: Transaction) -> bytes | None:
        nonlocal runs
        runs += 1
        await tx.get("a")
        if runs == 1:
            await kv.put("b", "2")
            await compact(kv)
        return await tx.get("b")

    assert await STM(kv).run(work) == b"2"
    assert runs == 2


async def test_stm_raises_outcome_unknown_after_a_lost_commit_response(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    observer = await connect()
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:

        async def work(tx: Transaction) -> None:
            tx.put("a", "1")

        await kv.get("a")
        async with observer.watch("a") as changes:
            proxy.hold_answers()
            running = asyncio.ensure_future(STM(kv).run(work))
            await changes.next(SECONDS)
        proxy.drop()
        with pytest.raises(OutcomeUnknownError):
            await running


async def test_stm_timeout_covers_conflict_retries_and_a_hung_function(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def disturbed(tx: Transaction) -> None:
        await tx.get("a")
        await kv.put("a", "x")
        tx.put("b", "never")

    # With this backoff, the retry would start after the deadline. A short deadline would not do, because it could
    # expire during the write and leave the outcome unknown.
    monkeypatch.setattr(stm_module, "BACKOFF_SECONDS_MIN", 1e12)
    monkeypatch.setattr(stm_module, "BACKOFF_SECONDS_MAX", 1e12)
    with pytest.raises(TimeoutError, match=r"the transaction had 1 conflicts in 30 s"):
        await STM(kv).run(disturbed, timeout=30)

    async def hanging(tx: Transaction) -> None:
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match=r"did not finish in 0\.05 s, after 1 attempts"):
        await STM(kv).run(hanging, timeout=0.05)
    assert await kv.get("b") is None


async def test_stm_rejects_too_many_operations_and_invalid_arguments(kv: Client) -> None:
    async def many(tx: Transaction, count: int) -> None:
        for number in range(count):
            tx.put(f"k/{number}", "")

    await STM(kv).run(lambda tx: many(tx, 128))
    with pytest.raises(ClientError, match="too many operations"):
        await STM(kv).run(lambda tx: many(tx, 129))
    with pytest.raises(ValueError, match="isolation='none'"):
        STM(kv, isolation="none")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="timeout=0"):
        await STM(kv).run(lambda tx: many(tx, 1), timeout=0)
