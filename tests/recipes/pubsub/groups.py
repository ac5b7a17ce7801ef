"""Helpers for the tests of the consumer group "billing" of the topic "orders"."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from recipes import Client, GroupSubscriber, Handoff, Service, Topic
from recipes.pubsub.keys import TopicKeys
from tests.recipes.leases import revoke_unannounced
from tests.support.waiting import SECONDS_MAX, eventually

KEYS = TopicKeys("orders")
COUNT = KEYS.shard_count("billing")


def service(endpoint: str, namespace: str, handler: Callable[..., Any], shards: int | None, **options: Any) -> Service:
    svc = Service("billing", endpoints=endpoint, namespace=namespace, ttl=600)
    if shards is not None:
        svc.topic("orders", shards=shards)
    svc.subscribe("orders", **options)(handler)
    return svc


def causes(svc: Service, kind: str) -> list[str]:
    return [problem.cause for problem in svc.health().problems if problem.kind == kind]


async def publish(kv: Client, numbers: range) -> list[int]:
    topic = Topic(kv, "orders")
    return [await topic.publish(str(number), key=f"customer {number % 23}") for number in numbers]


async def take(member: GroupSubscriber, count: int) -> list[int]:
    numbers = []
    for _ in range(count):
        async with await member.next(timeout=SECONDS_MAX) as message:
            numbers.append(int(message.text))
    return numbers


async def wait_for_shards(kv: Client, count: int) -> None:
    """Wait until the group has this many shards, and each is claimed."""

    async def is_running() -> bool:
        stored = await kv.get(COUNT)
        claims = await kv.range(KEYS.partitions("billing") + "claims/", prefix=True)
        return stored is not None and int(stored.value) == len(claims) == count

    await eventually(is_running)


async def commit_prepared(kv: Client, operations: list[Handoff]) -> None:
    """Apply prepared publishes in one txn, and revoke the lease of their receipts, which would outlive the test."""
    await kv.txn(then=operations)
    for lease_id in {receipt.lease_id for receipt in await kv.range("topics.receipts/", prefix=True)}:
        await revoke_unannounced(kv, lease_id)


async def revoke_retry_requests(kv: Client) -> None:
    """Revoke the leases of an operator's requests to end delays, which would outlive the test."""
    stored = await kv.range("topics.groups/", prefix=True)
    for lease_id in {item.lease_id for item in stored if "/controls/retry/" in item.key}:
        await revoke_unannounced(kv, lease_id)
