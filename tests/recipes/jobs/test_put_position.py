"""A busy producer puts in one request, at the revision of its last response, and still keeps the order."""

from __future__ import annotations

import pytest

from recipes import Client, OutcomeUnknownError, Queue
from recipes.jobs.queue.producing import group_commit
from recipes.jobs.queue.status import read_status
from recipes.testing import compact, drop_connection
from tests.recipes.conftest import Connect
from tests.recipes.jobs.queue_workers import Meter, meter, take_all
from tests.recipes.leases import revoke_all
from tests.recipes.unreliable import Deliver, lose_response

__all__ = ["meter"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture(autouse=True)
def _always_recent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_commit, "RECENT_SECONDS", 600)


async def test_sequential_puts_take_one_request_each_and_keep_their_order(kv: Client, meter: Meter) -> None:
    queue, texts = Queue(kv, "mail"), [str(number) for number in range(20)]
    for text in texts:
        await queue.put(text)
    # The first put also asks how full the store is, and takes its revision from that response.
    assert meter.requests == len(texts) + 1
    assert await take_all(queue) == texts


async def test_put_goes_behind_another_producers_items_and_then_reads_first(
    kv: Client, connect: Connect, meter: Meter
) -> None:
    queue, other = Queue(kv, "mail"), Queue(await connect(), "mail")
    await queue.put("1")
    await other.put("2")
    await other.put("3")
    meter.requests = 0
    await queue.put("4")
    # The first txn fails but returns the current revision, so the retry needs no separate read.
    assert meter.requests == 2
    await queue.put("5")
    assert meter.requests == 4
    assert await take_all(queue) == list("12345")


async def test_put_never_shares_a_position_with_an_earlier_item(kv: Client) -> None:
    texts = [str(number) for number in range(24)]
    for first, second, third in zip(texts[::3], texts[1::3], texts[2::3], strict=True):
        queue = Queue(kv, "mail")
        await queue.put(first)
        # A second producer reads the same revision that the first one has cached.
        await Queue(kv, "mail").put(second)
        await queue.put(third)
    assert await take_all(queue) == texts


async def test_finished_items_and_other_priorities_cost_no_second_request(kv: Client, meter: Meter) -> None:
    queue, other = Queue(kv, "mail"), Queue(kv, "mail")
    await queue.put("first")
    await other.put("finished")
    await take_all(queue)
    await other.put("urgent", priority=99)
    await other.put("later", priority=101)
    meter.requests = 0
    await queue.put("usual")
    assert meter.requests == 1
    assert await take_all(queue) == ["urgent", "usual", "later"]


async def test_put_goes_behind_an_item_that_was_prepared_before_it(kv: Client, endpoint: str) -> None:
    queue = Queue(kv, "mail")
    await queue.put("1")
    await kv.put("other", "")
    prepared = await queue.prepare_put("2")
    await queue.put("3")
    await kv.txn(then=[prepared])
    # The lease of the put's receipt would outlast the test.
    revoke_all(endpoint)
    assert await take_all(queue) == list("123")


async def test_revision_from_another_connection_is_not_used(kv: Client, meter: Meter) -> None:
    queue = Queue(kv, "mail")
    await queue.put("1")
    # After a reconnect the cached revision is not trusted, because the store may have been replaced.
    drop_connection(kv)
    await kv.get("other")
    meter.requests = 0
    await queue.put("2")
    assert meter.requests == 2


@pytest.mark.parametrize("arrives", ["before the retry", "after the retry"])
@pytest.mark.parametrize("is_stale", [False, True])
async def test_lost_response_at_a_remembered_revision_stores_once_and_in_order(
    kv: Client, monkeypatch: pytest.MonkeyPatch, arrives: str, is_stale: bool
) -> None:
    queue, taken = Queue(kv, "mail"), []
    earlier = ["1", "2", "3"] if is_stale else ["1"]
    await queue.put("1")
    for text in earlier[1:]:
        await Queue(kv, "mail").put(text)

    async def meanwhile(deliver: Deliver) -> None:
        if arrives == "before the retry":
            await deliver()
            taken.extend([(await queue.pop()).text for _ in range(2)])

    lost = lose_response(monkeypatch, b"to ada", meanwhile)
    await queue.put("to ada")
    taken += await take_all(queue)
    if arrives == "after the retry":
        await lost[0]()
    assert taken + await take_all(queue) == [*earlier, "to ada"]


@pytest.mark.parametrize("count", [1, 3])
async def test_retry_by_id_goes_behind_earlier_items_and_is_found_by_id(
    kv: Client, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    queue = Queue(kv, "mail")
    await queue.put("1")
    for text in "23":
        await Queue(kv, "mail").put(text)
    lose_response(monkeypatch, b"to ada", lambda _: compact(kv))
    with pytest.raises(OutcomeUnknownError) as caught:
        await queue.put_many(["to ada"] * count)
    for _ in range(2):
        ids = await queue.put_many(["to ada"] * count, id=caught.value.id)
    assert [(await read_status(queue._store, one)).state for one in ids] == ["queued"] * count
    assert await take_all(queue) == [*"123", *["to ada"] * count]
