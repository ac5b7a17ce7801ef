"""The ``id=`` of messages and of queue items: its types, who can read it, and what happens when it is reused."""

from __future__ import annotations

import logging
from uuid import UUID

import pytest

from recipes import Put, Queue, Topic, Work
from recipes.pubsub import client_state
from tests.recipes.pubsub.groups import commit_prepared
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio

AN_ID = UUID("0b7e5c1e-52d1-4b5e-9c57-1d2f3a4b5c6d")


def dropped(caplog: pytest.LogCaptureFixture) -> list[str]:
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    return [text for text in warnings if "was dropped" in text]


@pytest.mark.parametrize("given", [AN_ID, 0, -7, "order-7-01"])
async def test_consumer_reads_the_publishers_id_also_after_a_dead_letter_is_retried(kv, given):
    topic = Topic(kv, "orders")
    offset = await topic.publish("placed", key=7, id=given)
    assert await topic.publish("placed", key=7, id=str(given)) == offset
    async with topic.consume("billing", shards=1) as member:
        first = await member.next(SECONDS_MAX)
        await first.reject()
        await member.retry()
        second = await member.next(SECONDS_MAX)
    assert [(one.group, one.message.publish_id) for one in (first, second)] == [("billing", str(given))] * 2
    assert first.message.id == second.message.id


async def test_generated_publish_id_is_the_one_that_the_publisher_got(kv):
    topic = Topic(kv, "orders")
    operation = await topic.prepare_publish_many(["one", "two"])
    await commit_prepared(kv, [operation])
    assert [message.publish_id for message in await topic.messages()] == [operation.id] * 2


@pytest.mark.parametrize(
    ("given", "error"), [(True, TypeError), (1.5, TypeError), ("", ValueError), ("a/b", ValueError)]
)
async def test_invalid_id_is_rejected_with_the_parameters_name(kv, given, error):
    for send in (Topic(kv, "orders").publish, Queue(kv, "mail").put):
        with pytest.raises(error, match=r"^id\b"):
            await send("value", id=given)


@pytest.mark.parametrize("headers", [None, {"tenant": "a"}])
async def test_publish_warns_only_if_its_id_belongs_to_a_different_payload(kv, caplog, headers):
    topic = Topic(kv, "orders")
    offset = await topic.publish_many(["one", "two"], key="k", id="row", headers=headers)
    await topic.publish("other", key="k", id="row-0")
    assert await topic.publish_many(["one", "two"], key="k", id="row") == offset
    assert dropped(caplog) == []
    assert await topic.publish_many(["one", "three"], key="k", id="row", headers={}) == offset
    [warning] = dropped(caplog)
    assert "its id 'row' belongs to a stored message with a different payload" in warning
    assert [message.text for message in await topic.messages()] == ["one", "two", "other"]


@pytest.mark.parametrize("headers", [None, {}])
async def test_put_warns_only_if_its_id_belongs_to_a_different_payload(kv, caplog, headers):
    queue = Queue(kv, "mail")
    assert await queue.put("one", id=AN_ID, headers=headers) == str(AN_ID)
    await queue.put("one", id=str(AN_ID), headers=headers)
    assert dropped(caplog) == []
    await queue.put("two", id=AN_ID, headers=headers)
    assert len(dropped(caplog)) == 1
    assert [await queue.cancel(AN_ID) for _ in range(2)] == [True, False]


async def test_pool_takes_an_int_wherever_it_takes_a_job_id(kv):
    work = Work(kv, "thumbnails")
    assert await work.submit("photo", id=7) == "7"
    assert await work.cancel(7)


async def test_duplicate_publish_does_not_make_its_old_offset_count_as_a_recent_revision(kv, monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(client_state, "now", lambda: clock[0])
    topic = Topic(kv, "orders")
    offset = await topic.publish("placed", id="row")
    newest = (await kv.txn(then=[Put("other", "")])).revision
    clock[0] += client_state.RECENT_SECONDS
    assert await topic.publish("placed", id="row") == offset
    clock[0] += 0.001
    assert await client_state.recent_revision(kv, "other", None) >= newest


async def test_id_has_the_length_limit_of_a_job_id(kv):
    topic = Topic(kv, "orders")
    await topic.publish("accepted", id="x" * 4096)
    for publish in (topic.publish, topic.prepare_publish):
        with pytest.raises(ValueError, match="at most 4096 bytes"):
            await publish("refused", id="é" * 2049)
