"""A key's order survives an outage of the handler's database: ``max_tries=None``, ``retry_on`` and retried letters."""

from __future__ import annotations

from collections import defaultdict

import pytest

from recipes import Client, Delivery, Service, Topic
from recipes.pubsub.consumer_group import shard
from tests.recipes.pubsub.groups import causes, commit_prepared, service
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


async def dead_letters(kv: Client) -> list[tuple[str, int]]:
    letters = await Topic(kv, "orders").consume("billing").dead_letters(limit=1000)
    return sorted((letter.message.text, letter.tries) for letter in letters)


async def test_endless_retries_hold_back_only_their_key_and_are_a_problem_until_they_succeed(kv, endpoint, namespace):
    handled = []
    is_down = True

    async def store(event: str) -> None:
        if is_down and event == "a1":
            raise ConnectionError("the database is down")
        handled.append(event)

    async with service(endpoint, namespace, store, 1, max_tries=None, retry_delay=0) as svc:
        for event in ("a1", "a2", "b1"):
            await svc.publish("orders", event, key=event[0], id=event)
        await eventually(lambda: causes(svc, "message_failing") and handled)
        assert "a1-00 has failed at least 5 times" in causes(svc, "message_failing")[0]
        assert handled == ["b1"]
        is_down = False
        await eventually(lambda: len(handled) == 3 and not causes(svc, "message_failing"))
    assert handled == ["b1", "a1", "a2"]
    assert await dead_letters(kv) == []


@pytest.mark.parametrize(("max_tries", "first", "longest"), [(None, 1, 60), (None, 90, 90), (20, 1, 320)])
async def test_backoff_of_endless_retries_is_capped_at_a_minute(kv, max_tries, first, longest):
    topic = Topic(kv, "orders")
    await topic.publish("event")
    async with topic.consume("billing", shards=1, max_tries=max_tries, retry_delay=first) as member:
        delivery = await member.next(SECONDS_MAX)
        assert [delivery._shard._backoff(failures) for failures in (1, 10, 10_000)] == [first, longest, longest]


async def test_invalid_rejected_and_unlisted_failures_are_dead_lettered_despite_endless_retries(
    kv, endpoint, namespace
):
    handled = []

    async def store(number: int, delivery: Delivery) -> None:
        if number == 1:
            await delivery.reject("unwanted")
        elif number == 2:
            raise KeyError("a bug")
        elif delivery.tries < 7:
            raise ConnectionError("the database is down")
        else:
            handled.append(number)

    async with service(
        endpoint, namespace, store, 1, max_tries=None, retry_on=OSError, retry_delay=0, keep=None
    ) as svc:
        for text in ("invalid", "1", "2", "3"):
            await svc.publish("orders", text, key="one")
        await eventually(lambda: handled)
    assert await dead_letters(kv) == [("1", 1), ("2", 1), ("invalid", 1)]
    letters = await Topic(kv, "orders").consume("billing").dead_letters()
    assert "KeyError: 'a bug'" in next(letter.traceback for letter in letters if letter.message.text == "2")


async def test_retry_on_is_validated_and_refused_for_a_broadcast():
    svc = Service("billing")
    with pytest.raises(TypeError, match="retry_on="):
        svc.subscribe("orders", retry_on=ValueError("an instance"))(lambda event: None)
    with pytest.raises(TypeError, match="remove max_tries=, retry_on="):
        svc.subscribe("orders", broadcast=True, max_tries=None, retry_on=OSError)


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
async def test_retried_dead_letters_arrive_in_publication_order(kv, monkeypatch, is_running):
    monkeypatch.setattr(shard, "REVIVED_MAX", 4)
    topic = Topic(kv, "orders")
    for step in range(4):
        for key in "ab":
            await topic.publish(f"{key}{step}", key=key)
    prepared = [await topic.prepare_publish(f"a{step}", key="a", id=9 - step) for step in range(4, 10)]
    await commit_prepared(kv, prepared[::-1])
    member = topic.consume("billing", shards=1)
    async with member:
        for _ in range(14):
            await (await member.next(SECONDS_MAX)).reject("the database is down")
        if not is_running:
            await member.close()
        assert await member.retry() == 14
        if not is_running:
            await member.open()
        steps = defaultdict(list)
        for _ in range(14):
            async with await member.next(SECONDS_MAX) as message:
                steps[message.key].append(int(message.text[1]))
    assert steps == {"a": list(range(10)), "b": list(range(4))}
