"""Dead letters stay, a pile of them is a problem, and a new job can take the id of one."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest
import pytest_asyncio

from recipes import Client, Delivery, Job, Queue, Service, Topic, Work
from recipes._core.handlers import dead_letter_count
from recipes.jobs.queue.consuming.dead_letter_hook import read_dead_item
from recipes.jobs.queue.dead_ids import original_id
from recipes.jobs.queue.txn_writes import QueueWrites
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest_asyncio.fixture
async def kv(connect) -> Client:
    """Return a client whose test may leave a lease behind, as the receipt of a hand-off does."""
    return await connect()


async def put(kv: Client, value: str) -> None:
    await Queue(kv, "q").put(value, id="a")


async def hand_off(kv: Client, value: str) -> None:
    # Delete the receipts that deduplicate transactional puts, as their expiry after ten minutes would.
    await kv.delete("queues/q/receipts/", prefix=True)
    await kv.txn(then=[await Queue(kv, "q").prepare_put(value, id="a")])


async def relay(kv: Client, value: str) -> None:
    writes = await QueueWrites.begin(Queue(kv, "q"))
    await kv.txn(then=[await writes.add(value.encode(), "a", {}, 100, 0, may_reuse_id=True)])


async def submit(kv: Client, value: str) -> None:
    await Work(kv, "q").submit(value, id="a")


async def reject(kv: Client, count: int = 1) -> list[str]:
    """Reject the next jobs, and return their payloads."""
    async with Queue(kv, "q").consumer() as jobs:
        claimed = [await jobs.claim(timeout=SECONDS_MAX) for _ in range(count)]
        for job in claimed:
            await job.reject("no")
    return [job.text for job in claimed]


async def letters(kv: Client) -> list[tuple[str, str]]:
    return sorted((original_id(letter.id), letter.text) for letter in await Queue(kv, "q").dead_letters())


@pytest.mark.parametrize("enqueue", [put, hand_off, relay, submit])
async def test_id_has_one_dead_letter_for_each_payload(kv: Client, enqueue) -> None:
    for value in "xxyxyy":
        await enqueue(kv, value)
        assert await reject(kv) == [value]
    assert await letters(kv) == [("a", "x"), ("a", "y")]
    assert {letter.error for letter in await Queue(kv, "q").dead_letters()} == {"no"}
    assert await Queue(kv, "q").retry() == 2
    assert sorted(await reject(kv, 2)) == ["x", "y"]


async def test_payload_that_fails_again_after_another_has_succeeded_has_one_letter(kv: Client) -> None:
    queue = Queue(kv, "q")
    await put(kv, "x")
    await reject(kv)
    await put(kv, "y")
    await queue.pop()
    await put(kv, "x")
    await reject(kv)
    assert await letters(kv) == [("a", "x")]
    assert len(await kv.range("queues/q/tries/", prefix=True)) == 1


async def test_letter_whose_copy_is_being_retried_is_not_stored_again(kv: Client) -> None:
    queue = Queue(kv, "q")
    await put(kv, "x")
    await reject(kv)
    await put(kv, "y")
    await queue.retry()
    assert await queue.cancel("a")
    await queue.put("x", id="a", priority=100)
    async with queue.consumer() as jobs:
        retried, again = [await jobs.claim(timeout=SECONDS_MAX) for _ in range(2)]
        await again.reject("no")
        await put(kv, "z")
        assert await letters(kv) == []
        await retried.ack()


@pytest.mark.parametrize("size", [2, 100])
async def test_batch_takes_the_ids_of_a_dead_one_unless_a_part_is_unfinished(kv: Client, size: int) -> None:
    queue = Queue(kv, "q")
    first = ["same", *["old"] * (size - 1)]
    await queue.put_many(first, id="b")
    await reject(kv, size - 1)
    await queue.put_many(["new"] * size, id="b")
    assert (await queue.stats()).ready == 1
    await reject(kv)
    await queue.put_many(["same", *["new"] * (size - 1)], id="b")
    stats = await queue.stats()
    assert (stats.ready, stats.dead) == (size, size - 1)


@pytest.mark.parametrize(("size", "earlier_txns"), [(1, 1), (1, 2), (1, 3), (2, 1), (2, 2)])
async def test_job_is_stored_if_the_letter_with_its_id_is_discarded_during_the_put(
    kv: Client, connect, monkeypatch: pytest.MonkeyPatch, size: int, earlier_txns: int
) -> None:
    queue = Queue(kv, "q")
    await queue.put_many(["old"] * size, id="a")
    await reject(kv, size)

    async def discard() -> None:
        for letter in await queue.dead_letters():
            await queue.discard(letter)

    producer = await connect()
    requests = Requests(producer, monkeypatch)
    for _ in range(earlier_txns):
        requests.allow("Txn")
    requests.before("Txn", discard)
    await Queue(producer, "q").put_many(["new"] * size, id="a")
    stats = await queue.stats()
    assert (stats.ready, stats.dead) == (size, 0)


async def test_hook_finds_a_letter_that_was_renamed(kv: Client) -> None:
    await put(kv, "x")
    await reject(kv)
    await put(kv, "y")
    assert (await read_dead_item(kv, "queues/q/dead/100/a")).text == "x"


async def test_dead_letters_of_a_service_do_not_expire(kv: Client, endpoint: str, namespace: str) -> None:
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=60)

    @svc.task(name="q")
    async def refund(job: Job) -> None:
        await job.reject("no")

    @svc.subscribe("t", group="g", replay=True)
    async def ship(text: str, delivery: Delivery) -> None:
        await delivery.reject("no")

    await refund.enqueue()
    await svc.publish("t", "x")
    async with svc:
        for prefix in "queues/q/dead/", "topics.dead/":
            await eventually(lambda prefix=prefix: kv.range(prefix, prefix=True))
            assert not (await kv.range(prefix, prefix=True)).first.lease_id


@pytest.mark.parametrize(("options", "days"), [({}, 7), ({"keep": None}, 0), ({"keep": timedelta(days=7)}, 7)])
async def test_pool_expires_its_results_by_default_but_not_its_dead_letters(kv: Client, options, days: int) -> None:
    work = Work(kv, "q", **options)
    async with work.worker() as jobs:
        for settle in (lambda job: job.ack(), lambda job: job.reject("no")):
            await work.submit("x")
            await settle(await jobs.next(timeout=SECONDS_MAX))
    (result,) = await kv.range("work.results/q/", prefix=True)
    (letter,) = await kv.range("queues/q/dead/", prefix=True)
    assert (result.lease_id and round(await kv.lease_ttl(result.lease_id) / 86_400 - 0.3)) == days
    assert bool(letter.lease_id) == bool(options.get("keep"))


async def test_commit_without_dead_letters_starts_no_count(kv: Client) -> None:
    topic = Topic(kv, "t")
    await topic.publish("x")
    async with asyncio.timeout(SECONDS_MAX), topic.consume("g", shards=1) as group:
        await (await anext(group)).ack()
        assert group._letters._count._counting is None


@pytest.mark.parametrize("limit", ["MANY_LETTERS", "MANY_BYTES"])
@pytest.mark.parametrize("kind", ["queue", "group"])
async def test_pile_is_a_problem_until_it_is_removed(kv: Client, monkeypatch, caplog, kind: str, limit: str) -> None:
    monkeypatch.setattr(dead_letter_count, "COUNT_SECONDS", 0.01)
    monkeypatch.setattr(dead_letter_count, limit, {"MANY_LETTERS": 3, "MANY_BYTES": 25_000}[limit])
    queue, topic = Queue(kv, "q"), Topic(kv, "t")
    source = queue.consumer() if kind == "queue" else topic.consume("g", shards=1)
    caplog.set_level("INFO", "recipes")
    async with asyncio.timeout(SECONDS_MAX), source:
        for _ in range(3):
            await (queue.put if kind == "queue" else topic.publish)("x" * 10_000)
            await (await anext(source)).reject("no")
        await eventually(lambda: "it has 3 dead letters" in caplog.text)
        await kv.delete("queues/q/dead/" if kind == "queue" else "topics.dead/", prefix=True)
        await eventually(lambda: "resolved (dead letters piling up)" in caplog.text)
