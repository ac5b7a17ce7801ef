"""Topics work with the roles that ``grant-service`` derives, and the grants that errors advise are sufficient."""

from __future__ import annotations

import asyncio
import re
import sys
from types import SimpleNamespace

import pytest

from recipes import Client, ClientError, ConfigInvalidError, HotConfig, Service, Topic, TopicFullError
from recipes._core.store_quota import store_space
from recipes.ctl.inventory.backlogs.topics import lost_by_group
from recipes.ctl.inventory.service_grants import grants_for
from recipes.pubsub.consumer_group import shard
from recipes.pubsub.consumer_group.losses.expired_messages import fold_expired
from recipes.pubsub.keys import CONSUMER_GROUPS, TopicKeys
from recipes.service.internals import recipe_uses
from recipes.service.recipe_use import RecipeUse
from recipes.service.topics import broadcast, declared_limits
from tests.recipes.ctl.inventory.guarded_cluster import cluster  # noqa: F401
from tests.recipes.pubsub.small_topics import CAPACITY, create_group, fill, payload, shrink_topics
from tests.support.waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.fixture
def service_of(cluster, monkeypatch):  # noqa: F811
    """Returns a service that logs in as a new user with an empty role."""

    def create(name):
        cluster.run(f"role add {name}")
        cluster.add_user(name)
        monkeypatch.setenv("KVCTL_USER", f"{name}:pw")
        monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
        return Service(name, endpoints=cluster.endpoint), Client(
            cluster.endpoint, user="root", password="pw", timeout=60
        )

    monkeypatch.setattr(broadcast, "START_SECONDS", 60)
    return lambda name: asyncio.to_thread(create, name)


async def grant(root, svc):
    for needed, _ in grants_for(recipe_uses(svc), b""):
        await root.auth.grant_permission(svc.name, needed.access, needed.key, range_end=needed.range_end or None)


async def test_prefix_role_covers_only_the_declared_prefixes(service_of, caplog):
    svc, root = await service_of("chat")
    heard = []
    svc.topic("user.", prefix=True, keep_messages=1, keep_seconds=600)
    svc.subscribe("room.", prefix=True, broadcast=True)(lambda text: heard.append(text))
    async with root:
        await grant(root, svc)
        async with svc:
            for topic in ["user.1", "user.2"] * 2:
                await svc.publish(topic, "hi")
            await Topic(root, "room.1").publish("hi")
            await eventually(lambda: heard)
            assert "denied" not in caplog.text
            for topic in ("room.1", "users"):
                with pytest.raises(ClientError, match="permission denied"):
                    await svc.publish(topic, "hi")
        assert len(await Topic(root, "user.2").messages()) == 1


async def test_subscriber_role_counts_its_expired_messages_once(service_of):
    svc, root = await service_of("billing")
    svc.subscribe("orders")(lambda text: None)
    keys = TopicKeys("orders")
    async with root:
        await grant(root, svc)
        topic = Topic(root, "orders", keep_seconds=600)
        async with topic.consume("billing"):
            pass
        await topic.publish_many(["a", "b", "c"])
        await root.revoke_lease((await root.range(keys.messages, prefix=True)).first.lease_id)
        async with svc:
            await eventually(lambda: root.get(keys.lost("billing")))
        await fold_expired(root, keys)
        assert await lost_by_group(root, keys, ["billing"]) == {"billing": 3}


async def test_limits_that_cannot_be_recorded_are_a_problem_until_the_role_is_granted_again(service_of, monkeypatch):
    monkeypatch.setattr(declared_limits, "INTERVAL_SECONDS", 0.05)
    svc, root = await service_of("audit")
    svc.subscribe("events")(lambda text: None)
    async with root:
        await grant(root, svc)
        svc.topic("events", keep_seconds=600)
        async with svc:
            await eventually(lambda: "retention_denied" in [one.kind for one in svc.health().problems])
            await grant(root, svc)
            await eventually(lambda: not svc.health().problems)
        assert await root.get(TopicKeys("events").policy)


async def test_unreadable_retried_dead_letters_are_a_problem_until_the_role_may_read_them(service_of, monkeypatch):
    monkeypatch.setattr(shard, "DENIED_RETRY_SECONDS", 0.05)
    svc, root = await service_of("mailer")
    heard = []
    svc.subscribe("mails")(lambda text: heard.append(text))
    async with root:
        await Topic(root, "mails").publish("hi")
        async with Topic(root, "mails").consume("mailer", shards=1) as member:
            await (await member.next(60)).reject()
        await member.retry()
        for needed, _ in grants_for(recipe_uses(svc), b""):
            if not needed.key.startswith(b"topics.revived/"):
                await root.auth.grant_permission(
                    svc.name, needed.access, needed.key, range_end=needed.range_end or None
                )
        async with svc:
            await eventually(lambda: svc.health().problems)
            (problem,) = svc.health().problems
            assert problem.kind == "dead_letters_denied"
            await root.auth.grant_permission(svc.name, "readwrite", problem.remedy.split()[-1], prefix=True)
            await eventually(lambda: heard == ["hi"] and not svc.health().problems)


