"""The library's own retry never stores again what was stored and has been consumed since."""

from __future__ import annotations

import pytest

from recipes import Client, OutcomeUnknownError, Queue, Work
from recipes.errors import DeadlineExceededError
from recipes.jobs.queue.producing.producer import key_existed
from recipes.testing import compact
from tests.recipes.jobs.queue_workers import take_all
from tests.recipes.unreliable import Deliver, lose_response
from tests.support.interceptor import Requests

pytestmark = pytest.mark.asyncio

SECONDS = 60


@pytest.mark.parametrize("name", [None, "order-7"])
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("arrives", ["before the retry", "after the retry", "never"])
async def test_put_many_stores_items_once_despite_a_lost_response(
    kv: Client, monkeypatch: pytest.MonkeyPatch, name: str | None, count: int, arrives: str
) -> None:
    queue, taken = Queue(kv, "mail"), []

    async def meanwhile(deliver: Deliver) -> None:
        if arrives == "before the retry":
            await deliver()
            taken.extend(await take_all(queue))

    lost = lose_response(monkeypatch, b"to ada", meanwhile)
    await queue.put_many(["to ada"] * count, id=name)
    taken += await take_all(queue)
    if arrives == "after the retry":
        await lost[0]()
    assert taken + await take_all(queue) == ["to ada"] * count


async def test_retrying_a_queue_put_by_id_stops_the_delayed_original_from_adding_a_duplicate(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(kv, "mail")

    async def meanwhile(deliver: Deliver) -> None:
        for _ in range(2):
            await kv.put("other", "")
        await compact(kv)

    lost = lose_response(monkeypatch, b"to ada", meanwhile)
    with pytest.raises(OutcomeUnknownError) as caught:
        await queue.put("to ada")
    await queue.put("to ada", id=caught.value.id)
    assert await take_all(queue) == ["to ada"]
    await lost[0]()
    assert await take_all(queue) == []


async def test_queue_put_is_retried_after_a_fencing_conflict_with_another_producer(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(kv, "mail")

    async def fence_first(delay: float) -> int:
        await kv.put(queue._store.fence_key, "")
        return 1

    # due_ms() runs between the put's read and its write, so the patch changes the fence key at that moment.
    monkeypatch.setattr(queue._store, "due_ms", fence_first)
    await queue.put("to ada", delay=1)
    assert (await queue.stats()).delayed == 1


@pytest.mark.parametrize("outcome", ["popped", "dead letter", "result"])
async def test_work_pool_submit_with_a_lost_response_is_not_duplicated_after_compaction(
    kv: Client, monkeypatch: pytest.MonkeyPatch, outcome: str
) -> None:
    work = Work(kv, "mail")

    async def meanwhile(deliver: Deliver) -> None:
        await deliver()
        if outcome == "popped":
            await work.queue.pop()
        else:
            async with work.worker() as jobs:
                job = await jobs.next(timeout=SECONDS)
                await (job.ack() if outcome == "result" else job.reject("no"))
        await compact(kv)

    lose_response(monkeypatch, b"to ada", meanwhile)
    if outcome == "popped":
        with pytest.raises(OutcomeUnknownError, match="may store it a second time"):
            await work.submit("to ada")
    else:
        await work.submit("to ada")
    assert await take_all(work.queue) == []


async def test_submit_with_an_id_and_a_lost_response_finds_its_result_after_a_compaction(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    work = Work(kv, "mail")

    async def meanwhile(deliver: Deliver) -> None:
        await deliver()
        async with work.worker() as jobs:
            await (await jobs.next(timeout=SECONDS)).ack()
        await compact(kv)

    lose_response(monkeypatch, b"to ada", meanwhile)
    await work.submit("to ada", id="order-7")
    assert await take_all(work.queue) == []


@pytest.mark.parametrize("name", [None, "order-7"])
async def test_put_with_a_lost_response_finds_its_waiting_item_after_a_compaction(
    kv: Client, monkeypatch: pytest.MonkeyPatch, name: str | None
) -> None:
    queue = Queue(kv, "mail")

    async def meanwhile(deliver: Deliver) -> None:
        await deliver()
        await kv.put("other", "")
        await compact(kv)

    lose_response(monkeypatch, b"to ada", meanwhile)
    await queue.put("to ada", id=name)
    assert await take_all(queue) == ["to ada"]


@pytest.mark.parametrize("is_busy", [False, True])
async def test_put_warns_only_if_its_id_belongs_to_another_payload(
    kv: Client, caplog: pytest.LogCaptureFixture, is_busy: bool
) -> None:
    queue = Queue(kv, "mail")
    for value, warnings in (("to ada", 0), ("to ada", 0), ("to bob", 1)):
        await queue.put(value, id="order-7")
        assert caplog.text.count("belongs to a stored item with a different payload") == warnings
        if is_busy:
            await kv.put("other", "")
    assert await take_all(queue) == ["to ada"]


async def test_duplicate_of_a_waiting_item_does_not_look_for_a_dead_letter(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(kv, "mail")
    await queue.put("to ada", id="order-7")
    requests = Requests(kv, monkeypatch)
    await queue.put("to ada", id="order-7")
    assert len(requests.sent) <= 4


async def test_put_many_with_a_lost_response_is_found_by_its_first_item(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(kv, "mail")

    async def meanwhile(deliver: Deliver) -> None:
        await deliver()
        await kv.delete((await kv.range("queues/mail/ready/", prefix=True))[-1].key)
        await compact(kv)

    lose_response(monkeypatch, b"to ada", meanwhile)
    await queue.put_many(["to ada", "cancelled"])
    assert await take_all(queue) == ["to ada"]


async def test_search_of_a_keys_history_that_times_out_does_not_say_that_the_key_never_existed(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    Requests(kv, monkeypatch).hang("Range")
    with pytest.raises(DeadlineExceededError, match="whether 'item' existed"):
        await key_existed(kv, "item", since=1, timeout=0.01)
