"""A cluster is restored from a backup that was taken under load, and the recipes' clients go on with it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from recipes import Cache, Client, Lock, Message, Topic
from recipes.testing import FaultProxy
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes]

SECONDS = 60


async def test_client_caches_and_consumer_groups_resume_after_the_cluster_is_restored_from_backup(
    tmp_path: Path,
) -> None:
    snapshot = tmp_path / "backup.db"
    old = NodeProcess()
    handled: set[str] = set()
    published = 0

    async def handle(message: Message) -> None:
        handled.add(message.text)

    async def publish(kv: Client) -> None:
        nonlocal published
        while True:
            await Topic(kv, "orders").publish(str(published))
            await kv.put(f"app/{published % 50}", str(published))
            published += 1

    with old:
        async with (
            FaultProxy(old.endpoint) as proxy,
            Client(old.endpoint) as before,
            Client(proxy.endpoint) as kv,
            Cache(kv, "app") as cache,
            asyncio.timeout(4 * SECONDS),
        ):
            group = asyncio.create_task(Topic(kv, "orders").consume("billing", shards=2, ttl=5).run(handle))
            publishing = asyncio.create_task(publish(before))
            kept = Lock(kv, "kept", ttl=15, on_lost="event")
            kept_held = await kept.acquire()
            kept_token = kept_held.fencing_token
            while len(handled) < 100:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await before.maintenance.save_snapshot(snapshot)
            late = Lock(kv, "late", ttl=60, on_lost="event")
            late_held = await late.acquire()
            while len(handled) < published - 20 or published < 300:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            publishing.cancel()
            await asyncio.wait([publishing])
            old.kill()
            with NodeProcess(args=[f"--initial-snapshot={snapshot}"]) as new:
                proxy.redirect(new.endpoint)
                async with Client(new.endpoint, timeout=30) as after:
                    # A lock that was acquired after the backup is lost, and its next holder gets a higher fencing
                    # token.
                    await asyncio.wait_for(late_held.lost.wait(), SECONDS)
                    async with Lock(after, "late") as next_held:
                        assert next_held.fencing_token > late_held.fencing_token > kept_token
                    # A lock that was held during the backup is lost too, but stays taken until its lease has expired.
                    assert await Lock(after, "kept").try_acquire() is None
                    await asyncio.wait_for(kept_held.lost.wait(), SECONDS)
                    async with Lock(after, "kept") as next_held:
                        assert next_held.fencing_token > kept_token
                    # The cache shows the contents of the restored store.
                    await after.put("app/new", "x")
                    await cache.wait_for(lambda cache: "app/new" in cache, timeout=SECONDS)
                    assert {key: cache[key].value for key in cache} == {
                        item.key: item.value async for item in after.scan("app/")
                    }
                    # The consumer group handles the messages that are published after the restore.
                    for number in range(20):
                        await Topic(after, "orders").publish(f"new {number}")
                    while not {f"new {number}" for number in range(20)} <= handled:  # noqa: ASYNC110
                        await asyncio.sleep(0.01)
                    group.cancel()
                    await asyncio.wait([group])
