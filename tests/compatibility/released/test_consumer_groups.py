"""Members of an earlier release and of this one share a consumer group, whichever of them is the assignor."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from recipes.primitives.partitioner.rebalancing import Assignment
from recipes.sync import Client, Topic
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import LATEST, ROOT, checkout
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

BASE = "partitions/orders@shop/"
SHARDS = 2
KEYS = ("f", "a")
"""An ordering key for each shard."""

PROGRAM = f"""
import asyncio, os, sys
from recipes import Client, Topic

async def main():
    async with Client(sys.argv[1], timeout=60) as kv:
        async def handle(message):
            await kv.put("handled/" + message.text, str(os.getpid()))

        member = Topic(kv, "orders").consume("shop", shards={SHARDS}, ttl=600)
        running = asyncio.create_task(member.run(handle))
        await asyncio.to_thread(sys.stdin.read)
        member.stop()
        await running

asyncio.run(main())
"""


@contextmanager
def instance(packages: Path, endpoint: str, program: str = PROGRAM) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-P", "-c", program, endpoint]
    with subprocess.Popen(command, env={**os.environ, "PYTHONPATH": str(packages)}, stdin=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def check_balanced(kv: Client, members: int) -> None:
    """Wait until as many live members as possible own a shard, and check that each handles its messages."""

    def is_balanced() -> bool:
        live = {item.key.rpartition("/")[2] for item in kv.range(BASE + "members/", prefix=True)}
        record = kv.get(BASE + "assignment")
        assigned = {} if record is None else Assignment.decode(record.value).members
        wanted = sorted(member for member, shards in assigned.items() for _ in shards)
        owners = sorted(item.text for item in kv.range(BASE + "claims/", prefix=True))
        return len(live) == members and owners == wanted and len(live.intersection(owners)) == min(members, SHARDS)

    until(is_balanced)
    kv.delete("handled/", prefix=True)
    for key in KEYS:
        Topic(kv, "orders").publish(key, key=key)
    until(lambda: len(kv.range("handled/", prefix=True)) == SHARDS)
    assert len({item.text for item in kv.range("handled/", prefix=True)}) == min(members, SHARDS)


@pytest.mark.parametrize("is_first_assignor", [True, False])
def test_consumer_group_rebalances_shards_across_members_of_both_releases(is_first_assignor: bool) -> None:
    releases = [checkout(LATEST), ROOT] if is_first_assignor else [ROOT, checkout(LATEST)]
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv, ExitStack() as stack:
        fleet = []
        for packages in releases * 2:
            fleet.append(stack.enter_context(instance(packages, node.endpoint)))
            check_balanced(kv, len(fleet))
        # The oldest instance is the assignor. Stopping it each time makes that role alternate between the releases.
        while len(fleet) > 1:
            leaving = fleet.pop(0)
            leaving.communicate(timeout=60)
            assert leaving.returncode == 0
            check_balanced(kv, len(fleet))