async def test_limits_that_a_subscriber_may_not_enforce_are_a_problem_until_it_may_publish(service_of, monkeypatch):
    monkeypatch.setattr(declared_limits, "INTERVAL_SECONDS", 0.05)
    svc, root = await service_of("archive")
    svc.subscribe("visits")(lambda text: None)
    svc.topic("visits", keep_seconds=0.1)

    def remedies():
        return [one.remedy for one in svc.health().problems if one.kind == "retention_denied"]

    async def is_trimmed():
        return not await Topic(root, "visits").messages() and not remedies()

    async with root:
        await grant(root, svc)
        await Topic(root, "visits").publish("/home")
        async with svc:
            await eventually(remedies)
            assert remedies()[0].endswith("--publish visits")
            for needed, _ in grants_for([RecipeUse("publish", "visits")], b""):
                await root.auth.grant_permission(
                    svc.name, needed.access, needed.key, range_end=needed.range_end or None
                )
            await eventually(is_trimmed)


@pytest.mark.parametrize(("name", "prefix"), [("room.", True), ("room.1", False)])
async def test_read_only_role_can_follow_its_topics_and_nothing_else(service_of, caplog, name, prefix):
    svc, root = await service_of(f"viewer-{prefix}")
    svc.topic(name, prefix=prefix, read_only=True)
    async with root:
        await grant(root, svc)
        offset = await Topic(root, "room.1").publish("stored")
        async with svc:
            async with Topic(svc.client, "room.1").subscribe(after=offset - 1) as subscriber:
                assert (await subscriber.next(60)).text == "stored"
                await Topic(root, "room.1").publish("new")
                assert (await subscriber.next(60)).text == "new"
            assert "denied" not in caplog.text
            with pytest.raises(ClientError, match="permission denied"):
                await svc.publish("room.1", "hi")
            with pytest.raises(ClientError, match="permission denied"):
                await Topic(svc.client, "rooms").subscribe(replay=True).next(60)


async def test_publisher_role_trims_a_topic_without_groups_and_is_refused_by_a_full_one(service_of, monkeypatch):
    shrink_topics(monkeypatch)
    svc, root = await service_of("shop")
    svc.topic("purchases")
    svc.topic("views")
    async with root:
        await grant(root, svc)
        await create_group(Topic(root, "purchases"))
        async with svc:
            assert (await store_space(svc.client)).quota == (await root.maintenance.status()).db_size_quota_bytes
            for number in range(2 * CAPACITY):
                await svc.publish("views", payload(number))
            with pytest.raises(TopicFullError, match="group 'billing'"):
                for number in range(2 * CAPACITY):
                    await svc.publish("purchases", payload(number))
        assert len(await Topic(root, "views").messages()) < CAPACITY
        assert len(await Topic(root, "purchases").messages()) == number


async def test_advised_grant_reopens_a_topic_whose_publisher_may_not_read_the_groups(cluster, service_of, monkeypatch):  # noqa: F811
    shrink_topics(monkeypatch)
    svc, root = await service_of("writer")
    monkeypatch.setitem(sys.modules, "writer_service", SimpleNamespace(svc=svc))
    async with root:
        for needed, _ in grants_for([RecipeUse("publish", "notes")], b""):
            if not needed.key.startswith(CONSUMER_GROUPS.encode()):
                await root.auth.grant_permission(
                    "writer", needed.access, needed.key, range_end=needed.range_end or None
                )
    async with Client(cluster.endpoint, user="writer", password="pw", timeout=60) as kv:
        topic = Topic(kv, "notes")
        await fill(topic)
        with pytest.raises(TopicFullError, match="may not read") as caught:
            await topic.publish(payload(0))
        advice = re.search(r"`kvctl (.*?)`", str(caught.value))[1]
        await asyncio.to_thread(cluster.run, advice.replace("ROLE MODULE:NAME", "writer writer_service:svc"))
        for number in range(2 * CAPACITY):
            await topic.publish(payload(number))


async def test_advised_grant_lets_a_reader_restart_after_a_bad_first_edit(cluster, service_of):  # noqa: F811
    _, root = await service_of("reader")
    await asyncio.to_thread(cluster.run, "role grant-recipe reader config shop/")

    async def restart_after_bad_edit(*, may_report):
        config = HotConfig(kv, "shop/prices", model=dict, default={"tea": 3})
        async with config:
            await root.put("shop/prices", "[")
            await config.wait_refused()
            if may_report:
                await eventually(config.store.refusals)
        async with config:
            return config.current

    async with root, Client(cluster.endpoint, user="reader", password="pw", timeout=60) as kv:
        with pytest.raises(ConfigInvalidError) as caught:
            await restart_after_bad_edit(may_report=False)
        advice = re.search(r"needs `kvctl (.*?)`", "\n".join(caught.value.__notes__))[1]
        await asyncio.to_thread(cluster.run, advice.replace("ROLE", "reader"))
        await root.delete("shop/prices")
        assert await restart_after_bad_edit(may_report=True) == {"tea": 3}
