"""Whose limits apply when a topic's publishers declare different ones, or none."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from recipes import Client, Service, Topic
from recipes._core import metadata
from recipes._core.backlogs import decision
from recipes.pubsub import overdue as _overdue
from recipes.pubsub import retention
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_policy import DEFAULT_POLICY, RetentionPolicy
from recipes.pubsub.retention_state import read_state
from recipes.service.topics import declared_limits, limit_check
from recipes.service.topics.registry import DefaultTopic, TopicDeclaration
from tests.recipes.lock_costs import Costs
from tests.recipes.pubsub.groups import causes
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

KEYS = TopicKeys("orders")


@pytest.fixture
def eager_checks(monkeypatch):
    monkeypatch.setattr(retention, "TRIM_EVERY_MAX", 1)
    monkeypatch.setattr(decision, "HANDLED_BYTES_MAX", 100_000)


@pytest.fixture
def svc(endpoint, namespace, monkeypatch):
    monkeypatch.setattr(declared_limits, "START_SECONDS", 60)
    return Service("shop", endpoints=endpoint, namespace=namespace)


@pytest.fixture
def no_early_checks(monkeypatch):
    """Remove the random head start by which a few publishers check retention with their first message."""
    monkeypatch.setattr(retention, "random", SimpleNamespace(randrange=lambda end: 0, random=lambda: 0))


async def store_handled(kv: Client, value: bytes) -> None:
    """Store 30 messages that the only group does not need."""
    topic = Topic(kv, "orders")
    for _ in range(30):
        await topic.publish(value)
    async with topic.consume("billing", shards=1, replay=False):
        pass


@pytest.mark.usefixtures("eager_checks")
@pytest.mark.parametrize(("size", "kept"), [(10, 31), (9_700, 8)])
async def test_handled_messages_are_trimmed_by_their_mean_size(kv: Client, monkeypatch, size, kept):
    # Sample every message. Their keys are random, so a smaller sample sometimes misses the large one.
    monkeypatch.setattr("recipes._core.backlogs.limit.SAMPLE_BYTES", 10**6)
    await store_handled(kv, bytes(size))
    await DefaultTopic(kv, "orders").publish(bytes(50_000))
    assert (await read_state(kv, KEYS)).messages == kept


@pytest.mark.usefixtures("eager_checks")
@pytest.mark.parametrize(
    "limits", [{"keep_seconds": 600_000}, {"keep_messages": 100_000}, {"keep_messages": None}, {"keep_messages": 2}]
)
async def test_publisher_without_limits_neither_overwrites_declared_ones_nor_trims(kv: Client, svc, limits):
    svc.topic("orders", **limits)
    async with svc:
        declared = await kv.get(KEYS.policy)
    await store_handled(kv, bytes(10_000))
    await DefaultTopic(kv, "orders").publish(bytes(50_000))
    state = await read_state(kv, KEYS)
    assert (state.messages, state.policy_revision) == (31, declared.mod_revision)


async def test_publisher_without_limits_keeps_a_higher_declared_count():
    assert RetentionPolicy.of(10**6, None, None).for_undeclared().keep_messages == 10**6


@pytest.mark.usefixtures("eager_checks")
async def test_publisher_without_limits_bounds_a_topic_that_has_no_count(kv: Client):
    await Topic(kv, "orders", keep_messages=None, keep_bytes=300).publish("x")
    await store_handled(kv, bytes(100))
    assert (await read_state(kv, KEYS)).messages == 3


async def test_running_service_restores_and_enforces_its_limits_without_publishing(kv: Client, svc, monkeypatch):
    monkeypatch.setattr(declared_limits, "INTERVAL_SECONDS", 0.02)
    svc.topic("orders", keep_messages=2)

    async def are_applied():
        state = await read_state(kv, KEYS)
        return state.messages == state.policy.keep_messages == 2

    async with svc:
        await store_handled(kv, b"x")
        await kv.put(KEYS.policy, DEFAULT_POLICY.encode())
        await eventually(are_applied)


@pytest.mark.parametrize("limits", [{}, {"keep_messages": 10}, {"keep_bytes": 10_000}])
async def test_first_publish_to_a_new_topic_takes_at_most_two_requests(svc, monkeypatch, no_early_checks, limits):
    svc.topic("user.", prefix=True, **limits)
    async with svc:
        await svc.publish("user.1", "connects")
        costs = Costs(monkeypatch, svc.client)
        await svc.publish("user.2", "hi")
        assert 1 <= costs.requests.total() <= 2


async def test_first_publish_of_a_connection_takes_two_requests(kv: Client, monkeypatch, no_early_checks):
    costs = Costs(monkeypatch, kv)
    await DefaultTopic(kv, "orders").publish("hi")
    assert costs.requests.total() == 2


async def test_publisher_without_limits_follows_a_raised_age_before_its_next_check(kv: Client, monkeypatch):
    await Topic(kv, "orders", keep_messages=None, keep_seconds=600).publish("declared")
    undeclared = DefaultTopic(kv, "orders")
    await undeclared.publish("adopts the age")
    await undeclared.publish("short-lived")
    await Topic(kv, "orders", keep_messages=None, keep_seconds=86_400).publish("raised")
    monkeypatch.setattr(retention, "ADOPTED_SECONDS", 0)
    await undeclared.publish("long-lived")
    leases = {item.text: item.lease_id for item in await kv.range(KEYS.messages, prefix=True)}
    for lease_id in set(leases.values()) - {0}:
        await kv.revoke_lease(lease_id)
    assert leases["short-lived"]
    assert leases["long-lived"] not in (0, leases["short-lived"])


async def test_too_many_shards_are_rejected_at_the_declaration(svc):
    with pytest.raises(ValueError, match="shards=5000: expected an integer from 1 to 4096"):
        svc.topic("orders", shards=5000)


async def messages_of(kv: Client, topic: str) -> list[str]:
    return [message.text for message in await Topic(kv, topic).messages()]


async def ignore(message: bytes) -> None:
    pass


@pytest.fixture
def frequent_checks(monkeypatch):
    monkeypatch.setattr(declared_limits, "INTERVAL_SECONDS", 0.05)


@pytest.mark.usefixtures("frequent_checks")
async def test_declared_age_applies_to_the_messages_of_a_publisher_that_declares_nothing(kv: Client, svc, monkeypatch):
    topic = Topic(kv, "orders")
    with monkeypatch.context() as earlier:
        earlier.setattr(metadata, "now_ms", lambda: int(time.time() - 7200) * 1000)
        await topic.publish("without a time", id="own")
        await topic.publish_many(["old"] * 40)
    await topic.publish("young")
    svc.topic("orders", keep_seconds=3600)

    async def is_trimmed():
        return await messages_of(kv, "orders") == ["young"]

    async with svc:
        await eventually(is_trimmed)


async def test_message_without_a_time_is_overdue_once_it_was_seen_for_long_enough(kv: Client, monkeypatch):
    offset = await Topic(kv, "orders").publish("without a time", id="own")
    overdue = _overdue.OverdueMessages(kv, KEYS, 3600)
    assert [await overdue.through() for _ in range(2)] == [0, 0]
    later = _overdue.now() + 3600
    monkeypatch.setattr(_overdue, "now", lambda: later)
    assert await overdue.through() == offset


@pytest.mark.usefixtures("eager_checks")
async def test_prefix_of_a_subscriber_protects_its_topic_from_the_start(kv: Client, svc):
    svc.topic("ord", prefix=True, keep_messages=None)
    svc.subscribe("orders")(ignore)
    async with svc:
        pass
    await Topic(kv, "orders").consume("shop").delete()
    await store_handled(kv, bytes(10_000))
    await DefaultTopic(kv, "orders").publish(bytes(50_000))
    assert (await read_state(kv, KEYS)).messages == 31


@pytest.mark.usefixtures("frequent_checks")
async def test_prefix_limits_reach_the_topics_of_other_publishers_except_those_with_their_own(kv, svc, monkeypatch):
    monkeypatch.setattr(declared_limits, "PREFIX_TOPICS_MAX", 2)
    await Topic(kv, "room.0", keep_messages=50).publish_many(["kept"] * 3)
    for name in ("room.0", "room.1", "room.2", "room.3"):
        for text in "ab":
            await Topic(kv, name).publish(text)
    svc.topic("room.", prefix=True, keep_messages=1)

    async def are_trimmed():
        return [await messages_of(kv, f"room.{number}") for number in (1, 2, 3)] == [["b"]] * 3

    async with svc:
        await eventually(are_trimmed)
        assert causes(svc, "retention_behind")
    assert len(await messages_of(kv, "room.0")) == 5


async def test_prefix_that_yields_to_a_consumed_topics_own_limits_is_a_problem(kv: Client, svc):
    await Topic(kv, "orders", keep_messages=50).publish("declared")
    svc.topic("ord", prefix=True, keep_messages=1)
    svc.subscribe("orders")(ignore)
    async with svc:
        assert "the limits of the prefix 'ord' do not apply" in causes(svc, "retention_conflict")[0]
    assert (await read_state(kv, KEYS)).policy.keep_messages == 50


async def test_limits_that_stay_overwritten_for_longer_than_a_deploy_are_a_problem(kv: Client, monkeypatch):
    problems = limit_check.LimitProblems(kv, "topic 'orders'")
    declaration = TopicDeclaration("orders", False, RetentionPolicy.of(None, None, None), 8)
    check = limit_check.LimitCheck(kv, "orders", declaration, problems, is_named=True)
    reported = []
    for minute in range(5):
        monkeypatch.setattr(limit_check, "now", lambda minute=minute: 60.0 * minute)
        await check.run()
        reported.append(problems._conflict.is_active)
        await kv.put(KEYS.policy, RetentionPolicy.of(10, None, None).encode())
    assert reported == [False, False, False, False, True]


async def test_own_limits_of_a_topic_keep_the_shards_of_its_prefix(svc):
    svc.topic("eu.", prefix=True, shards=32)
    svc.topic("eu.orders", keep_messages=10)
    svc.topic("eu.refunds", shards=8)
    svc.topic("orders", keep_messages=10)
    names = ("eu.orders", "eu.refunds", "orders", "other")
    assert [svc._topics.shards_of(name) for name in names] == [32, 8, 8, None]
