"""Four ways to fill the store. Each phase ends by removing the cause, as the application's next release would."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count

from recipes import Job, Message, Queue, Topic
from tests.campaigns.storage_soak.cluster import running, until
from tests.campaigns.storage_soak.load import TTL, checksum
from tests.campaigns.storage_soak.recovery.harness import Harness

VALUE_BYTES = (200, 3000)
BATCH = 8
WORKERS = 16

RETRY_SECONDS = 1.0
"""A fixed delay. With exponential backoff, the time to drain the queue would depend on how long it has failed."""

ERROR_TEXT = "Max retries exceeded with url: /v3/send (Connection refused). " * 16
"""The errors of all items together are several times the reserve."""


class _Stream:
    """The values of one queue or topic. Those that were acknowledged but not handled are in the record."""

    def __init__(self, harness: Harness, name: str) -> None:
        self._scene = harness
        self._name = name
        self._handled: set[bytes] = set()
        self.unread = harness.record.unread.setdefault(name, set())
        self.is_failing = True
        self.failures = 0

    async def send(self, send_many: Callable[[list[bytes]], Awaitable[object]]) -> bool | None:
        """Send a batch, with the outcome of ``Load.attempt``."""
        rng = self._scene.rng
        values = [rng.randbytes(rng.randint(*VALUE_BYTES)) for _ in range(BATCH)]
        outcome = await self._scene.load.attempt("batches", send_many(values))
        if outcome:
            self.unread.update(set(map(checksum, values)) - self._handled)
        return outcome

    async def handle(self, delivery: Job | Message) -> None:
        """Handle a value, or fail while ``is_failing``."""
        if self.is_failing:
            self.failures += 1
            self._scene.record.counts["failures"] += 1
            raise ConnectionError(ERROR_TEXT)
        self._handled.add(checksum(delivery.value))
        self.unread.discard(checksum(delivery.value))
        self._scene.record.counts["handled"] += 1

    async def wait_for_failures(self, goal: int) -> None:
        """Wait until the handler has failed so many times."""
        await until(lambda: self.failures >= goal, f"failures stopped {self._name}", lambda: self.failures)

    async def wait_until_handled(self) -> None:
        """Wait until every acknowledged value is handled."""
        await until(lambda: not self.unread, f"{self._name} was not drained", self.unread.__len__)


async def plain_keys(harness: Harness) -> None:
    """A program writes keys until the store is full, and a member is killed. Then it deletes most of its keys."""
    numbers = count()

    async def put() -> bool | None:
        number = next(numbers)
        return await harness.put(f"{'plain' if number % 20 else 'kept'}/{number}", harness.rng.randint(100, 10_000))

    async with harness.coordinating():
        await harness.fill(put)
        victim = harness.rng.choice(list(harness.cluster.machines))
        await harness.cluster.restart(victim, victim.kill, "kills")
        await harness.check_coordination()
        await harness.check_keys()
        await harness.delete("plain/")


async def failing_jobs(harness: Harness) -> None:
    """A queue fills the store, and its items fail and wait for a retry. Then the mail server is back."""
    queue = Queue(harness.kv, "mail", max_tries=1000)
    stream = _Stream(harness, queue.name)

    async def send(job: Job) -> None:
        try:
            await stream.handle(job)
        except ConnectionError as error:
            await job.nack(str(error), delay=RETRY_SECONDS)

    async with harness.coordinating():
        await harness.fill(partial(stream.send, queue.put_many))
        async with running(queue.run(send, concurrency=WORKERS, ttl=TTL)):
            await stream.wait_for_failures(len(stream.unread))
            await harness.check_coordination()
            stream.is_failing = False
            await stream.wait_until_handled()


async def dead_letters(harness: Harness) -> None:
    """Every item fails permanently, until dead letters fill the store. Then a fixed worker requeues them."""
    queue = Queue(harness.kv, "invoices", max_tries=1)
    stream = _Stream(harness, queue.name)

    async def requeue() -> bool:
        await harness.load.attempt("requeues", queue.retry())
        return not stream.unread

    async with harness.coordinating(), running(queue.run(stream.handle, concurrency=WORKERS, ttl=TTL)):
        await harness.fill(partial(stream.send, queue.put_many))
        await stream.wait_for_failures(len(stream.unread))
        await harness.check_coordination()
        stream.is_failing = False
        await until(requeue, "the dead letters were not handled", stream.unread.__len__)


async def topic_messages(harness: Harness) -> None:
    """A topic without limits fills the store while its group is down. The group catches up, and a limit is set."""
    topic = Topic(harness.kv, "events", keep_messages=None)
    stream = _Stream(harness, topic.name)
    consume = partial(topic.consume, "billing", shards=2, max_tries=1000, retry_delay=0.2, ttl=TTL)
    async with harness.coordinating():
        # Create the consumer group first, because a full store rejects the creation of a new group.
        stream.is_failing = False
        async with running(consume().run(stream.handle, concurrency=WORKERS)):
            await until(partial(stream.send, topic.publish_many), "publishing fails")
            await stream.wait_until_handled()
        await harness.fill(partial(stream.send, topic.publish_many))
        stream.is_failing = True
        async with running(consume().run(stream.handle, concurrency=WORKERS)):
            await stream.wait_for_failures(min(100, len(stream.unread)))
            await harness.check_coordination()
            stream.is_failing = False
            await stream.wait_until_handled()
        limited = Topic(harness.kv, topic.name, keep_bytes=harness.record.budget // 10)

        async def is_trimmed() -> bool:
            await harness.load.attempt("publishes", limited.publish(bytes(5000)))
            return len(await topic.messages()) * VALUE_BYTES[1] < harness.record.budget // 2

        await until(is_trimmed, "the topic's limit was not applied")
