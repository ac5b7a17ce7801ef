"""Enqueueing and publishing as operations of the caller's txn."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from recipes import Client, LeaseNotFoundError, Put, Queue, QueueFullError, Topic, Version, sync
from tests.recipes.leases import revoke_all

pytestmark = pytest.mark.asyncio

SECONDS = 60


@pytest.fixture(autouse=True)
def _expire_receipts(kv: Client, endpoint: str) -> Iterator[None]:
    yield
    revoke_all(endpoint)


@pytest.mark.parametrize("name", [None, "order-7"])
async def test_all_effects_once_or_none(kv: Client, name: str | None) -> None:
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

    await topic.trim(keep=0)  # neither the item nor the messages prove the txn now
    assert not await kv.txn(when=[ship.guard()], then=then)
    assert not await kv.txn(when=[event.guard()], then=then)
    assert await kv.txn(then=[ship, event])
    assert await kv.txn(
        then=[await queue.prepare_put("a", id=ship.id), await topic.prepare_publish("a", key="7", id=event.id)]
    )
    assert (await queue.pop(), await topic.messages()) == (None, [])


async def test_an_operation_expires_with_its_receipt(kv: Client, endpoint: str) -> None:
    queue, topic = Queue(kv, "ship"), Topic(kv, "orders", keep_seconds=3600)
    operations = [await queue.prepare_put("a"), await topic.prepare_publish("a")]
    await kv.txn(then=operations)
    assert await queue.pop()
    revoke_all(endpoint)
    for operation in operations:
        with pytest.raises(LeaseNotFoundError):
            await kv.txn(then=[Put("order", "paid"), operation])
    assert [item.key for item in await kv.range("", prefix=True) if "topics.buckets" not in item.key] == []
    await kv.txn(then=[await queue.prepare_put("b"), await topic.prepare_publish("b")])  # with new leases
    assert ((await queue.stats()).ready, len(await topic.messages())) == (1, 1)


async def test_ids_are_shared_with_put_and_publish(kv: Client) -> None:
    queue, topic = Queue(kv, "ship"), Topic(kv, "orders")
    await queue.put("first", id="7")
    await topic.publish("first", id="7", headers={})
    await kv.txn(then=[await queue.prepare_put("second", id="7"), await topic.prepare_publish("second", id="7")])
    assert ((await queue.stats()).ready, [one.text for one in await topic.messages()]) == (1, ["first"])


async def test_an_operation_that_found_a_duplicate_is_not_applied_by_a_retry(kv: Client) -> None:
    queue = Queue(kv, "ship")
    await queue.put("first", id="7")
    ship = await queue.prepare_put("second", id="7")
    assert await kv.txn(when=[ship.guard()], then=[Put("order", "paid"), ship])
    assert await queue.pop()
    assert not await kv.txn(when=[ship.guard()], then=[Put("order", "paid"), ship])
    await kv.txn(then=[ship])
    assert await queue.pop() is None


async def test_a_full_queue_rejects_only_new_operations(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recipes.jobs.queue.capacity.RECOUNT_ITEMS", 0)  # as for a long queue
    monkeypatch.setattr("recipes.jobs.queue.capacity.RECOUNT_SECONDS", 3600)
    queue = Queue(kv, "ship", max_items=1)
    await kv.txn(then=[ship := await queue.prepare_put("a")])
    with pytest.raises(QueueFullError):
        await queue.prepare_put("b")
    await kv.txn(then=[await queue.prepare_put("a", id=ship.id)])
    assert (await queue.stats()).ready == 1


async def test_an_ack_hands_off_to_another_namespace(kv: Client, endpoint: str, namespace: str) -> None:
    orders = Queue(kv, "orders")
    await orders.put("7")
    async with Client(endpoint, namespace=f"{namespace}depot/", timeout=SECONDS) as other, orders.consumer() as jobs:
        ship, job = Queue(other, "ship"), await jobs.claim(timeout=SECONDS)
        now, later = await ship.prepare_put("now"), await ship.prepare_put("later", delay=3600)
        await job.ack(then=[now, later])
        assert not await kv.txn(when=[now.guard()])
        stats = await ship.stats()
    assert (stats.ready, stats.delayed, (await orders.stats()).ready) == (1, 1, 0)


async def test_limits_apply(kv: Client) -> None:
    queue, topic = Queue(kv, "ship", max_items=2), Topic(kv, "orders", keep_messages=2)
    await kv.txn(then=[await queue.prepare_put("a"), await queue.prepare_put("b")])
    with pytest.raises(QueueFullError):
        await queue.prepare_put("c")
    for text in "abcde":
        await kv.txn(then=[await topic.prepare_publish(text)])
    assert [one.text for one in await topic.messages()] == ["c", "d", "e"]


async def test_a_blocking_txn_keeps_the_namespace_of_an_operation(kv: Client, endpoint: str, namespace: str) -> None:
    with sync.Client(endpoint, namespace=namespace, timeout=SECONDS) as own, sync.Client(endpoint) as other:
        other.txn(then=[sync.Queue(own, "ship").prepare_put("a")], timeout=SECONDS)
    assert (await Queue(kv, "ship").stats()).ready == 1
