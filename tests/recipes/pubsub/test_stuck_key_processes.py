"""A parked key with real processes: a poison message, a restore, and a member of the last release."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from recipes import Client, Topic
from recipes.pubsub.consumer_group.layout import read_layout
from recipes.testing import FaultProxy
from tests.compatibility.released.checkout import LATEST, ROOT, checkout
from tests.recipes.pubsub.groups import KEYS
from tests.support.processes import NodeProcess
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.asyncio]

STUCK = [f"acme-{number}" for number in range(30)]

MEMBER = """
import asyncio, os, sys
from recipes import Delivery, Service
from recipes.pubsub.consumer_group.shard_state import backlog

backlog.LEFT_MAX = 10
svc = Service("billing", endpoints=sys.argv[1], ttl=3)
svc.topic("orders", shards=1)

@svc.subscribe("orders", max_tries=2, replay=True)
async def call(text: str, delivery: Delivery) -> None:
    if text.startswith("acme") and os.path.exists("down"):
        await asyncio.sleep(0.02)
        return await delivery.release()
    if os.path.exists(f"poison-{text}"):
        os._exit(1)
    with open("handled", "a") as file:
        print(text, file=file)

async def main():
    async with svc:
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


class Site:
    """The members' working directory, in which files control the handler."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "down").touch()
        (directory / "handled").touch()

    @contextmanager
    def member(self, endpoint: str, packages: Path = ROOT) -> Iterator[subprocess.Popen[bytes]]:
        """Run a member, and kill it at the end."""
        command = [sys.executable, "-P", "-c", MEMBER, endpoint]
        environ = {**os.environ, "PYTHONPATH": str(packages)}
        with subprocess.Popen(command, env=environ, cwd=self.directory, stdin=subprocess.PIPE) as process:
            try:
                yield process
            finally:
                process.kill()

    @property
    def handled(self) -> list[str]:
        return (self.directory / "handled").read_text().split()

    def first_deliveries(self) -> list[str]:
        return [text for text in dict.fromkeys(self.handled) if text in STUCK]

    async def park(self, kv: Client) -> None:
        for text in [*STUCK, "healthy-1"]:
            last = await Topic(kv, "orders").publish(text, key=text.partition("-")[0])

        async def is_parked() -> bool:
            layout = await read_layout(kv, KEYS, "billing")
            return layout is not None and bool(layout.shards[0].parked) and layout.shards[0].has_handled(last)

        await eventually(is_parked)

    def end_outage(self) -> None:
        (self.directory / "down").unlink()


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.fixture
def server() -> Iterator[NodeProcess]:
    with NodeProcess() as process:
        yield process


async def test_poison_message_in_a_parked_backlog_is_dead_lettered_alone(site, server):
    poison = STUCK[20]
    (site.directory / f"poison-{poison}").touch()
    async with Client(server.endpoint, timeout=SECONDS_MAX) as kv:
        with site.member(server.endpoint) as member:
            await site.park(kv)
            site.end_outage()
            await eventually(lambda: member.poll() is not None)
        crashes = 1
        while STUCK[-1] not in site.handled:
            with site.member(server.endpoint) as member:
                await eventually(lambda member=member: member.poll() is not None or STUCK[-1] in site.handled)
                crashes += member.poll() is not None
            assert crashes <= 3
        letters = await Topic(kv, "orders").consume("billing").dead_letters()
    assert [letter.message.text for letter in letters] == [poison]
    assert site.first_deliveries() == [text for text in STUCK if text != poison]


async def test_last_release_takes_over_a_parked_key_and_repeats_messages_but_loses_none(site, server):
    async with Client(server.endpoint, timeout=SECONDS_MAX) as kv:
        with site.member(server.endpoint) as member:
            await site.park(kv)
            await asyncio.to_thread(member.communicate, timeout=SECONDS_MAX)
    site.end_outage()
    with site.member(server.endpoint, checkout(LATEST)):
        await eventually(lambda: STUCK[-1] in site.handled and site.handled.count("healthy-1") == 2)
    assert [text for text in site.handled if text in STUCK] == STUCK


async def test_restore_brings_back_a_parked_key_with_its_backlog(site, server):
    backup = site.directory / "backup.db"
    async with FaultProxy(server.endpoint) as proxy, Client(server.endpoint, timeout=SECONDS_MAX) as kv:
        with site.member(proxy.endpoint):
            await site.park(kv)
            await kv.maintenance.save_snapshot(backup)
            site.end_outage()
            await eventually(lambda: STUCK[-1] in site.handled)
            with NodeProcess(args=[f"--initial-snapshot={backup}"]) as restored:
                proxy.redirect(restored.endpoint)
                await eventually(lambda: site.handled.count(STUCK[-1]) == 2)
    assert site.handled == ["healthy-1", *STUCK, *STUCK]
