"""The loops that report their own end: whatever ends one is logged, and no caller waits for it forever."""

from __future__ import annotations

import asyncio

import pytest

from recipes import ClientError, Partitioner, Registry, Session, Topic
from recipes._core.mirror.prefix_mirror import Mirror
from recipes.client.transport.keepalive import KeepaliveHub
from recipes.client.transport.watch import WatchHub
from recipes.integrations._fanout.reader import Reader
from recipes.primitives.partitioner.membership import Membership
from recipes.pubsub.consumer_group.controls import Controls
from tests.recipes.odd_failures.faults import DeadlinePassed
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture(params=[KeyError, asyncio.CancelledError, DeadlinePassed])
def fail(request):
    """A replacement for any method of a loop."""

    def fail(*_):
        raise request.param

    return fail


def as_async(fail):
    async def failing(*_):
        fail()

    return failing


async def test_partitioner_fails_its_caller(other, fail, monkeypatch, caplog):
    monkeypatch.setattr(Membership, "serve", fail)
    async with asyncio.timeout(SECONDS_MAX), Partitioner(other, "jobs", partitions=1) as partitioner:
        with pytest.raises((KeyError, RuntimeError)):
            await anext(partitioner)
    assert "this member stopped after an error" in caplog.text


async def test_group_subscriber_fails_its_caller(other, fail, monkeypatch, caplog):
    monkeypatch.setattr(Controls, "run", as_async(fail))
    async with Topic(other, "orders").consume("billing") as subscriber:
        with pytest.raises((KeyError, RuntimeError, DeadlinePassed)):
            await subscriber.next(timeout=SECONDS_MAX)
    assert "stopped consuming in this process" in caplog.text


async def test_watch_hub_fails_its_watchers(other, fail, monkeypatch):
    async with asyncio.timeout(SECONDS_MAX), other.watch("key") as watcher:
        monkeypatch.setattr(WatchHub, "_receive", fail)
        await other.put("key", "value")
        with pytest.raises(ClientError, match="watch reader failed"):
            await watcher.next()


async def test_end_of_the_renewals_is_logged(other, fail, monkeypatch, caplog):
    monkeypatch.setattr(KeepaliveHub, "_open", fail)
    async with Session(other):
        await eventually(lambda: "unexpected error in the background task recipes-keepalive" in caplog.text)


async def test_end_of_a_relisting_is_logged(other, fail, monkeypatch, caplog):
    async with Registry(other).discover("stock") as view:
        monkeypatch.setattr(Mirror, "_list", fail)
        view._mirror.relist()
        await eventually(lambda: "unexpected error in the background task" in caplog.text)


async def test_fanout_reader_continues(other, fail, caplog):
    delivered = []

    async def deliver(payload):
        delivered.append(payload)
        if len(delivered) == 1:
            fail()

    reader = Reader(other, "events", deliver, timeout=SECONDS_MAX)
    try:
        await reader.wait_for()
        await reader.wait_for(await Topic(other, "events").publish(b"news"))
    finally:
        reader.task.cancel()
        await asyncio.wait([reader.task])
    assert delivered == [b"news", b"news"]
    assert "the receiver failed, and continues" in caplog.text
