"""Moving rows to the store: each once and in order, whatever happens between two requests."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

import recipes
from kvserver.errors import Code
from recipes.client.transport.channel import Channel
from recipes.errors import NO_SPACE_TEXT, ClientError, LeaseNotFoundError, OutcomeUnknownError
from recipes.integrations._outbox import transfer
from recipes.integrations._outbox.tables import Database, DatabaseError
from recipes.integrations._outbox.transfer import SupersededError, Transfer
from recipes.sync import Topic
from recipes.sync.bridge import run
from tests.recipes.outbox.shop import rejecting_batches

Send = Callable[[], Awaitable[object]]
Fault = Callable[[Send, Exception], Awaitable[object]]

_intercept: ContextVar[Fault | None] = ContextVar("intercept", default=None)


@pytest.fixture
def _interceptable_requests(monkeypatch) -> None:
    """Pass the requests to the store and to the database through ``_intercept``, with the error of a failed one."""

    def wrap(owner: type, name: str, error: Callable[[], Exception]) -> None:
        original = getattr(owner, name)

        async def request(*args, **options):
            send = partial(original, *args, **options)
            intercept = _intercept.get()
            return await (send() if intercept is None else intercept(send, error()))

        monkeypatch.setattr(owner, name, request)

    wrap(Channel, "unary", partial(OutcomeUnknownError, Code.UNAVAILABLE, "the connection was lost"))
    wrap(Database, "call", partial(DatabaseError, "the connection was lost"))


class Consumer:
    """Takes the messages out of the store, so that a row that is stored again is no longer recognised by its id."""

    def __init__(self, shop) -> None:
        self.received: list[str] = []
        self._topic = recipes.Topic(shop.svc._runtime.client, "events")

    async def take(self) -> None:
        if messages := await self._topic.messages():
            self.received += [message.text for message in messages]
            await self._topic.trim(keep=0)


async def drain(relay: Transfer, consumer: Consumer, number: int = 0, fault: Fault | None = None) -> bool:
    """Move all rows, with a fault in place of the n-th request. Return whether there was such a request."""
    requests = 0

    async def intercept(send: Send, error: Exception) -> object:
        nonlocal requests
        requests += 1
        token = _intercept.set(None)
        try:
            return await (fault(send, error) if requests == number else send())
        finally:
            _intercept.reset(token)

    moved = None
    while moved != 0:
        token = _intercept.set(intercept)
        with suppress(OutcomeUnknownError, DatabaseError, SupersededError):
            moved = await relay.step()
        _intercept.reset(token)
        await consumer.take()
    return requests >= number


@pytest.mark.usefixtures("_interceptable_requests")
@pytest.mark.parametrize("event", ["lost response", "late request", "competing relay"])
def test_rows_are_stored_once_and_in_order_after_an_event_at_any_request(open_shop, sqlite_url, endpoint, event):
    shop = open_shop(sqlite_url, endpoints=endpoint)
    consumer = Consumer(shop)
    delayed: list[Send] = []

    async def fault(send: Send, error: Exception) -> object:
        if event == "competing relay":
            await drain(competitor, consumer)
            return await send()
        if event == "lost response":
            await send()
        else:
            delayed.append(send)
        raise error

    published = []
    for number in itertools.count(1):
        published += [f"{number}a", f"{number}b"]
        shop.publish_without_wakeup(*published[-2:], key=1)
        competitor = shop.transfer()
        has_happened = run(drain(shop.transfer(), consumer, number, fault))
        while delayed:
            run(delayed.pop()())
            run(consumer.take())
        assert (consumer.received, shop.rows()) == (published, 0)
        if not has_happened:
            break
    assert number > 5


@pytest.mark.usefixtures("_interceptable_requests")
def test_running_relay_sends_one_txn_for_a_batch_and_one_query_for_an_empty_table(shop):
    relay = shop.transfer()

    async def count_store_requests() -> int:
        errors = []

        def count(send: Send, error: Exception) -> Awaitable[object]:
            errors.append(error)
            return send()

        token = _intercept.set(count)
        await relay.step()
        _intercept.reset(token)
        return sum(isinstance(error, ClientError) for error in errors)

    # The topic's limit is checked at the first publish and rarely afterwards, so one message is relayed in advance.
    shop.svc.topic("events", keep_messages=100_000)
    shop.publish_without_wakeup("1")
    run(relay.step())
    shop.publish_without_wakeup("2")
    assert run(count_store_requests()) == 1
    statements = shop.record_statements()
    assert (run(count_store_requests()), len(statements)) == (0, 1)


def test_batch_ends_before_the_first_row_that_exceeds_its_bytes(shop):
    limit = 512 * 1024
    sizes = [limit - 1, 1, limit - 1, 2, limit - 1, 1, limit + 1, 1]
    shop.publish(*"12345678")
    for seq, size in enumerate(sizes, 1):
        shop.execute(f"UPDATE recipes_outbox SET size = {size} WHERE seq = {seq}")
    step = shop.transfer().step
    assert [run(step()) for _ in range(7)] == [2, 1, 1, 2, 1, 1, 0]
    assert shop.stored() == list("12345678")


def test_batch_has_at_most_100_rows(shop):
    shop.publish(*["x"] * 101)
    step = shop.transfer().step
    assert [run(step()) for _ in range(2)] == [100, 1]


@pytest.mark.parametrize("position", range(5))
def test_rejected_row_at_any_position_holds_back_only_the_later_rows_with_its_key(shop, position):
    keys = "abaab"
    for index, key in enumerate(keys):
        shop.publish(str(index), key=key)
    row = f"WHERE seq = {position + 1}"
    shop.execute(f"UPDATE recipes_outbox SET envelope = '!' || envelope {row}")
    waiting = [str(index) for index in range(position, 5) if keys[index] == keys[position]]
    free = [value for value in "01234" if value not in waiting]
    relay = shop.transfer()
    assert [run(relay.step()) for _ in range(2)] == [5, 0]
    assert (shop.stored(), len(relay.held)) == (free, 1)

    shop.execute(f"UPDATE recipes_outbox SET envelope = substr(envelope, 2) {row}")
    run(relay.step())
    assert (shop.stored(), len(relay.held), shop.rows()) == (free + waiting, 0, 0)


def test_row_that_waited_for_a_full_queue_holds_back_only_itself_once_it_has_another_cause(shop):
    task = shop.svc.task(name="mail", max_items=1)(lambda: None)
    first = task.enqueue()
    with shop.begin() as session:
        _, later = (shop.outbox.enqueue(session, task) for _ in range(2))
    relay = shop.transfer()
    run(relay.step())
    assert "max_items" in relay.held.oldest().cause

    task.cancel(first)
    shop.execute("UPDATE recipes_outbox SET envelope = 'damaged' WHERE seq = 1")
    run(relay.step())
    assert "damaged" in relay.held.oldest().cause
    assert [job.id for job in task.jobs()] == [later]


def test_deleted_row_is_released_without_a_write(shop):
    shop.publish("x")
    shop.execute("UPDATE recipes_outbox SET envelope = 'damaged'")
    relay = shop.transfer()
    run(relay.step())
    shop.execute("DELETE FROM recipes_outbox")
    run(relay.step())
    assert (len(relay.held), shop.svc.client.get(shop.keys().stored)) == (0, None)


def test_batch_is_retried_with_a_new_lease_after_that_of_its_topic_was_revoked(open_shop, sqlite_url, endpoint):
    shop = open_shop(sqlite_url, endpoints=endpoint)
    shop.svc.topic("events", keep_seconds=3600)
    relay = shop.transfer()
    shop.publish("1")
    run(relay.step())
    shop.svc.client.revoke_lease(shop.svc.client.range("topics/events/", prefix=True).first.lease_id)
    shop.publish("2")
    with pytest.raises(LeaseNotFoundError):
        run(relay.step())
    assert run(relay.step()) == 1
    assert (shop.stored(), len(relay.held)) == (["2"], 0)


@pytest.mark.parametrize(("message", "left"), [(NO_SPACE_TEXT, 2), ("etcdserver: too many requests", 5)])
def test_only_a_full_store_makes_the_relay_trim_the_topic_of_a_rejected_batch(shop, message, left):
    for value in "12345":
        Topic(shop.svc.client, "events").publish(value)
    shop.svc.topic("events", keep_messages=2)
    shop.publish("6")
    relay = shop.transfer()
    with rejecting_batches(ClientError(Code.RESOURCE_EXHAUSTED, message)), pytest.raises(ClientError, match=message):
        run(relay.step())
    assert (len(shop.stored()), len(relay.held), shop.rows()) == (left, 0, 1)


def test_only_jobs_whose_time_is_in_the_future_are_delayed(shop):
    task = shop.svc.task(name="mail")(lambda: None)
    now, hour = datetime.now(UTC), timedelta(hours=1)
    with shop.begin() as session:
        for options in ({}, {"delay": 0}, {"at": now - hour}, {"delay": hour}, {"at": now + hour}):
            shop.outbox.enqueue(session, task.options(**options))
    run(shop.transfer().step())
    stats = task.stats()
    assert (stats.queued, stats.delayed) == (3, 2)
    assert shop.svc.client.range("queues/mail/ready/100/", prefix=True).count == 3


def test_harness_relays_again_after_another_relay_and_names_a_held_row(shop, monkeypatch):
    (declaration,) = shop.svc._runtime.declarations.of_kind("relay")
    step, errors = Transfer.step, [SupersededError()]

    async def step_after_another_relay(relay: Transfer) -> int:
        if errors:
            raise errors.pop()
        return await step(relay)

    monkeypatch.setattr(Transfer, "step", step_after_another_relay)
    monkeypatch.setattr(transfer, "BATCH_ROWS_MAX", 1)
    shop.publish(*"123")
    shop.execute("UPDATE recipes_outbox SET envelope = 'damaged' WHERE seq = 2")
    assert "row 2 cannot be stored" in run(declaration.relay_now())
    assert shop.stored() == ["1", "3"]
