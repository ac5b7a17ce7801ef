"""``task.enqueue_many``."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from recipes import OutcomeUnknownError, Queue, QueueFullError, sync
from recipes.testing import compact
from tests.recipes.unreliable import Deliver, lose_response


def declare(svc, **options):
    @svc.task(name="resize", **options)
    def resize(photo: int, note: str = ""): ...

    return resize


async def queued(kv):
    return [item.json()["photo"] for item in await kv.range("queues/resize/ready/", prefix=True)]


@pytest.mark.asyncio
async def test_enqueue_many_queues_tuples_and_dicts_in_order_and_returns_their_ids(kv, svc):
    resize = declare(svc).options(priority=7, headers={"tenant": "acme"})
    ids = await resize.enqueue_many((n,) if n % 2 else {"photo": n} for n in range(201))
    assert await queued(kv) == list(range(201))
    assert await resize.cancel(ids[150])
    assert 150 not in await queued(kv)
    first = await Queue(kv, "resize").pop()
    assert (first.id, first.priority, first.headers) == (ids[0], 7, {"tenant": "acme"})
    assert await resize.enqueue_many([]) == []


@pytest.mark.asyncio
async def test_enqueue_many_with_a_due_time_keeps_the_order_of_its_batches(kv, svc, monkeypatch):
    at = datetime.now(UTC) + timedelta(hours=1)
    # These are the seconds that pass between reading the clock and composing each batch.
    waits = [100, 0, 0]

    async def clock_before_the_wait(_):
        return datetime.now(UTC).timestamp() - waits.pop(0)

    monkeypatch.setattr("recipes.jobs.queue.due_time.servers_now", clock_before_the_wait)
    await declare(svc).options(at=at).enqueue_many((n,) for n in range(201))
    delayed = await kv.range("queues/resize/delayed/", prefix=True)
    assert [item.json()["photo"] for item in delayed] == list(range(201))


def test_blocking_enqueue_many_splits_large_calls_to_fit_a_request(endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    resize = declare(sync.Service("photos", endpoints=endpoint, namespace=namespace))
    ids = resize.enqueue_many([(n, "x" * 400_000) for n in range(5)])
    assert [resize.status(one).state for one in ids] == ["queued"] * 5


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("call", "message"),
    [
        (7, r"calls\[150\] is of type int: pass a tuple"),
        ([7], r"calls\[150\] is of type list"),
        (("seven",), r"(?s)invalid arguments.*about calls\[150\]"),
        ((7, "", ""), r"(?s)too many positional arguments.*about calls\[150\]"),
        ({"photo": 7, "size": 1}, "unexpected keyword"),
    ],
)
async def test_enqueue_many_validates_every_call_before_it_queues_any(kv, svc, call, message):
    with pytest.raises((TypeError, ValueError), match=message):
        await declare(svc).enqueue_many([(1,)] * 150 + [call])
    assert await queued(kv) == []


def test_enqueue_many_rejects_options_that_identify_one_call():
    resize = declare(sync.Service("photos"))
    with pytest.raises(ValueError, match="debounce= merges"):
        resize.options(debounce="7").enqueue_many([(1,)])
    with pytest.raises(ValueError, match="pass at most 100"):
        resize.options(id="7").enqueue_many([(1,)] * 101)
    with pytest.raises(TypeError, match="not a dict"):
        resize.enqueue_many({"photo": 1})


@pytest.mark.asyncio
async def test_failed_batch_leaves_the_earlier_ones_queued_and_is_named(kv, svc):
    with pytest.raises(QueueFullError, match=r"about calls\[100:200\]"):
        await declare(svc, max_items=150).enqueue_many([(n,) for n in range(250)])
    assert await queued(kv) == list(range(100))


@pytest.mark.asyncio
@pytest.mark.parametrize("arrives", [True, False])
async def test_enqueue_many_stores_each_call_once_despite_a_lost_response(kv, svc, monkeypatch, arrives):
    async def meanwhile(deliver: Deliver) -> None:
        if arrives:
            await deliver()

    lost = lose_response(monkeypatch, b'{"photo":150}', meanwhile)
    await declare(svc).enqueue_many([(n,) for n in range(250)])
    assert lost
    assert await queued(kv) == list(range(250))


@pytest.mark.asyncio
async def test_batch_with_an_unknown_outcome_is_repeated_by_its_id(kv, svc, monkeypatch):
    async def meanwhile(deliver: Deliver) -> None:
        for _ in range(2):
            await svc.client.put("other", "")
        await compact(svc.client)

    resize, calls = declare(svc), [(n,) for n in range(150)]
    lose_response(monkeypatch, b'{"photo":120}', meanwhile)
    with pytest.raises(OutcomeUnknownError, match=r"about calls\[100:150\]") as caught:
        await resize.enqueue_many(calls)
    await resize.options(id=caught.value.id).enqueue_many(calls[100:150])
    assert await queued(kv) == list(range(150))
