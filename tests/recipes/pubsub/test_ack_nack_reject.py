"""Queues, pools and groups share ``ack``, ``nack``, ``reject`` and ``max_tries``, and old names still work."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from recipes import Client, Queue, Topic, Work, sync
from recipes._tools.ctl.core.flags import FlagError, FlagSet
from recipes._tools.ctl.sidecar.worker_tree import queue_commands, topic_commands

SECONDS = 60
KINDS = ("queue", "pool", "group")


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", KINDS)
async def test_ack_nack_and_reject_work_alike_for_queues_pools_and_topics(kv: Client, kind: str) -> None:
    owner: Any
    if kind == "queue":
        owner = letters = Queue(kv, "mail", max_tries=2)
        put, source = owner.put, owner.consumer()
    elif kind == "pool":
        owner = Work(kv, "mail", max_tries=2)
        put, source, letters = owner.submit, owner.worker(), owner.queue
    else:
        topic = Topic(kv, "mail")
        owner = source = letters = topic.consume("send", shards=1, max_tries=2, retry_delay=300)
        put = topic.publish
    assert owner.max_tries == 2
    async with asyncio.timeout(SECONDS), source:
        await put("good")
        await (await anext(source)).ack()
        await put("flaky")
        await (await anext(source)).nack("first", delay=0)
        await (await anext(source)).nack(error="second")
        await put("bad")
        await (await anext(source)).reject(error="invalid")
    assert sorted((one.tries, one.error) for one in await letters.dead_letters()) == [(1, "invalid"), (2, "second")]


@pytest.mark.asyncio
async def test_topic_delivery_accepts_done_and_failed_as_legacy_aliases_of_ack_and_nack(kv: Client) -> None:
    topic = Topic(kv, "mail")
    async with asyncio.timeout(SECONDS), topic.consume("send", shards=1, tries=2, retry_delay=0) as member:
        await topic.publish("good")
        await (await anext(member)).done()
        await topic.publish("flaky")
        await (await anext(member)).failed("first")
        await (await anext(member)).failed(reason="second")
        await topic.publish("bad")
        delivery = await anext(member)
        with pytest.raises(ValueError, match="error='a' conflicts with its alias reason='b'"):
            await delivery.reject(error="a", reason="b")
        with pytest.raises(ValueError, match="delay=-1"):
            await delivery.nack(delay=-1)
        await delivery.reject(reason="invalid")
    assert [(one.tries, one.error) for one in await member.dead_letters()] == [(2, "second"), (1, "invalid")]


@pytest.mark.asyncio
async def test_topic_consume_raises_if_max_tries_conflicts_with_its_alias_tries(kv: Client) -> None:
    topic = Topic(kv, "mail")
    assert topic.consume("send").max_tries == 5
    assert topic.consume("send", max_tries=3, tries=3).max_tries == 3
    for max_tries, tries in ((3, 4), (3, 5), (5, 3)):
        with pytest.raises(ValueError, match=f"max_tries={max_tries} conflicts with its alias tries={tries}"):
            topic.consume("send", max_tries=max_tries, tries=tries)
    with pytest.raises(ValueError, match="max_tries=0"):
        topic.consume("send", max_tries=0)


def test_sync_delivery_accepts_ack_and_nack_and_their_older_aliases(endpoint: str, namespace: str) -> None:
    with (
        sync.Client(endpoint, namespace=namespace, timeout=SECONDS) as kv,
        (topic := sync.Topic(kv, "mail")).consume("send", shards=1, max_tries=3, retry_delay=0) as member,
    ):
        assert sync.Work(kv, "mail", max_tries=2).max_tries == topic.consume("send", tries=2).max_tries == 2
        topic.publish_many(["good", "good too", "bad"])
        member.next(timeout=SECONDS).ack()
        member.next(timeout=SECONDS).done()
        member.next(timeout=SECONDS).nack("first")
        member.next(timeout=SECONDS).failed("second")
        member.next(timeout=SECONDS).reject(error="invalid")
        assert [(one.message.text, one.tries, one.error) for one in member.dead_letters()] == [("bad", 3, "invalid")]


@pytest.mark.parametrize("command", [queue_commands()[-1], topic_commands()[-1]], ids=["work", "consume"])
def test_kvctl_accepts_tries_as_an_alias_of_max_tries(command: Any) -> None:
    def parsed(*words: str) -> int:
        flags = FlagSet(command.flags)
        flags.parse(words)
        return flags.number("max-tries")

    assert parsed() == 5
    assert parsed("--max-tries=2") == parsed("--tries", "2") == parsed("--tries=2", "--max-tries=2") == 2
    assert parsed("--tries=1", "--tries=2") == 2
    with pytest.raises(FlagError, match="--max-tries conflicts with its alias --tries"):
        parsed("--max-tries=2", "--tries=5")
