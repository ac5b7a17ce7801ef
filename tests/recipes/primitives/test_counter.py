from __future__ import annotations

import asyncio
import sys
from typing import Any

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError, Counter, IdSequence, OutcomeUnknownError
from recipes.errors import NO_SPACE_TEXT
from recipes.testing import FaultProxy, compact
from tests.recipes.cancellation import Moment, at_every_await
from tests.recipes.conftest import Connect
from tests.recipes.lock_costs import Costs
from tests.support.platforms import needs_fork

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 30


async def test_counter_get_reflects_add_and_set(kv: Client) -> None:
    visits = Counter(kv, "visits")
    assert await visits.get() == 0
    assert await visits.add() == 1
    assert await visits.add(10) == 11
    assert await visits.add(-12) == -1
    await visits.set(5)
    assert await visits.get() == 5
    item = await kv.get("visits")
    assert item is not None
    assert item.text == "5"
    # The counter must accept a value that was written directly to its key.
    await kv.put("visits", "40")
    assert await visits.add(2) == 42


async def test_concurrent_counter_adds_lose_no_update(kv: Client, connect: Connect) -> None:
    counters = [Counter(await connect(), "visits") for _ in range(5)]
    answers = await asyncio.gather(*(counter.add() for counter in counters for _ in range(10)))
    assert sorted(answers) == list(range(1, 51))


@pytest.mark.parametrize("meanwhile", ["nothing", "others count", "others set", "compacted"])
async def test_counter_add_with_a_lost_response_counts_once(
    endpoint: str, namespace: str, connect: Connect, meanwhile: str
) -> None:
    observer = await connect()
    other = Counter(observer, "visits")
    await other.set(10)
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        mine = Counter(kv, "visits")
        assert await mine.get() == 10
        async with observer.watch("visits") as changes:
            proxy.hold_answers()
            adding = asyncio.ensure_future(mine.add(5, timeout=SECONDS))
            assert (await changes.next(SECONDS)).text == "15"
        if meanwhile == "others count":
            assert await other.add(100) == 115
        elif meanwhile == "others set":
            await observer.put("visits", "7")
        elif meanwhile == "compacted":
            await other.add(100)
            await compact(observer)
        proxy.drop()
        proxy.restore()
        # After a compaction the client cannot find out whether its addition was applied, and reports that.
        if meanwhile == "compacted":
            with pytest.raises(OutcomeUnknownError):
                await adding
        else:
            assert await adding == 15
        expected = {"nothing": 15, "others count": 115, "others set": 7, "compacted": 115}
        assert await other.get() == expected[meanwhile]


async def test_counter_add_with_a_lost_request_is_retried(
    endpoint: str, namespace: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Counter(await connect(), "visits")
    async with Client(endpoint, namespace=namespace) as kv:
        mine = Counter(kv, "visits")
        await mine.set(10)
        txn = kv.txn
        attempts = 0

        async def losing(*args: Any, **kwargs: Any) -> Any:
            nonlocal attempts
            attempts += 1
            if attempts == 1:
                await other.add(1)
                raise OutcomeUnknownError(14, "the connection broke before the request arrived")
            return await txn(*args, **kwargs)

        monkeypatch.setattr(kv, "txn", losing)
        assert await mine.add(5) == 16
        assert attempts == 2


@pytest.mark.parametrize("stored", [True, False])
async def test_counter_add_detects_whether_it_committed_despite_a_no_space_error(
    kv: Client, monkeypatch: pytest.MonkeyPatch, stored: bool
) -> None:
    visits = Counter(kv, "visits")
    await visits.set(10)
    txn = kv.txn

    async def full(*args: Any, **kwargs: Any) -> Any:
        if stored:
            await txn(*args, **kwargs)
        raise ClientError(Code.RESOURCE_EXHAUSTED, NO_SPACE_TEXT)

    monkeypatch.setattr(kv, "txn", full)
    if stored:
        assert await visits.add(5) == 15
    else:
        with pytest.raises(ClientError, match="space exceeded"):
            await visits.add(5)
    assert await visits.get() == (15 if stored else 10)


@pytest.mark.parametrize("moment", ["early", "late"])
async def test_cancelled_counter_add_counts_at_most_once(kv: Client, moment: Moment) -> None:
    async def check(number: int, outcome: str) -> None:
        assert outcome in ("cancelled", "done"), f"await {number}"

    async def done(answer: int) -> None:
        assert answer > 0

    async with kv.watch("visits/operation") as operations:
        assert await at_every_await(lambda: Counter(kv, "visits").add(), check, moment=moment, unless_done=done) >= 2
        # A request that was under way when its task was cancelled may be carried out later, but only once.
        total = await Counter(kv, "visits").add()
        assert len({(await operations.next(SECONDS)).text for _ in range(total)}) == total


async def test_counter_rejects_non_integer_values(kv: Client) -> None:
    await kv.put("visits", "many")
    with pytest.raises(ValueError, match="'visits' holds b'many', which is not an integer"):
        await Counter(kv, "visits").add()
    for wrong in (1.5, True, "1"):
        with pytest.raises(TypeError, match="delta="):
            await Counter(kv, "visits").add(wrong)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="timeout=-1"):
        await Counter(kv, "visits").add(timeout=-1)


