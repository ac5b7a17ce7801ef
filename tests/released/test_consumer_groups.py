"""Members of an earlier release and of this one share a consumer group, whichever of them is the assignor."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Literal

import pytest
from pydantic import BaseModel

from recipes.primitives.partitioner.rebalancing import Assignment
from recipes.service.topics import subscription_record
from recipes.sync import Client, Service, Topic
from recipes.testing import EmbeddedNode
from tests.recipes.tools.inventory.test_commands import kvctl
from tests.released.checkout import LATEST, LATEST_VERSION, ROOT, V0_4, V0_7, V0_8, checkout
from tests.support.waiting import SECONDS_MAX, until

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

KINDS_PROGRAM = f"""
import sys
from typing import Literal
from pydantic import BaseModel
from recipes.sync import Service

class Placed(BaseModel):
    kind: Literal["placed"]

svc = Service("shop", endpoints=sys.argv[1], ttl=600)
svc.topic("orders", shards={SHARDS})

@svc.subscribe("orders", match="kind")
def placed(event: Placed):
    svc.client.put("handled/old", event.kind)

with svc:
    sys.stdin.read()
"""


class PlacedOrRefunded(BaseModel):
    kind: Literal["placed", "refunded"]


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


@pytest.mark.parametrize(
    ("release", "is_first_assignor"),
    [(V0_4, True), (V0_4, False), (LATEST, True)],
    ids=["0.4.0 first", "0.4.0 second", f"{LATEST_VERSION} first"],
)
def test_consumer_group_rebalances_shards_across_members_of_an_old_and_the_current_release(
    release: str, is_first_assignor: bool
) -> None:
    releases = [checkout(release), ROOT] if is_first_assignor else [ROOT, checkout(release)]
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv, ExitStack() as stack:
        fleet = []
        for packages in releases * 2:
            fleet.append(stack.enter_context(instance(packages, node.endpoint)))
            check_balanced(kv, len(fleet))
        while len(fleet) > 1:  # the oldest is the assignor, so the role alternates between the releases
            leaving = fleet.pop(0)
            leaving.communicate(timeout=60)
            assert leaving.returncode == 0
            check_balanced(kv, len(fleet))


@pytest.mark.parametrize(("release", "ignores_pause"), [(V0_7, True), (LATEST, False)], ids=["0.7.0", LATEST_VERSION])
def test_pause_names_only_the_members_that_ignore_it(release: str, ignores_pause: bool) -> None:
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv, ExitStack() as stack:
        old, current = (stack.enter_context(instance(code, node.endpoint)) for code in (checkout(release), ROOT))
        check_balanced(kv, 2)
        output = "".join(kvctl(node.endpoint, "topics", "pause", "orders", "shop"))
        assert "paused" in output
        assert (f":{old.pid}-" in output) == ignores_pause
        assert f":{current.pid}-" not in output


def test_member_with_kinds_shares_a_group_with_0_8_0_and_warns_that_it_would_ignore_a_new_kind(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription_record, "START_SECONDS", SECONDS_MAX)
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv, ExitStack() as stack:
        svc = Service("shop", endpoints=node.endpoint, ttl=600)
        handled = []

        @svc.subscribe("orders", match="kind", max_tries=1)
        def handle(event: PlacedOrRefunded) -> None:
            handled.append(event.kind)

        def has_owners(count: int) -> bool:
            claims = kv.range(BASE + "claims/", prefix=True)
            return len(claims) == SHARDS and len({claim.text for claim in claims}) == count

        def publish_to_each_shard(kind: str) -> None:
            for key in KEYS:
                svc.publish("orders", {"kind": kind}, key=key)

        old = stack.enter_context(instance(checkout(V0_8), node.endpoint, KINDS_PROGRAM))
        until(lambda: has_owners(1))
        with svc:
            [warning] = [text for text in caplog.messages if "does not record its kinds" in text]
            assert f":{old.pid}-" in warning
            until(lambda: has_owners(2))
            publish_to_each_shard("audited")
            publish_to_each_shard("placed")
            until(lambda: handled and kv.get("handled/old"))

            old.communicate(timeout=60)
            publish_to_each_shard("refunded")
            until(lambda: handled == ["placed", "refunded", "refunded"])
        assert Topic(kv, "orders").consume("shop").dead_letters() == []
