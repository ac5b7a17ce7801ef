"""The messages that a member takes in advance for the thread of a quick plain handler."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from recipes import Client, Delivery, Message, Topic
from recipes._core.threads import OnThread
from recipes.pubsub.consumer_group._ready_shards import ReadyShards
from recipes.pubsub.consumer_group._steering import pause_group, resume_group
from tests.recipes.pubsub.groups import KEYS
from tests.support.telemetry import reset_providers
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio

SHARDS = 3
MESSAGES = 240


class Member:
    """A member whose handler blocks once, when a message of every other shard is prefetched."""

    def __init__(self, kv: Client) -> None:
        self.subscriber = Topic(kv, "orders").consume("billing", shards=SHARDS)
        self.handled: list[Message] = []
        self.prefetched: list[Delivery] = []
        self.is_blocked = False
        self.proceed = threading.Event()

    def start(self) -> None:
        self.running = asyncio.create_task(self.subscriber.run(OnThread(self._handle)))

    def _handle(self, message: Message) -> None:
        if self.prefetched and not self.is_blocked:
            self.is_blocked = True
            self.proceed.wait(SECONDS_MAX)
        self.handled.append(message)

    @property
    def has_handled_prefetched(self) -> bool:
        """Whether the handler got one of those very objects. A shard's next owner reads its own."""
        return any(message is delivery.message for message in self.handled for delivery in self.prefetched)

    async def handle_the_rest(self) -> None:
        await eventually(lambda: len({message.id for message in self.handled}) == MESSAGES)


@pytest_asyncio.fixture
async def member(kv: Client, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Member]:
    """Yield a member whose handler is blocked."""
    # Without timed commits, a shard's window widens however slow the machine is.
    monkeypatch.setattr("recipes.pubsub.consumer_group.committer.STORE_SECONDS", SECONDS_MAX)
    topic = Topic(kv, "orders")
    await asyncio.gather(*(topic.publish(str(number), key=str(number % 23)) for number in range(MESSAGES)))
    member = Member(kv)
    prefetch = ReadyShards.prefetch

    def record(ready: ReadyShards) -> list[Delivery]:
        deliveries = prefetch(ready)
        if not member.prefetched and len(deliveries) == SHARDS - 1:
            member.prefetched = deliveries
        return deliveries

    monkeypatch.setattr(ReadyShards, "prefetch", record)
    async with member.subscriber:
        await eventually(
            lambda: sum(bool(shard._backlog._buffer.revisions) for shard in member.subscriber._working) == SHARDS
        )
        member.start()
        try:
            await eventually(lambda: member.is_blocked)
            yield member
        finally:
            member.proceed.set()
            member.running.cancel()
            await asyncio.wait([member.running])


async def test_each_shard_is_handled_once_and_in_the_order_of_publication(member):
    member.proceed.set()
    await member.handle_the_rest()
    assert member.has_handled_prefetched
    assert len(member.handled) == MESSAGES
    for shard in member.subscriber._working:
        first, end = shard._span
        offsets = [one.offset for one in member.handled if first <= f"{KEYS.messages}{one.id}".encode() < end]
        assert offsets
        assert offsets == sorted(offsets)


async def test_member_goes_on_if_tracing_is_configured_while_messages_are_prefetched(member, monkeypatch):
    reset_providers(monkeypatch)
    trace.set_tracer_provider(TracerProvider(shutdown_on_exit=False))
    member.proceed.set()
    await member.handle_the_rest()
    assert member.has_handled_prefetched


async def test_pause_returns_the_prefetched_messages(kv, member):
    await pause_group(kv, KEYS, "billing")
    await eventually(lambda: member.prefetched[0]._shard.settings.controls.is_paused)
    member.proceed.set()
    await eventually(lambda: not any(shard._backlog.in_flight for shard in member.subscriber._working))
    assert not member.has_handled_prefetched
    await resume_group(kv, KEYS, "billing")
    await member.handle_the_rest()
    assert len(member.handled) == MESSAGES


async def test_stop_returns_the_prefetched_messages_without_using_an_attempt(member):
    member.subscriber.stop()
    member.proceed.set()
    await member.running
    assert not member.has_handled_prefetched
    redelivered = []
    for _ in range(SHARDS):
        redelivered.append(await member.subscriber.next(SECONDS_MAX))
    assert {(one.message.id, 0) for one in member.prefetched} <= {(one.message.id, one.tries) for one in redelivered}


async def test_revoked_shard_does_not_wait_for_the_handler_of_another_shard(member):
    shard = member.prefetched[0]._shard
    shard.partition.revoked.set()
    await eventually(lambda: shard._over)
    assert not shard._backlog.in_flight


async def test_prefetched_message_of_a_lost_shard_does_not_begin(member):
    for delivery in member.prefetched:
        delivery._shard.partition.lost._probe = lambda: True  # as after a pause of the process beyond its lease
    member.proceed.set()
    await member.handle_the_rest()
    assert not member.has_handled_prefetched
