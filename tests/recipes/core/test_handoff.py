"""Enqueueing and publishing as operations of the caller's txn."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from recipes import Client, Job, LeaseNotFoundError, Put, Queue, QueueFullError, Topic, Txn, Version, sync
from tests.recipes.leases import revoke_all

pytestmark = pytest.mark.asyncio

SECONDS = 60


@pytest.fixture(autouse=True)
def _expire_receipts(kv: Client, endpoint: str) -> Iterator[None]:
    yield
    revoke_all(endpoint)


@pytest.mark.parametrize("name", [None, "order-7"])
async def test_enqueue_and_publish_inside_a_txn_apply_exactly_once_or_not_at_all(kv: Client, name: str | None) -> None:
    queue, topic = Queue(kv, "ship"), Topic(kv, "orders", keep_seconds=3600)
    ship = await queue.prepare_put({"order": 7}, id=name, headers={"a": "b"})
    event = await topic.prepare_publish_many(["paid", "booked"], key="7", id=name, headers={"a": "b"})
    then = [Put("order", "paid"), ship, event]
    assert not await kv.txn(when=[Version("order") > 0], then=then)
    assert (await queue.pop(), await topic.messages()) == (None, [])

    done = await kv.txn(when=[ship.guard()], then=then)
    item, messages = await queue.pop(), await topic.messages()
    assert item is not None
    assert (item.id, item.json(), item.headers) == (ship.id, {"order": 7}, {"a": "b"})
    assert [(one.text, one.offset, one.key, one.headers) for one in messages] == [
        (text, done.revision, "7", {"a": "b"}) for text in ("paid", "booked")
    ]

    # With the item popped and the messages trimmed, only the receipts still show that the txn was applied.
    await topic.trim(keep=0)
    assert not await kv.txn(when=[ship.guard()], then=then)
    assert not await kv.txn(when=[event.guard()], then=then)
    assert await kv.txn(then=[ship, event])
    assert await kv.txn(
        then=[await queue.prepare_put("a", id=ship.id), await topic.prepare_publish("a", key="7", id=event.id)]
    )
    assert (await queue.pop(), await topic.messages()) == (None, [])


async def test_transactional_enqueue_or_publish_is_rejected_after_its_deduplication_lease_expires(
    kv: Client, endpoint: str
) -> None:
    queue, topic = Queue(kv, "ship"), Topic(kv, "orders", keep_seconds=3600)
    operations = [await queue.prepare_put("a"), await topic.prepare_publish("a")]
    await kv.txn(then=operations)
    assert await queue.pop()
    revoke_all(endpoint)
    for operation in operations:
        with pytest.raises(LeaseNotFoundError):
            await kv.txn(then=[Put("order", "paid"), operation])
    assert [item.key for item in await kv.range("", prefix=True) if "topics.buckets" not in item.key] == []
    # Operations that are prepared again get new leases, and succeed.
    await kv.txn(then=[await queue.prepare_put("b"), await topic.prepare_publish("b")])
    assert ((await queue.stats()).ready, len(await topic.messages())) == (1, 1)


async def test_transactional_enqueue_and_publish_skip_an_id_already_sent_outside_a_txn(kv: Client) -> None:
    queue, topic = Queue(kv, "ship"), Topic(kv, "orders")
    await queue.put("first", id="7")
    await topic.publish("first", id="7", headers={})
    await kv.txn(then=[await queue.prepare_put("second", id="7"), await topic.prepare_publish("second", id="7")])
    assert ((await queue.stats()).ready, [one.text for one in await topic.messages()]) == (1, ["first"])


async def test_transactional_enqueue_skipped_as_a_duplicate_stays_skipped_when_the_txn_is_retried(kv: Client) -> None:
    queue = Queue(kv, "ship")
    await queue.put("first", id="7")
    ship = await queue.prepare_put("second", id="7")
    assert await kv.txn(when=[ship.guard()], then=[Put("order", "paid"), ship])
    assert await queue.pop()
    assert not await kv.txn(when=[ship.guard()], then=[Put("order", "paid"), ship])
    await kv.txn(then=[ship])
    assert await queue.pop() is None


async def test_full_queue_rejects_a_transactional_enqueue_unless_its_id_is_a_duplicate(kv: Client) -> None:
    queue = Queue(kv, "ship", max_items=1)
    await kv.txn(then=[ship := await queue.prepare_put("a")])
    with pytest.raises(QueueFullError):
        await queue.prepare_put("b")
    await kv.txn(then=[await queue.prepare_put("a", id=ship.id)])
    assert (await queue.stats()).ready == 1


async def test_job_ack_atomically_enqueues_follow_up_jobs_in_another_namespace(
    kv: Client, endpoint: str, namespace: str
) -> None:
    orders = Queue(kv, "orders")
    await orders.put("7")
    async with Client(endpoint, namespace=f"{namespace}depot/", timeout=SECONDS) as other, orders.consumer() as jobs:
        ship, job = Queue(other, "ship"), await jobs.claim(timeout=SECONDS)
        now, later = await ship.prepare_put("now"), await ship.prepare_put("later", delay=3600)
        await job.ack(then=[now, later])
        assert not await kv.txn(when=[now.guard()])
        stats = await ship.stats()
    assert (stats.ready, stats.delayed, (await orders.stats()).ready) == (1, 1, 0)


async def test_transactional_enqueue_and_publish_respect_queue_capacity_and_topic_retention(kv: Client) -> None:
    queue, topic = Queue(kv, "ship", max_items=2), Topic(kv, "orders", keep_messages=2)
    await kv.txn(then=[await queue.prepare_put("a"), await queue.prepare_put("b")])
    with pytest.raises(QueueFullError):
        await queue.prepare_put("c")
    for text in "abcde":
        await kv.txn(then=[await topic.prepare_publish(text)])
    assert [one.text for one in await topic.messages()] == ["c", "d", "e"]


async def test_transactional_enqueue_keeps_its_namespace_when_another_blocking_client_commits_it(
    kv: Client, endpoint: str, namespace: str
) -> None:
    with sync.Client(endpoint, namespace=namespace, timeout=SECONDS) as own, sync.Client(endpoint) as other:
        other.txn(then=[sync.Queue(own, "ship").prepare_put("a")], timeout=SECONDS)
    assert (await Queue(kv, "ship").stats()).ready == 1


NUMBERS = [str(number) for number in range(12)]


def options(number: str, variant: str) -> dict[str, Any]:
    """Return the options of one operation. Custom ids sort against the order of preparation."""
    named = {"id": f"id-{99 - int(number)}"}
    variants: dict[str, dict[str, Any]] = {
        "plain": {},
        "id": named,
        "headers": {"headers": {"n": number}},
        "mixed": named if int(number) % 2 else {},
        "delay": {"delay": 0.01, **named},
        "key": {"key": "order-7", **named},
    }
    return variants[variant]


@pytest.mark.parametrize("variant", ["plain", "id", "headers", "mixed", "delay"])
@pytest.mark.parametrize("prefetch", [0, 5])
async def test_queue_items_of_one_txn_arrive_in_the_order_of_preparation(
    kv: Client, variant: str, prefetch: int
) -> None:
    queue = Queue(kv, "steps")
    operations = [await queue.prepare_put(number, **options(number, variant)) for number in NUMBERS]
    await kv.txn(then=operations[::-1])
    received = []

    async def handle(job: Job) -> None:
        received.append(job.text)
        if len(received) == len(NUMBERS):
            queue.stop()

    await queue.run(handle, prefetch=prefetch)
    assert received == NUMBERS


async def test_transactional_enqueue_is_ordered_by_when_it_was_prepared_not_when_it_committed(kv: Client) -> None:
    queue = Queue(kv, "steps")
    await queue.put("before", id="c")
    prepared = await queue.prepare_put("prepared", id="b")
    await queue.put("after", id="a")
    await kv.txn(then=[prepared])
    assert [item.text for _ in range(3) if (item := await queue.pop())] == ["before", "prepared", "after"]


@pytest.mark.parametrize("variant", ["plain", "id", "headers", "mixed", "key"])
@pytest.mark.parametrize("keep_seconds", [None, 3600])
async def test_messages_of_one_txn_arrive_in_the_order_of_preparation(
    kv: Client, variant: str, keep_seconds: int | None
) -> None:
    topic = Topic(kv, "steps", keep_seconds=keep_seconds)
    operations = [await topic.prepare_publish(number, **options(number, variant)) for number in NUMBERS]
    async with topic.subscribe() as subscriber:
        await kv.txn(then=operations[::-1])
        live = [await anext(subscriber.messages()) for _ in NUMBERS]
    assert [message.text for message in live] == NUMBERS
    assert await topic.messages() == live
    assert await topic.messages(limit=5) == live
    assert {message.key for message in live} == {options("0", variant).get("key")}


async def test_a_consumer_group_gets_the_messages_of_one_key_in_the_order_of_preparation(kv: Client) -> None:
    topic = Topic(kv, "steps")
    await kv.txn(then=[await topic.prepare_publish(number, **options(number, "key")) for number in NUMBERS])
    received = []
    async with topic.consume("group", shards=2) as member:
        for _ in NUMBERS:
            delivery = await anext(member)
            received.append(delivery.message.text)
            await delivery.ack()
    assert received == NUMBERS


async def test_transactional_publish_to_a_topic_with_timed_retention_works_in_nested_txns(kv: Client) -> None:
    topic = Topic(kv, "steps", keep_seconds=3600)
    a, b, c, d, e, f = [await topic.prepare_publish(text) for text in "abcdef"]
    false = [Version("missing") > 0]
    published = await kv.txn(then=[Txn(then=[a, Txn(then=[b])]), Txn(false, then=[c], otherwise=[d])])
    await kv.txn(then=[Put("other", ""), a, Txn(false, then=[e]), Txn(false, then=[f])])
    assert [message.text for message in await topic.messages()] == ["a", "b", "d"]
    buckets = await kv.range("topics.buckets/", prefix=True)
    assert max(item.mod_revision for item in buckets) == published.revision


async def test_txn_that_publishes_only_duplicates_does_not_update_the_topics_retention_index(kv: Client) -> None:
    topic = Topic(kv, "steps", keep_seconds=3600)
    await topic.publish("first", id="duplicate")
    operations = [await topic.prepare_publish("a", id=f"new-{number}") for number in range(29)]
    operations.append(await topic.prepare_publish("b", id="duplicate"))
    published = await kv.txn(then=operations)
    await kv.txn(then=[Put("other", ""), *operations])
    buckets = await kv.range("topics.buckets/", prefix=True)
    assert max(item.mod_revision for item in buckets) == published.revision
