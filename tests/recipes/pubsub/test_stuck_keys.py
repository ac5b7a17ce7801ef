"""A key whose backlog is beyond its shard's limit, together with the other features of consumer groups."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Literal

import pytest
import pytest_asyncio
from pydantic import BaseModel

from recipes import Client, Delivery, Message, Service, Topic
from recipes.ctl.inventory.backlogs.topics import lost_by_group, read_groups
from recipes.pubsub import retention, trimmer
from recipes.pubsub.consumer_group.admin.seek import seek
from recipes.pubsub.consumer_group.admin.steering import (
    SkipOutcome,
    pause_group,
    resume_group,
    retry_now,
    skip_message,
)
from recipes.pubsub.consumer_group.layout import existing_layout
from recipes.pubsub.consumer_group.losses import loss_report
from recipes.pubsub.consumer_group.losses.lost_messages import group_progress
from recipes.pubsub.consumer_group.shard_count import reshard
from recipes.pubsub.consumer_group.shard_state import backlog
from recipes.pubsub.retention_state import read_state
from tests.recipes.pubsub.groups import KEYS, causes, revoke_retry_requests, service
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

LEFT_MAX = 10
BACKLOG = 30
HOUR = 3600
STUCK = [f"acme {number}" for number in range(BACKLOG)]
HEALTHY = [f"healthy {number}" for number in range(3)]


@pytest.fixture(autouse=True)
def small_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "LEFT_MAX", LEFT_MAX)
    monkeypatch.setattr("recipes.pubsub.consumer_group.admin.steering.SKIP_SECONDS", SECONDS_MAX)


class Customers:
    """A subscriber that cannot reach the customer "acme" while ``is_down`` is set."""

    def __init__(self, kv: Client, endpoint: str, namespace: str) -> None:
        self.kv = kv
        self.topic = Topic(kv, "orders", keep_messages=None)
        self.is_down = True
        self.handled: list[str] = []
        self.tries: list[int] = []
        self._place = (endpoint, namespace)

    async def call(self, text: str, delivery: Delivery) -> None:
        if text == STUCK[0]:
            self.tries.append(delivery.tries)
        if self.is_down and text.startswith("acme"):
            await delivery.nack("status 503", delay=HOUR)
        else:
            self.handled.append(text)

    def service(self, handler: Callable[..., object] | None = None, shards: int = 1, **options: object) -> Service:
        return service(*self._place, handler or self.call, shards, max_tries=None, replay=True, **options)

    async def publish(self, texts: list[str]) -> None:
        for text in texts:
            await self.topic.publish(text, key=text.split()[0])

    async def is_parked(self) -> bool:
        """Return whether the stored record has the key parked, and all other messages handled."""
        groups = await read_groups(self.kv, KEYS)
        return any(key.is_parked and key.waiting == group.state.waiting for group in groups for key in group.stuck)

    async def park(self) -> None:
        await self.publish([*STUCK, *HEALTHY])
        await eventually(self.is_parked)
        assert self.handled == HEALTHY

    async def recover(self, expected: list[str] = STUCK) -> None:
        """End the outage, and check that the key catches up in order and returns to its shard."""
        self.is_down = False
        await retry_now(self.kv, KEYS, "billing", "acme")

        async def has_caught_up() -> bool:
            layout = await existing_layout(self.kv, KEYS, "billing")
            [group] = await read_groups(self.kv, KEYS)
            return not group.state.waiting and not any(shard.parked or shard.tries for shard in layout.shards)

        await eventually(has_caught_up)
        assert [text for text in self.handled if text.startswith("acme")] == expected


@pytest_asyncio.fixture
async def customers(kv: Client, endpoint: str, namespace: str) -> AsyncIterator[Customers]:
    yield Customers(kv, endpoint, namespace)
    await revoke_retry_requests(kv)


@pytest.mark.guarantee
@pytest.mark.parametrize("shards", [1, 3], ids=["takeover", "resharding"])
async def test_parked_key_keeps_its_order_attempts_and_delay_at_the_next_owner(kv, customers, shards):
    async with customers.service():
        await customers.park()
    if shards > 1:
        assert await reshard(kv, await existing_layout(kv, KEYS, "billing"), shards)
    async with customers.service(shards=shards):
        await customers.publish(["later"])
        await eventually(lambda: "later" in customers.handled)
        assert customers.tries == [0]
        await customers.recover()
    assert customers.tries == [0, 1]
    assert customers.handled[:4] == [*HEALTHY, "later"]
    assert len(customers.handled) == 4 + BACKLOG


async def test_keys_that_were_published_in_batches_or_are_large_stop_no_other_key(customers, monkeypatch):
    monkeypatch.setattr(backlog, "WAITING_BYTES", 20_000)
    large = [f"acme{number} {'x' * 10_000}" for number in range(5)]
    await customers.topic.publish_many(STUCK, key="acme")
    await customers.publish([*large, *HEALTHY])
    async with customers.service():
        await eventually(lambda: customers.handled == HEALTHY)
        customers.is_down = False
        await retry_now(customers.kv, KEYS, "billing")
        await eventually(lambda: len(customers.handled) == len(HEALTHY) + BACKLOG + len(large))
    assert [text for text in customers.handled if text in STUCK] == STUCK
    assert set(large) <= set(customers.handled)


async def test_key_whose_handler_hangs_stops_no_other_key(customers, monkeypatch):
    monkeypatch.setattr(backlog, "SLOW_SECONDS", 0.05)
    resume = asyncio.Event()

    async def call(text: str) -> None:
        if text in STUCK:
            await resume.wait()
        customers.handled.append(text)

    async with customers.service(call, concurrency=2):
        await customers.park()
        resume.set()
        await customers.recover()


@pytest.mark.parametrize("how", ["raises", "releases"])
async def test_batch_handler_serves_other_keys_beside_a_parked_one(customers, how):
    async def call(deliveries: list[Delivery]) -> None:
        texts = [delivery.message.text for delivery in deliveries]
        stuck = [delivery for delivery in deliveries if customers.is_down and delivery.message.key == "acme"]
        if stuck and how == "raises":
            raise ConnectionError
        for delivery in stuck:
            await delivery.release(delay=HOUR)
        customers.handled += [text for text in texts if not stuck or text not in STUCK]

    async with customers.service(call, batch=4, retry_delay=0.01):
        await customers.park()
        await customers.recover()


class Placed(BaseModel):
    kind: Literal["placed"] = "placed"
    text: str


async def test_parked_key_skips_the_kinds_that_have_no_handler(customers):
    async def call(event: Placed, delivery: Delivery) -> None:
        await customers.call(event.text, delivery)

    for text in [*STUCK, *HEALTHY]:
        await customers.topic.publish(Placed(text=text).model_dump_json(), key=text.split()[0])
        await customers.topic.publish('{"kind": "viewed"}', key=text.split()[0])
    async with customers.service(call, match="kind"):
        await eventually(customers.is_parked)
        assert customers.handled == HEALTHY
        await customers.recover()


async def test_skip_in_a_paused_group_dead_letters_a_parked_keys_messages_and_resumes_nothing(kv, customers):
    async with customers.service():
        await customers.park()
        await pause_group(kv, KEYS, "billing")
        stored = await customers.topic.messages()
        for message in stored[:2]:
            assert (await skip_message(kv, KEYS, "billing", message.id)).outcome is SkipOutcome.DEAD
        await kv.put(KEYS.skips("billing") + stored[20].id, str(stored[20].offset))
        [group] = await read_groups(kv, KEYS)
        assert (group.failing, group.state.waiting) == (0, BACKLOG - 2)
        await resume_group(kv, KEYS, "billing")
        await customers.recover([*STUCK[2:20], *STUCK[21:]])
    letters = await customers.topic.consume("billing").dead_letters()
    assert [letter.message.text for letter in letters] == [*STUCK[:2], STUCK[20]]


async def test_seek_counts_the_messages_of_a_parked_key_and_ends_the_parking(kv, customers):
    async with customers.service():
        await customers.park()
    middle = (await customers.topic.messages())[20].offset

    assert await seek(kv, KEYS, "billing", middle) == (len(HEALTHY), 20)

    async with customers.service():
        await customers.recover(STUCK[20:])


async def test_trim_deletes_the_handled_messages_behind_a_backlog_of_several_scans(kv, customers, monkeypatch):
    monkeypatch.setattr(trimmer, "SCAN_KEYS", 8)
    monkeypatch.setattr(retention, "SCAN_KEYS", 8)
    async with customers.service() as svc:
        await customers.park()
        trimming = trimmer.Trimmer(kv, KEYS, lambda: None)
        state = await read_state(kv, KEYS)

        assert await retention.trim_handled(trimming, state, await group_progress(kv, KEYS), 1, skips=True) == 2

        assert [message.text for message in await customers.topic.messages()] == [*STUCK, HEALTHY[-1]]
        await customers.recover()
        assert not causes(svc, "messages_lost")
    assert await lost_by_group(kv, KEYS, ["billing"]) == {"billing": 0}


async def test_declared_limit_that_deletes_parked_messages_is_reported_and_counted(kv, customers, monkeypatch):
    monkeypatch.setattr(loss_report, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(loss_report, "SETTLE_SECONDS", 0.01)
    async with customers.service() as svc:
        await customers.park()
        await customers.topic.trim(keep=10 + len(HEALTHY))
        await eventually(lambda: causes(svc, "messages_lost"))
        await customers.recover([STUCK[0], *STUCK[20:]])

        async def is_counted() -> bool:
            return await lost_by_group(kv, KEYS, ["billing"]) == {"billing": 19}

        await eventually(is_counted)


async def test_parked_messages_that_expire_are_estimated_after_a_compaction(kv, customers):
    customers.topic = Topic(kv, "orders", keep_seconds=HOUR)
    async with customers.service():
        await customers.park()
    for lease_id in {item.lease_id for item in await kv.range(KEYS.messages, prefix=True)}:
        await kv.revoke_lease(lease_id)
    await kv.compact((await kv.put("later", "")).revision)

    assert BACKLOG * 0.8 <= (await lost_by_group(kv, KEYS, ["billing"]))["billing"] <= BACKLOG


async def test_release_with_a_delay_uses_no_attempt_and_a_retry_request_ends_only_its_own_keys_delay(kv, customers):
    await customers.publish(["a 1", "b 1", "c 1"])
    async with customers.topic.consume("billing", shards=1, replay=True, max_tries=1) as member:
        released: list[Message] = []
        for _ in range(3):
            delivery = await member.next(SECONDS_MAX)
            with pytest.raises(ValueError, match="delay"):
                await delivery.release(delay=-1)
            await delivery.release(delay=HOUR)
            released.append(delivery.message)

        async def stuck() -> dict[str | None, int]:
            return {key.first.key: key.tries for key in (await read_groups(kv, KEYS))[0].stuck}

        async def all_are_listed() -> bool:
            return await stuck() == {"a": 0, "b": 0, "c": 0}

        await eventually(all_are_listed)
        assert not await retry_now(kv, KEYS, "billing", "another key")
        assert (
            await asyncio.gather(*(retry_now(kv, KEYS, "billing", one) for one in ("a", released[2].id))) == [True] * 2
        )
        again = [await member.next(SECONDS_MAX) for _ in range(2)]
        assert {(delivery.message.text, delivery.tries) for delivery in again} == {("a 1", 0), ("c 1", 0)}
        for delivery in again:
            await delivery.ack()
        assert await stuck() == {"b": 0}


async def test_log_has_the_reason_of_a_nack_but_not_the_key_or_the_payload(customers, caplog):
    async with customers.service():
        await customers.park()
    [logged] = [record.getMessage() for record in caplog.records if "status 503" in record.getMessage()]
    assert "failed on attempt 1" in logged
    assert "acme" not in caplog.text


async def test_resharding_keeps_a_release_apart_from_an_earlier_failure(kv, customers):
    await customers.publish(["a 1"])
    async with customers.topic.consume("billing", shards=1, replay=True) as member:
        await (await member.next(SECONDS_MAX)).nack(delay=0)
        delivery = await member.next(SECONDS_MAX)
        await delivery.release(delay=HOUR)

    assert await reshard(kv, await existing_layout(kv, KEYS, "billing"), 2)

    shards = (await existing_layout(kv, KEYS, "billing")).shards
    assert [one for shard in shards for one in shard.released] == [delivery.message.id]
