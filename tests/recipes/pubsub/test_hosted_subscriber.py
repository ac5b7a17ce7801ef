"""Consumer group members on a lease that outlives them, and with slots that they share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from recipes import Client, Delivery, Service, Topic
from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.dispatcher import UNLIMITED, Dispatcher
from recipes._core.handlers.host import Host
from recipes._core.leases.session_source import SharedSession
from recipes.pubsub.consumer_group.group_subscriber import GroupSubscriber, run_on_host
from recipes.pubsub.keys import TopicKeys
from recipes.testing import EmbeddedNode, FaultProxy, expire_session
from tests.recipes.conftest import Connect
from tests.recipes.unreliable import Deliver, lose_response
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 60
TTL = 600
KEYS_OF_SOLE_MEMBER = 4
"""The member key, the candidacy and two claims."""

KEYS_OF_SOLE_SERVICE = KEYS_OF_SOLE_MEMBER + 1
"""The member of a service also stores its kinds."""


async def ignore(delivery: Delivery) -> None:
    pass


@asynccontextmanager
async def hosting(client: Client, limit: int = UNLIMITED) -> AsyncIterator[Host]:
    shared = SharedSession(client, TTL)
    try:
        yield Host(shared, Dispatcher(limit))
    finally:
        await shared.close()


@asynccontextmanager
async def subscribed(
    host: Host, topic: str, handler: Callable[[Delivery], Awaitable[None]] = ignore
) -> AsyncIterator[asyncio.Task[None]]:
    client = host.shared_session.client
    member = GroupSubscriber(client, TopicKeys(topic), "billing", shards=2, replay=True, ttl=TTL)
    task = asyncio.create_task(run_on_host(member, host, Handler(handler), concurrency=4, drain=TTL))
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def leased_keys(kv: Client, topic: str) -> dict[str, int]:
    found = await kv.range(f"partitions/{topic}@billing/", prefix=True)
    return {item.key: item.create_revision for item in found if item.lease_id}


async def wait_for_keys(kv: Client, topic: str, count: int) -> dict[str, int]:
    found: dict[str, int] = {}

    async def has_count() -> bool:
        nonlocal found
        found = await leased_keys(kv, topic)
        return len(found) == count

    await eventually(has_count)
    return found


async def test_service_subscriptions_share_one_lease(kv: Client, endpoint: str, namespace: str) -> None:
    svc = Service("billing", endpoints=endpoint, namespace=namespace, ttl=TTL)
    for topic in ("orders", "refunds"):
        svc.topic(topic, shards=2)
        svc.subscribe(topic, on_dead_letter=print)(ignore)
    async with svc:
        await wait_for_keys(kv, "orders", KEYS_OF_SOLE_SERVICE)
        await wait_for_keys(kv, "refunds", KEYS_OF_SOLE_SERVICE)
        assert len({item.lease_id for item in await kv.range("", prefix=True)} - {0}) == 1


async def test_stopped_subscription_deletes_only_its_own_keys(kv: Client) -> None:
    async with hosting(kv) as host, subscribed(host, "refunds"):
        others = await wait_for_keys(kv, "refunds", KEYS_OF_SOLE_MEMBER)
        # The second round simulates a restart of the subscription's loop.
        for _ in range(2):
            async with subscribed(host, "orders"):
                await wait_for_keys(kv, "orders", KEYS_OF_SOLE_MEMBER)
            await wait_for_keys(kv, "orders", 0)
        assert await leased_keys(kv, "refunds") == others


@pytest.mark.parametrize("key", ["leader/", "members/", "claims/"])
@pytest.mark.parametrize("arrival", ["before the stop", "after the stop"])
async def test_stopped_subscription_leaves_no_key_of_a_write_with_a_lost_response(
    kv: Client, monkeypatch: pytest.MonkeyPatch, key: str, arrival: str
) -> None:
    tasks: list[asyncio.Task[None]] = []

    async def stop(deliver: Deliver) -> None:
        if arrival == "before the stop":
            await deliver()
        tasks[0].cancel()

    lost = lose_response(monkeypatch, f"orders@billing/{key}".encode(), stop)
    async with hosting(kv) as host:
        async with subscribed(host, "orders") as task:
            tasks.append(task)
            await asyncio.wait([task], timeout=SECONDS)
        await wait_for_keys(kv, "orders", 0)
        if arrival == "after the stop":
            await lost[0]()
        await wait_for_keys(kv, "orders", 0)
        host.shared_session.current.check()


async def test_subscription_stopped_during_an_outage_deletes_its_keys_afterwards(
    kv: Client, endpoint: str, namespace: str
) -> None:
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace, timeout=1) as client,
        hosting(client) as host,
    ):
        async with subscribed(host, "orders"):
            await wait_for_keys(kv, "orders", KEYS_OF_SOLE_MEMBER)
            proxy.cut()
        proxy.restore()
        await wait_for_keys(kv, "orders", 0)
        host.shared_session.current.check()


async def test_every_subscription_recovers_from_a_lost_session(kv: Client) -> None:
    handled: set[str] = set()

    async def handle(delivery: Delivery) -> None:
        handled.add(delivery.message.topic)

    async with hosting(kv) as host, subscribed(host, "orders", handle), subscribed(host, "refunds", handle):
        await wait_for_keys(kv, "orders", KEYS_OF_SOLE_MEMBER)
        await wait_for_keys(kv, "refunds", KEYS_OF_SOLE_MEMBER)
        await expire_session(host.shared_session.current)
        for topic in ("orders", "refunds"):
            await wait_for_keys(kv, topic, KEYS_OF_SOLE_MEMBER)
            await Topic(kv, topic).publish("1")
        await eventually(lambda: len(handled) == 2)


async def test_revoking_one_subscriptions_permission_leaves_other_subscriptions_their_shards() -> None:
    denied = "partitions/orders@billing/"
    with EmbeddedNode() as node:
        async with Client(node.endpoint, timeout=SECONDS) as kv:
            await kv.auth.add_role("app")
            for prefix in ("topics", "partitions/refunds@billing/", denied):
                await kv.auth.grant_permission("app", "readwrite", prefix, prefix=True)
            for name in ("root", "app"):
                await kv.auth.add_user(name, "secret")
                await kv.auth.grant_role(name, name)
            await kv.auth.enable()
        async with (
            Client(node.endpoint, user="root", password="secret", timeout=SECONDS) as root,
            Client(node.endpoint, user="app", password="secret", timeout=SECONDS) as app,
            hosting(app) as host,
            subscribed(host, "refunds"),
        ):
            others = await wait_for_keys(root, "refunds", KEYS_OF_SOLE_MEMBER)
            async with subscribed(host, "orders"):
                await wait_for_keys(root, "orders", KEYS_OF_SOLE_MEMBER)
                first = await host.shared_session.live()
                await root.auth.revoke_permission("app", denied, prefix=True)
            # On a busy machine, the member finishes leaving in the background.
            await eventually(first.lost.is_set)
            lease = await host.shared_session.live()

            async def has_moved() -> bool:
                found = await root.range("partitions/refunds@billing/", prefix=True)
                return {item.lease_id for item in found} == {0, lease.lease_id}

            await eventually(has_moved)
            assert await leased_keys(root, "refunds") == others
            denied_leases = {item.lease_id for item in await root.range(denied, prefix=True)}
            assert lease.lease_id not in denied_leases


async def test_subscriptions_share_concurrency_slots_and_an_idle_one_holds_none(kv: Client) -> None:
    running: list[Delivery] = []
    overlaps: list[int] = []

    async def handle(delivery: Delivery) -> None:
        running.append(delivery)
        await kv.get("anything")
        overlaps.append(len(running))
        running.remove(delivery)

    for topic in ("orders", "refunds"):
        for number in range(10):
            await Topic(kv, topic).publish(str(number))
    async with hosting(kv, limit=1) as host:
        async with subscribed(host, "idle"), subscribed(host, "orders", handle), subscribed(host, "refunds", handle):
            await eventually(lambda: len(overlaps) == 20)
        assert set(overlaps) == {1}
        assert host.dispatcher.running == 0


async def test_draining_member_hands_over_each_shard_when_its_handlers_end(kv: Client, connect: Connect) -> None:
    topic = Topic(kv, "orders")
    finish = asyncio.Event()
    by_first: list[str] = []
    by_second: list[str] = []

    async def slow(delivery: Delivery) -> None:
        by_first.append(delivery.message.text)
        await finish.wait()

    async def quick(delivery: Delivery) -> None:
        by_second.append(delivery.message.text)

    await topic.publish("running", key="f")
    async with hosting(kv) as host, hosting(await connect()) as other, subscribed(host, "orders", slow) as first:
        await eventually(lambda: by_first)
        first.cancel()
        # Only the claim of the shard whose handler is still running remains.
        await wait_for_keys(kv, "orders", 1)
        await topic.publish("same shard", key="f")
        await topic.publish("other shard", key="a")
        async with subscribed(other, "orders", quick):
            await eventually(lambda: by_second == ["other shard"])
            finish.set()
            await eventually(lambda: by_second == ["other shard", "same shard"])
    assert by_first == ["running"]


async def test_group_member_run_started_during_a_drain_rejoins_the_group(kv: Client) -> None:
    topic = Topic(kv, "orders")
    member = topic.consume("billing", shards=2, ttl=TTL)
    started = asyncio.Event()
    finish = asyncio.Event()
    handled: list[object] = []

    async def slow(message: object) -> None:
        started.set()
        await finish.wait()

    async def quick(message: object) -> None:
        handled.append(message)

    await topic.publish("first")
    first = asyncio.create_task(member.run(slow, drain=TTL))
    await started.wait()
    member.stop()
    await wait_for_keys(kv, "orders", 1)
    second = asyncio.create_task(member.run(quick))
    await topic.publish("second")
    finish.set()
    await first
    await eventually(lambda: handled)
    member.stop()
    await second
