"""Concurrent puts share their requests, and each keeps its own order, outcome and cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import pytest_asyncio

from kvserver.errors import Code
from recipes import Client, ClientError, OutcomeUnknownError, Queue
from recipes.client.transport.channel import Channel
from recipes.jobs.queue.producing import group_commit
from recipes.testing import compact
from tests.recipes.conftest import Connect
from tests.recipes.jobs.queue_workers import Meter, meter, take_all
from tests.recipes.unreliable import Deliver, lose_response

__all__ = ["meter"]

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture(autouse=True)
async def _has_asked_for_space(kv: Client) -> None:
    """A client asks how full the store is before its first put. These tests are about the puts themselves."""
    await Queue(kv, "other")._store.limit.gauge.ask(kv)


TEXTS = ["to ada", "to bob", "to eve"]


def after_first_read(monkeypatch: pytest.MonkeyPatch, action: Callable[[], Awaitable[object]]) -> None:
    """Run ``action`` after the server has responded to the next read, and before the client sees the response."""
    original, actions = Channel.unary, [action]

    async def unary(self: Channel, path: bytes, *args: Any, **options: Any) -> bytes:
        response = await original(self, path, *args, **options)
        if path.endswith(b"/Range") and actions:
            await actions.pop()()
        return response

    monkeypatch.setattr(Channel, "unary", unary)


async def test_concurrent_queue_puts_are_batched_and_cost_two_requests_per_batch(kv: Client, meter: Meter) -> None:
    puts = (Queue(kv, "mail").put(str(n), priority=n, headers={"n": str(n)}) for n in range(101))
    ids = await asyncio.gather(*puts)
    # The 101 puts are sent in three batches.
    assert meter.requests == 2 * 3
    for number in range(3):
        item = await Queue(kv, "mail").pop()
        assert (item.id, item.text, item.headers) == (ids[number], str(number), {"n": str(number)})
    assert (await Queue(kv, "mail").stats()).ready == 98


async def test_puts_to_different_queues_or_namespaces_are_not_batched_together(kv: Client) -> None:
    queues = [Queue(kv, "mail"), Queue(kv, "post"), Queue(kv.namespaced("other/"), "mail")]
    await asyncio.gather(*map(Queue.put, queues, TEXTS))
    assert [await take_all(queue) for queue in queues] == [[text] for text in TEXTS]


async def test_batched_queue_put_is_ordered_after_puts_that_finished_before_it(
    kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, other, late = Queue(kv, "mail"), Queue(await connect(), "mail"), []

    async def put_elsewhere_then_here() -> None:
        for text in ("first", "second"):
            await other.put(text)
        late.append(asyncio.create_task(queue.put("third")))
        # Let the new task start its put.
        await asyncio.sleep(0)

    after_first_read(monkeypatch, put_elsewhere_then_here)
    await queue.put("concurrent")
    await late[0]
    assert [text for text in await take_all(queue) if text != "concurrent"] == ["first", "second", "third"]


@pytest.mark.parametrize("arrives", ["before the retry", "after the retry"])
async def test_batched_queue_puts_are_stored_once_despite_a_lost_response(
    kv: Client, monkeypatch: pytest.MonkeyPatch, arrives: str
) -> None:
    queue, taken = Queue(kv, "mail"), []

    async def meanwhile(deliver: Deliver) -> None:
        if arrives == "before the retry":
            await deliver()
            taken.extend([(await queue.pop()).text for _ in range(2)])

    lost = lose_response(monkeypatch, b"to ada", meanwhile)
    await asyncio.gather(*map(queue.put, TEXTS))
    taken += await take_all(queue)
    if arrives == "after the retry":
        await lost[0]()
    assert sorted(taken + await take_all(queue)) == TEXTS


async def test_each_batched_queue_put_reports_its_own_outcome_after_a_lost_response(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, popped = Queue(kv, "mail"), []

    async def meanwhile(deliver: Deliver) -> None:
        await deliver()
        popped.append(await queue.pop())
        await compact(kv)

    lose_response(monkeypatch, b"to ada", meanwhile)
    outcomes = await asyncio.gather(*map(queue.put, TEXTS), return_exceptions=True)
    assert [outcome.id for outcome in outcomes if isinstance(outcome, OutcomeUnknownError)] == [popped[0].id]
    assert sum(isinstance(outcome, str) for outcome in outcomes) == len(await take_all(queue)) == 2


async def test_batched_queue_puts_are_retried_and_stored_once_after_a_fencing_conflict(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(kv, "mail")
    after_first_read(monkeypatch, lambda: kv.put(queue._store.fence_key, ""))
    await asyncio.gather(*map(queue.put, TEXTS))
    assert sorted(await take_all(queue)) == TEXTS


async def test_failed_read_fails_every_queue_put_in_the_batch(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def deny() -> None:
        raise ClientError(Code.PERMISSION_DENIED, "denied")

    queue = Queue(kv, "mail")
    after_first_read(monkeypatch, deny)
    outcomes = await asyncio.gather(*map(queue.put, TEXTS), return_exceptions=True)
    assert [outcome.message for outcome in outcomes] == ["denied"] * 3
    assert await take_all(queue) == []


async def test_forbidden_queue_put_does_not_fail_the_rest_of_its_batch(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, original = Queue(kv, "mail"), Channel.unary

    async def unary(self: Channel, path: bytes, message: bytes, *args: Any, **options: Any) -> bytes:
        if b"/ready/000/" in message:
            raise ClientError(Code.PERMISSION_DENIED, "denied")
        return await original(self, path, message, *args, **options)

    monkeypatch.setattr(Channel, "unary", unary)
    urgent, _ = await asyncio.gather(queue.put("urgent", priority=0), queue.put("usual"), return_exceptions=True)
    assert urgent.message == "denied"
    assert await take_all(queue) == ["usual"]


@pytest.mark.parametrize(("count", "size"), [(129, 1), (2, 1_000_000)])
async def test_queue_put_batch_above_the_server_limits_is_split(
    kv: Client, monkeypatch: pytest.MonkeyPatch, count: int, size: int
) -> None:
    monkeypatch.setattr(group_commit, "GROUP_ITEMS_MAX", count)
    monkeypatch.setattr(group_commit, "SHARED_BYTES_MAX", size)
    queue = Queue(kv, "mail")
    await asyncio.gather(*(queue.put("x" * size) for _ in range(count)))
    assert (await queue.stats()).ready == count


@pytest.mark.parametrize("cancelled", [1, 3])
@pytest.mark.parametrize("moment", ["before the read", "during the read"])
async def test_cancelled_queue_put_is_dropped_from_its_batch(
    kv: Client, monkeypatch: pytest.MonkeyPatch, cancelled: int, moment: str
) -> None:
    async def cancel() -> None:
        for task in tasks[:cancelled]:
            task.cancel()

    queue = Queue(kv, "mail")
    tasks = [asyncio.create_task(queue.put(text)) for text in TEXTS]
    if moment == "before the read":
        # Let the tasks start their puts.
        await asyncio.sleep(0)
        await cancel()
    else:
        after_first_read(monkeypatch, cancel)
    await asyncio.wait(tasks)
    await queue.put("to zoe")
    assert sorted(await take_all(queue)) == [*TEXTS[cancelled:], "to zoe"]
    assert not group_commit._open


@pytest.mark.parametrize(("header_bytes", "requests"), [(100, 2), (200, 4)])
async def test_headers_count_towards_the_size_above_which_a_put_shares_no_request(
    kv: Client, meter: Meter, header_bytes: int, requests: int
) -> None:
    value = "x" * (group_commit.SHARED_BYTES_MAX - 150)
    await asyncio.gather(*(Queue(kv, "mail").put(value, headers={"h": "h" * header_bytes}) for _ in range(2)))
    assert meter.requests == requests
