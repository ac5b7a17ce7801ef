"""Topics on a store whose space is used up: trimming makes room, and consumer groups wait for it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from recipes import Client, ClientError, Message, Resync, Topic
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes]

SECONDS = 60
ARGS = ["--unsafe-no-fsync", "--quota-backend-bytes", str(4 * 1024 * 1024)]


@pytest.fixture(params=["etcd", "kvserver"])
def small(request: pytest.FixtureRequest) -> Iterator[str]:
    """The endpoint of a server with little space."""
    with GenuineEtcd(release=newest(), args=ARGS) if request.param == "etcd" else NodeProcess(args=ARGS) as process:
        yield process.endpoint


async def test_topic_trim_frees_a_full_store_and_a_waiting_group_resumes(
    small: str, caplog: pytest.LogCaptureFixture
) -> None:
    handled: asyncio.Queue[Message] = asyncio.Queue()
    async with Client(small, timeout=SECONDS) as kv:
        topic = Topic(kv, "orders", keep_messages=None)
        await Topic(kv, "audit").publish("waiting")
        await Topic(kv, "obsolete").publish("x")
        first = await topic.publish("first")
        with pytest.raises(ClientError, match="space exceeded"):
            while True:
                await topic.publish("x" * 100_000)
        member = Topic(kv, "audit").consume("archive")
        running = asyncio.create_task(member.run(handled.put))
        async with asyncio.timeout(SECONDS):
            while handled.empty() and "space exceeded" not in caplog.text:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        *trimmed, kept = await topic.messages()
        assert await topic.trim(keep=1) == len(trimmed)
        assert await topic.messages() == [kept]
        assert await Topic(kv, "obsolete").delete() >= 1
        await kv.compact((await kv.range("x")).revision, physical=True)
        await kv.maintenance.defragment()
        for alarm in await kv.maintenance.alarms():
            await kv.maintenance.disarm(alarm)

        assert (await asyncio.wait_for(handled.get(), SECONDS)).text == "waiting"
        member.stop()
        await running
        await topic.publish("after")
        async with topic.subscribe(after=first) as late:
            assert await late.next(SECONDS) == Resync(first, trimmed[-1].offset)