async def test_id_sequence_allocates_unique_ids_in_blocks(kv: Client, connect: Connect) -> None:
    sequences = [IdSequence(await connect(), "ids", block=10) for _ in range(3)]
    found = await asyncio.gather(*(sequence.next() for sequence in sequences for _ in range(25)))
    assert len(set(found)) == 75
    for index in range(3):
        mine = found[25 * index : 25 * (index + 1)]
        assert mine == sorted(mine)
    item = await kv.get("ids")
    assert item is not None
    # Each of the three sequences has reserved three blocks, with one write for each block.
    assert (item.text, item.version) == ("90", 9)
    assert await IdSequence(kv, "ids", block=1).next() == 91


FORKING = """
import os, sys
from recipes.sync import Client, IdSequence

ids = IdSequence(Client(sys.argv[1], namespace=sys.argv[2]), "ids", block=10)
print(ids.next(), flush=True)
for _ in range(2):
    child = os.fork()
    if not child:
        print(ids.next(), flush=True)
        os._exit(0)
    os.waitpid(child, 0)
print(ids.next(), flush=True)
"""


@needs_fork
async def test_id_sequence_in_a_forked_child_does_not_reuse_its_parents_block(
    kv: Client, endpoint: str, namespace: str
) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", FORKING, endpoint, namespace, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await asyncio.wait_for(process.communicate(), SECONDS)
    assert output.decode().split() == ["1", "11", "21", "2"]


async def test_id_sequence_rejects_an_invalid_block_size() -> None:
    for block in (0, -1):
        with pytest.raises(ValueError, match=f"block={block}: expected an integer "):
            IdSequence(Client("127.0.0.1:1"), "ids", block=block)


@pytest.mark.parametrize("tasks", [5, 100])
async def test_concurrent_counter_adds_on_one_client_need_no_retries(
    kv: Client, tasks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs = Costs(monkeypatch, kv)
    sums = await asyncio.gather(*(Counter(kv, "visits").add() for _ in range(tasks)))
    assert sums == list(range(1, tasks + 1))
    assert costs.requests == {"Range": 1, "Txn": tasks}


async def test_fast_counter_client_does_not_starve_a_slow_one(
    kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.primitives.counter.STARVATION_FRACTION", 0)
    monkeypatch.setattr("recipes.primitives.counter.CONFLICT_SECONDS", 0)
    other, txn = await connect(), Client.txn
    turns = {kv: asyncio.Semaphore(0), other: asyncio.Semaphore(1)}
    attempts = 0

    async def alternating(client: Client, *args: Any, **kwargs: Any) -> Any:
        nonlocal attempts
        await turns[client].acquire()
        attempts += client is kv
        assert attempts < 10
        result = await txn(client, *args, **kwargs)
        turns[other if client is kv else kv].release()
        return result

    async def go_on() -> None:
        while True:
            await quick.add()

    slow, quick = Counter(kv, "visits"), Counter(other, "visits")
    await slow.get()
    monkeypatch.setattr(Client, "txn", alternating)
    adding = asyncio.create_task(go_on())
    try:
        assert await slow.add(1000) == 1003
    finally:
        adding.cancel()
        await asyncio.wait({adding})


async def test_counter_update_rejects_async_callbacks_before_any_write(kv: Client) -> None:
    async def wrong(_: object) -> int:
        return 1

    for functions in ({"compute": wrong}, {"compute": lambda _: 1, "along": wrong}):
        with pytest.raises(TypeError, match="use a plain def"):
            await Counter(kv, "visits").change(**functions)
    assert await kv.get("visits") is None
