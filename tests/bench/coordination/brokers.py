"""One topic on each broker, through each way of reading that its client offers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import nats
import redis.asyncio
from faststream.nats import JStream, NatsBroker, PullSub
from nats.js.api import AckPolicy, ConsumerConfig
from pydantic import BaseModel

from recipes import Client, Service, Topic

PAGE_MESSAGES = 1000
GROUP_BATCH_MESSAGES = 256
HANDLER_BATCH_MESSAGES = 500


class Event(BaseModel):
    """What a group's handler receives."""

    number: int
    note: str


PAYLOAD = Event(number=1, note="n" * 100).model_dump_json().encode()

Handler = Callable[[Event], Awaitable[None]]
BatchHandler = Callable[[list[Event]], Awaitable[None]]


class Broker:
    """A client of one topic."""

    has_ordering_keys = False

    def __init__(self, endpoint: str, topic: str) -> None:
        self.endpoint = endpoint
        self.topic = topic

    async def connect(self) -> None:
        """Connect, and create the topic if the broker needs that."""
        raise NotImplementedError

    def publish(self, key: int | None = None) -> Awaitable[object]:
        """Store one message durably. Only our topics have ordering keys; the others deliver in one order."""
        raise NotImplementedError

    async def follow(self, received: Callable[[], None], page: int) -> None:
        """Report every message, from the oldest on. A client that pulls asks for ``page`` at a time."""
        raise NotImplementedError

    async def consume(self, group: str, handler: Handler) -> None:
        """Validate, handle and acknowledge every message, as the only member of a new group."""
        raise NotImplementedError

    async def consume_batches(self, group: str, handler: BatchHandler) -> None:
        """Like :meth:`consume`, for a handler that takes up to 500 messages. By default it gets one at a time."""
        await self.consume(group, lambda event: handler([event]))


class Recipes(Broker):
    """``Topic`` and ``@svc.subscribe``, with default settings."""

    has_ordering_keys = True

    async def connect(self) -> None:
        self._topic = Topic(Client(self.endpoint), self.topic)

    def publish(self, key: int | None = None) -> Awaitable[object]:
        return self._topic.publish(PAYLOAD, key=key)

    async def follow(self, received: Callable[[], None], page: int) -> None:
        async for _ in self._topic.subscribe(replay=True).messages():
            received()

    async def consume(self, group: str, handler: Handler) -> None:
        service = Service(group, endpoints=self.endpoint)
        service.subscribe(self.topic)(handler)
        async with service:
            await asyncio.Future()

    async def consume_batches(self, group: str, handler: BatchHandler) -> None:
        service = Service(group, endpoints=self.endpoint)
        service.subscribe(self.topic, batch=HANDLER_BATCH_MESSAGES)(handler)
        async with service:
            await asyncio.Future()


class RedisStreams(Broker):
    """redis-py. A group acknowledges each batch with one command."""

    async def connect(self) -> None:
        self._redis = redis.asyncio.from_url(f"redis://{self.endpoint}", max_connections=1000)

    def publish(self, key: int | None = None) -> Awaitable[object]:
        return self._redis.xadd(self.topic, {"json": PAYLOAD})

    async def follow(self, received: Callable[[], None], page: int) -> None:
        position = {self.topic: b"0"}
        while True:
            for _, entries in await self._redis.xread(position, count=page, block=1000):
                position[self.topic] = entries[-1][0]
                for _ in entries:
                    received()

    async def consume(self, group: str, handler: Handler) -> None:
        await self._redis.xgroup_create(self.topic, group, id="0")
        unread = {self.topic: ">"}
        while True:
            for _, entries in await self._redis.xreadgroup(group, "only", unread, GROUP_BATCH_MESSAGES, block=1000):
                for _, fields in entries:
                    await handler(Event.model_validate_json(fields[b"json"]))
                await self._redis.xack(self.topic, group, *(entry_id for entry_id, _ in entries))


class NatsPush(Broker):
    """nats-py with an ordered consumer, or a queue group."""

    async def connect(self) -> None:
        connection = await nats.connect(f"nats://{self.endpoint}")
        self._stream = connection.jetstream(timeout=60)
        await self._stream.add_stream(name=self.topic, subjects=[self.topic])

    def publish(self, key: int | None = None) -> Awaitable[object]:
        return self._stream.publish(self.topic, PAYLOAD)

    async def follow(self, received: Callable[[], None], page: int) -> None:
        async def on_message(_: object) -> None:
            received()

        # A callback is faster than the iterator, which starts a task for each message.
        await self._stream.subscribe(self.topic, cb=on_message, ordered_consumer=True)
        await asyncio.Future()

    async def consume(self, group: str, handler: Handler) -> None:
        async def on_message(message: nats.aio.msg.Msg) -> None:
            await handler(Event.model_validate_json(message.data))

        # The NATS client acknowledges each message after the callback returns.
        await self._stream.subscribe(self.topic, queue=group, cb=on_message)
        await asyncio.Future()


class NatsPull(NatsPush):
    """nats-py with a pull consumer. A reader's is in memory and needs no acknowledgements, like an ordered one."""

    async def follow(self, received: Callable[[], None], page: int) -> None:
        config = ConsumerConfig(ack_policy=AckPolicy.NONE, mem_storage=True)
        consumer = await self._stream.pull_subscribe(self.topic, config=config)
        while True:
            # The fetch times out if no message has arrived yet.
            with suppress(TimeoutError):
                for _ in await consumer.fetch(page):
                    received()

    async def consume(self, group: str, handler: Handler) -> None:
        consumer = await self._stream.pull_subscribe(self.topic, durable=group)
        while True:
            for message in await consumer.fetch(GROUP_BATCH_MESSAGES):
                await handler(Event.model_validate_json(message.data))
                await message.ack()

    async def consume_batches(self, group: str, handler: BatchHandler) -> None:
        consumer = await self._stream.pull_subscribe(self.topic, durable=group)
        while True:
            messages = await consumer.fetch(HANDLER_BATCH_MESSAGES)
            await handler([Event.model_validate_json(message.data) for message in messages])
            for message in messages:
                await message.ack()


class NatsPullAckAll(NatsPush):
    """nats-py with one acknowledgement for a whole batch. It covers all earlier messages, so members cannot share."""

    async def consume_batches(self, group: str, handler: BatchHandler) -> None:
        config = ConsumerConfig(ack_policy=AckPolicy.ALL)
        consumer = await self._stream.pull_subscribe(self.topic, durable=group, config=config)
        while True:
            messages = await consumer.fetch(HANDLER_BATCH_MESSAGES)
            await handler([Event.model_validate_json(message.data) for message in messages])
            await messages[-1].ack()


class FastStreamPush(NatsPush):
    """FastStream on NATS: a framework with typed handlers, like ``Service``."""

    def _options(self, group: str) -> dict[str, object]:
        return {"queue": group}

    async def consume(self, group: str, handler: Handler) -> None:
        broker = NatsBroker(f"nats://{self.endpoint}", logger=None)
        broker.subscriber(self.topic, stream=JStream(self.topic, declare=False), **self._options(group))(handler)
        await broker.start()
        await asyncio.Future()


class FastStreamPull(FastStreamPush):
    """The same with a pull consumer."""

    def _options(self, group: str) -> dict[str, object]:
        return {"durable": group, "pull_sub": PullSub(batch_size=GROUP_BATCH_MESSAGES)}
