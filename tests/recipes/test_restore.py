"""What sessions, subscribers and publishers do when the store is restored, moved or only restarted under them."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import pytest
import pytest_asyncio

from recipes import Client, Message, Resync, Service, Session, SessionState, Topic
from recipes.client.internals import store_mark
from recipes.client.lease_clock import now
from recipes.pubsub import client_state
from recipes.testing import FaultProxy
from tests.recipes.pubsub.reading import erased_topics
from tests.support.etcd import OLD, GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes]

TTL = 120


class Site:
    """A server behind an address that stays when the server is replaced."""

    def __init__(self, stack: ExitStack, server: NodeProcess, proxy: FaultProxy, directory: Path) -> None:
        self._stack = stack
        self._proxy = proxy
        self._backup = directory / "backup.db"
        self.server = server

    def client(self) -> Client:
        return Client(self._proxy.endpoint, timeout=SECONDS_MAX)

    async def back_up(self) -> None:
        async with self.client() as kv:
            await kv.maintenance.save_snapshot(self._backup)

    async def restore(self) -> None:
        restored = NodeProcess(args=[f"--initial-snapshot={self._backup}"])
        self.server = await asyncio.to_thread(self._stack.enter_context, restored)
        self._proxy.redirect(self.server.endpoint)


@pytest_asyncio.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    with ExitStack() as stack:
        server = stack.enter_context(NodeProcess())
        async with FaultProxy(server.endpoint) as proxy:
            yield Site(stack, server, proxy, tmp_path)


@pytest.fixture(params=["kvserver", "etcd"])
def server(request: pytest.FixtureRequest) -> Iterator[ServerProcess]:
    with (NodeProcess if request.param == "kvserver" else GenuineEtcd)() as process:
        yield process


async def is_lost_at_next_renewal(session: Session) -> bool:
    """Renew a session until it is lost, or until a server has answered twice."""
    clock = session._clock
    for _ in range(2):
        sent_at = now()
        await eventually(
            lambda sent_at=sent_at: session.probe() or session.lost.is_set() or clock.acknowledged_at >= sent_at
        )
    return session.state is SessionState.LOST


async def test_restore_ends_a_session_but_leaves_its_keys_until_the_lease_expires(site: Site) -> None:
    async with site.client() as kv, Session(kv, ttl=TTL) as session:
        await kv.put("released", "", lease=session)
        await site.back_up()
        await kv.delete("released")
        await site.restore()
        assert await is_lost_at_next_renewal(session)
        assert "restored from a backup" in session.loss
    async with site.client() as kv:
        assert await kv.get("released") is not None


async def test_restart_ends_no_session_but_an_older_copy_of_the_disk_does(
    server: ServerProcess, tmp_path: Path
) -> None:
    """The copy has the same cluster ID and a lower revision, like an etcd that was restored without a bump."""
    async with Client(server.endpoint, timeout=SECONDS_MAX) as kv, Session(kv, ttl=TTL) as session:
        topic = Topic(kv, "orders")
        await kv.put("held", "", lease=session)
        async with topic.subscribe() as subscriber:
            await topic.publish("kept")
            await asyncio.to_thread(server.stop)
            shutil.copytree(server.data_dir, tmp_path / "copy")
            await asyncio.to_thread(server.start)
            for _ in range(3):
                await topic.publish("erased")
            assert [type(await subscriber.next(SECONDS_MAX)) for _ in range(4)] == [Message] * 4
        assert not await is_lost_at_next_renewal(session)
        assert await erased_topics(kv) == []

        await asyncio.to_thread(server.stop)
        shutil.rmtree(server.data_dir)
        shutil.move(tmp_path / "copy", server.data_dir)
        await asyncio.to_thread(server.start)
        await eventually(lambda: session.probe() or session.lost.is_set())
        assert "restored from a backup" in session.loss
        await topic.publish("after")
        assert await erased_topics(kv) == ["topic 'orders'"]


async def test_etcd_that_keeps_its_cluster_id_is_recognized_by_its_bumped_revision(tmp_path: Path) -> None:
    if newest() is OLD:
        pytest.skip("etcdutl 3.5.1 cannot bump the revision")
    backup = tmp_path / "backup.db"
    with GenuineEtcd(release=newest()) as etcd:
        async with Client(etcd.endpoint, timeout=SECONDS_MAX) as kv, Session(kv, ttl=TTL) as session:
            topic = Topic(kv, "orders")
            await kv.maintenance.save_snapshot(backup)
            offset = await topic.publish("erased")
            cluster_id = store_mark(await kv.range("any")).cluster_id
            async with topic.subscribe(replay=True) as subscriber:
                assert (await subscriber.next(SECONDS_MAX)).offset == offset
                await asyncio.to_thread(restore_in_place, etcd, backup)
                assert isinstance(await subscriber.next(SECONDS_MAX), Resync)
            assert store_mark(await kv.range("any")).cluster_id == cluster_id
            assert await is_lost_at_next_renewal(session)
            await topic.publish("after")
            assert await erased_topics(kv) == ["topic 'orders'"]


def restore_in_place(etcd: GenuineEtcd, backup: Path) -> None:
    etcd.kill()
    shutil.rmtree(etcd.data_dir)
    own_flags = [flag for flag in etcd.command() if flag.startswith(("--data-dir", "--initial-"))]
    command = [newest().etcdutl, "snapshot", "restore", backup, "--bump-revision=1000000000", "--mark-compacted"]
    subprocess.run([*command, *own_flags], check=True, capture_output=True)
    etcd.start()


async def test_subscriber_gets_one_gap_for_each_restore_of_one_backup_and_no_message_twice(site: Site) -> None:
    async with site.client() as kv, Topic(kv, "seats").subscribe() as subscriber:
        topic = Topic(kv, "seats")
        await site.back_up()
        await topic.publish("first")
        assert (await subscriber.next(SECONDS_MAX)).text == "first"
        for text in ("second", "third"):
            await site.restore()
            offset = await topic.publish(text)
            gap = await subscriber.next(SECONDS_MAX)
            assert isinstance(gap, Resync)
            assert gap.after <= gap.trimmed < offset
            assert (await subscriber.next(SECONDS_MAX)).text == text


async def test_running_subscriber_gets_one_gap_which_resuming_does_not_repeat(site: Site) -> None:
    """It cannot tell this move by snapshot from a restore that has erased messages which never reached it."""
    async with site.client() as kv, AsyncExitStack() as stack:
        topics = {name: Topic(kv, name) for name in ("read", "trimmed", "quiet")}
        subscribers = {name: await stack.enter_async_context(topic.subscribe()) for name, topic in topics.items()}
        for name in ("read", "trimmed"):
            await topics[name].publish("before")
            assert (await subscribers[name].next(SECONDS_MAX)).text == "before"
        await topics["trimmed"].trim(keep=0)
        await site.back_up()
        await site.restore()
        for name, topic in topics.items():
            assert isinstance(await subscribers[name].next(SECONDS_MAX), Resync)
            saved = subscribers[name].offset
            await topic.publish("after")
            assert (await subscribers[name].next(SECONDS_MAX)).text == "after"
            async with topic.subscribe(after=saved) as resumed:
                assert (await resumed.next(SECONDS_MAX)).text == "after"


async def test_broadcast_gets_a_gap_for_a_message_that_was_erased_before_it_arrived(site: Site) -> None:
    gaps: list[Resync] = []
    async with site.client() as kv:
        svc = Service("gateway", endpoints=[str(endpoint) for endpoint in kv.endpoints], ttl=TTL)
        seen = []

        @svc.subscribe("seats", broadcast=True, on_gap=lambda gap: gaps.append(gap), timeout=SECONDS_MAX)
        async def note(change: str) -> None:
            seen.append(change)

        async with svc:
            await svc.publish("seats", "first")
            await eventually(lambda: seen)
            await site.back_up()
            old = site.server
            await site.restore()
            async with Client(old.endpoint) as unreachable:
                await Topic(unreachable, "seats").publish("missed")
            await svc.publish("seats", "later")
            await eventually(lambda: "later" in seen)
    assert (seen, len(gaps)) == (["first", "later"], 1)


async def test_saved_offset_is_a_gap_only_if_the_backup_does_not_reach_it(site: Site) -> None:
    async with site.client() as kv:
        trimmed = await Topic(kv, "trimmed").publish("old")
        await Topic(kv, "trimmed").trim(keep=0)
        kept = await Topic(kv, "seats").publish("kept")
        await site.back_up()
        erased = await Topic(kv, "seats").publish("erased")
    await site.restore()
    async with site.client() as kv:
        for name in ("seats", "trimmed"):
            await Topic(kv, name).publish("later")
        for name, offset, kind in (("seats", kept, Message), ("trimmed", trimmed, Message), ("seats", erased, Resync)):
            async with Topic(kv, name).subscribe(after=offset) as subscriber:
                assert type(await subscriber.next(SECONDS_MAX)) is kind


@pytest.mark.parametrize("has_watch", [False, True], ids=["at its next publish", "through its watch"])
async def test_publisher_reports_only_the_topics_with_erased_messages(site: Site, has_watch: bool) -> None:
    async with site.client() as kv, kv.watch("other") as events:
        await events.started()
        if not has_watch:
            await events.close()
        await Topic(kv, "deleted").publish("")
        await Topic(kv, "deleted").delete()
        for name in ("kept", "orders", "trimmed"):
            await Topic(kv, name).publish("")
        await Topic(kv, "trimmed").trim(keep=0)
        await site.back_up()
        await Topic(kv, "orders").publish("")
        await Topic(kv.namespaced("tenant/"), "new").publish("")
        await Topic(kv, "orders").publish("")
        await site.restore()
        if has_watch:
            await eventually(lambda: erased_topics(kv))
        else:
            await Topic(kv, "orders").publish("")
        assert await erased_topics(kv) == ["topic 'new'", "topic 'orders'"]


async def test_topic_that_outlives_its_connection_still_reports_erased_messages(site: Site) -> None:
    kv = Service("shop", endpoints=[str(endpoint) for endpoint in site.client().endpoints]).client
    topic = Topic(kv, "orders")
    await topic.publish("kept")
    await kv.close()
    try:
        await site.back_up()
        await topic.publish("erased")
        await site.restore()
        await Topic(kv, "other").publish("after")
        assert await erased_topics(kv) == ["topic 'orders'"]
    finally:
        await kv.close()


async def test_move_by_snapshot_is_no_loss_for_a_publisher_or_a_consumer_group(site: Site) -> None:
    handled = []

    async def handle(message: Message) -> None:
        handled.append(message.text)

    async with site.client() as kv:
        topic = Topic(kv, "orders")
        await topic.publish("before")
        await site.back_up()
        await site.restore()
        await topic.publish("after")
        group = topic.consume("billing", shards=1, replay=True)
        running = asyncio.create_task(group.run(handle))
        await eventually(lambda: len(handled) == 2)
        running.cancel()
        await asyncio.wait([running])
        assert (handled, group.last_gap, await erased_topics(kv)) == (["before", "after"], None, [])


async def test_publisher_remembers_a_bounded_number_of_topics(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_state, "TOPICS_MAX", 10)
    async with site.client() as kv:
        await site.back_up()
        for name in "abcdefghijkl":
            await Topic(kv, name).publish("")
        await site.restore()
        await Topic(kv, "next").publish("")
        assert await erased_topics(kv) == [f"topic {name!r}" for name in "cdefghijkl"]
