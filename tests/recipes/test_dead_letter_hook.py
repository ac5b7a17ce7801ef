"""``on_dead_letter`` of queues, pools and consumer groups runs at least once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from queue import SimpleQueue
from threading import Thread
from typing import Any

import pytest

from recipes import Client, DeadLetter, Put, Queue, QueueItem, Topic, Work, sync
from recipes.jobs.queue.consuming import dead_letter_hook
from recipes.pubsub.consumer_group.offsets import ShardProgress
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 60
HEADERS = {"tenant": "acme"}


@dataclass
class Source:
    """A queue, pool, inbox or group, and the queue of its hook's calls."""

    send: Callable[[], Awaitable[object]]
    run: Callable[..., Awaitable[None]]
    calls: Queue


@pytest.fixture(params=["queue", "pool", "inbox", "group"])
def source(request: pytest.FixtureRequest, kv: Client, monkeypatch: pytest.MonkeyPatch) -> Source:
    monkeypatch.setattr(dead_letter_hook, "HOOK_RETRY_SECONDS", 0)
    calls = Queue(kv, "on_dead_letter.mail")
    if request.param == "queue":
        queue = Queue(kv, "mail", max_tries=2, retry_delay=0)
        return Source(lambda: queue.put("a", headers=HEADERS), queue.run, calls)
    if request.param == "group":
        topic = Topic(kv, "mail")
        group = topic.consume("g", shards=1, max_tries=2, retry_delay=0)
        return Source(lambda: topic.publish("a", headers=HEADERS), group.run, Queue(kv, "on_dead_letter.mail@g"))
    work, worker = Work(kv, "mail", max_tries=2, retry_delay=0), "ada" if request.param == "inbox" else None
    return Source(
        lambda: work.submit("a", worker=worker, headers=HEADERS),
        lambda handler, **options: work.run(handler, name="ada", **options),
        calls,
    )


@asynccontextmanager
async def running(run: Callable[..., Any], hook: Callable[[Any], object]) -> AsyncIterator[None]:
    async def fail(_: object) -> None:
        raise OSError("out of stock")

    task = asyncio.create_task(run(fail, on_dead_letter=hook, drain=0))
    try:
        async with asyncio.timeout(SECONDS):
            yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def summary(letter: QueueItem | DeadLetter) -> tuple[str, dict[str, str], int]:
    sent = letter.message if isinstance(letter, DeadLetter) else letter
    return sent.text, sent.headers, letter.tries


async def is_done(calls: Queue) -> bool:
    return not (await calls.stats()).ready


async def test_dead_letter_hook_call_survives_its_worker_and_is_retried(source: Source) -> None:
    letters: asyncio.Queue[Any] = asyncio.Queue()
    failures = [OSError("the bank is down")]

    async def hang(letter: object) -> None:
        letters.put_nowait(letter)
        await asyncio.Event().wait()

    async def refund(letter: object) -> None:
        letters.put_nowait(letter)
        if failures:
            raise failures.pop()

    await source.send()
    async with running(source.run, hang):
        first = await letters.get()
    assert summary(first) == ("a", HEADERS, 2)
    assert "out of stock" in first.error
    async with running(source.run, refund):
        assert [await letters.get(), await letters.get()] == [first, first]
        await eventually(lambda: is_done(source.calls))
    assert (letters.qsize(), await source.calls.dead_letters()) == (0, [])


async def test_dead_letter_hook_runs_for_an_item_whose_workers_died(kv: Client) -> None:
    queue, letters = Queue(kv, "mail", max_tries=1), asyncio.Queue[QueueItem]()
    await queue.put("a", headers=HEADERS)
    async with queue.consumer() as dying:
        await dying.claim(timeout=SECONDS)
    async with running(queue.run, letters.put):
        letter = await letters.get()
    assert (*summary(letter), letter.error) == ("a", HEADERS, 1, "its consumers died or lost their sessions")


async def test_dead_letter_hook_runs_for_a_message_whose_group_members_died(kv: Client) -> None:
    topic, letters = Topic(kv, "mail"), asyncio.Queue[DeadLetter]()
    await topic.publish("a", headers=HEADERS)
    (message,) = await topic.messages()
    crashed = ShardProgress(0, owner=1, alone=message.id, ahead=16)
    await kv.txn(then=[Put("topics.groups/mail/g/shards/0000", crashed.encode())])
    async with running(topic.consume("g", shards=1, max_tries=1).run, letters.put):
        letter = await letters.get()
    assert (*summary(letter), letter.error) == ("a", HEADERS, 1, "the members that handled it died")


async def test_retrying_a_failed_dead_letter_hook_skips_it_if_the_dead_letter_was_discarded(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letter_hook, "HOOK_TRIES", 1)
    queue, calls, seen = Queue(kv, "mail", max_tries=1), Queue(kv, "on_dead_letter.mail"), []

    def refund(letter: QueueItem) -> None:
        seen.append(letter)
        raise OSError("the bank is down")

    await queue.put("a")
    async with running(queue.run, refund):
        await eventually(calls.dead_letters)
        await queue.discard(seen[0])
        assert await calls.retry() == 1
        await eventually(lambda: is_done(calls))
    assert (len(seen), await calls.dead_letters()) == (1, [])


async def test_blocking_dead_letter_hook_may_call_blocking_recipes(endpoint: str, namespace: str) -> None:
    seen: SimpleQueue[list[QueueItem]] = SimpleQueue()
    with sync.Client(endpoint, namespace=namespace, timeout=SECONDS) as kv:
        queue = sync.Queue(kv, "mail")
        item_id = queue.put("a")
        hook = {"on_dead_letter": lambda _: seen.put(queue.dead_letters())}
        worker = Thread(target=queue.run, args=[lambda job: job.reject("no")], kwargs=hook)
        worker.start()
        try:
            assert [letter.id for letter in seen.get(timeout=SECONDS)] == [item_id]
        finally:
            queue.stop()
            worker.join()
