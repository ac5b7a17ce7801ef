"""The console and kvctl point out what grows without bound, and a store that fills up."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from recipes import Client, ClientError, Topic
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory import space
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.backlogs import backlog, growth
from recipes.ctl.inventory.backlogs.consumer_lag import Lag
from recipes.ctl.inventory.space import NEVER_COMPACTED, SpaceReport, overdue_revision
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.inventory.bulk_keys import fill
from tests.recipes.ctl.inventory.commands import kvctl
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess
from tests.support.small_disk import fill_disk, small_disk
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

MANY = 20
QUOTA = 4 << 20


@pytest.fixture(autouse=True)
def _low_thresholds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "RETAINED_KEYS_MIN", MANY)
    monkeypatch.setattr(space, "HISTORY_REVISIONS_MIN", MANY)
    monkeypatch.setattr("recipes.ctl.inventory.alerts.monitor.METRICS_SECONDS", 0.2)
    monkeypatch.setattr("recipes.ctl.inventory.alerts.monitor.INTERVAL_SECONDS", 0.2)


async def overview(ann: FormClient, text: str, *, has: bool = True, path: str = "/") -> str:
    async def is_so() -> bool:
        await ann.get(path)
        return (text in ann.text) == has

    await eventually(is_so)
    return ann.text


async def warnings(endpoint: str, *arguments: str) -> str:
    return (await asyncio.to_thread(kvctl, endpoint, *arguments))[1]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("command", "key", "finding"),
    [
        ("work", "work.results/thumbs/{}", "keeps 20 results forever"),
        ("queue", "queues/mail/dead/100/{}", "keeps 20 dead letters forever"),
        ("topics", "topics.dead/orders/billing/{:08x}-1", "keeps 20 dead letters forever"),
    ],
)
async def test_console_and_kvctl_warn_about_unbounded_retention(
    kv: Client, ann: FormClient, endpoint: str, namespace: str, command: str, key: str, finding: str
) -> None:
    await kv.put("topics.groups/orders/billing/shards/0", '{"offset": 1, "tries": {}}')
    await fill(kv, map(key.format, range(MANY - 1)))
    assert await warnings(endpoint, command, "--namespace", namespace) == ""
    await kv.put(key.format(MANY), "x")
    said = await warnings(endpoint, command, "--namespace", namespace)
    assert finding in said
    assert "keep=" in said
    assert "keep=" in await overview(ann, finding, path=f"/?in={namespace}")


@pytest.mark.asyncio
async def test_abandoned_consumer_group_warning_suggests_a_command_that_clears_it(
    kv: Client, ann: FormClient, endpoint: str, namespace: str
) -> None:
    topic, path = Topic(kv, "orders"), f"/?in={namespace}"
    async with topic.consume("billing", shards=1, ttl=600) as member:
        for number in range(MANY):
            await topic.publish(f"order {number}")
        await member.next(timeout=60)
        assert await warnings(endpoint, "topics", "--namespace", namespace) == ""
        assert "has no member" not in await overview(ann, "1 topic", path=path)
    await overview(ann, "has no member 20 messages are waiting", path=path)
    command = (await warnings(endpoint, "topics", "--namespace", namespace)).partition("needed: kvctl ")[2]
    await warnings(endpoint, *shlex.split(command))
    await overview(ann, "has no member", has=False, path=path)


def test_consumer_group_with_no_members_and_a_small_lag_triggers_a_warning_only_after_a_day() -> None:
    cases = [(Lag(1, 7), 3600), (Lag(1, 7), 90_000), (Lag(), 90_000)]
    assert [len(list(growth.of_memberless_group("", "t", "g", *case))) for case in cases] == [0, 1, 0]


@pytest.mark.parametrize(
    ("revision", "used", "report", "expected"),
    [
        (10, 24, SpaceReport(100), 0),
        (10, 25, SpaceReport(100), 1),
        (5000, 1, SpaceReport(100), 500),
        (5000, 95, SpaceReport(100, is_auto=True, compacts_under_pressure=True), 0),
        # Behind a proxy there is no space report, and a default kvserver can reach this usage.
        (5000, 75, None, 0),
        (5000, 80, None, 500),
    ],
)
def test_compaction_is_reported_overdue_by_revision_count_and_quota_usage_unless_automatic(
    revision: int, used: int, report: SpaceReport | None, expected: int
) -> None:
    assert overdue_revision(revision, used, 100, report, raft_index=2 * revision) == expected


RESTORED = 10**13


@pytest.mark.parametrize(
    ("written", "used", "report", "expected"),
    [
        (5000, 1, SpaceReport(100, restore_revision=RESTORED), RESTORED + 500),
        (50, 25, SpaceReport(100, restore_revision=RESTORED), RESTORED + 5),
        (10, 1, SpaceReport(100, restore_revision=RESTORED), 0),
        (0, 90, SpaceReport(100, restore_revision=RESTORED), 0),  # The restore has just compacted the store.
        (5000, 1, SpaceReport(100), RESTORED + 2000),  # etcd does not report the revision of a restore.
        (10, 1, SpaceReport(100), 0),
        (5000, 80, None, RESTORED + 2000),
    ],
)
def test_overdue_compaction_check_ignores_the_revision_jump_of_a_snapshot_restore(
    written: int, used: int, report: SpaceReport | None, expected: int
) -> None:
    assert overdue_revision(RESTORED + written, used, 100, report, raft_index=written + written // 5) == expected


@asynccontextmanager
async def looking_at(server: ServerProcess) -> AsyncIterator[tuple[Client, FormClient]]:
    with server:
        async with (
            Client(server.endpoint, timeout=60) as kv,
            Console(ClusterAccess((server.endpoint,), timeout=60), Options(port=0)) as console,
        ):
            yield kv, FormClient(console.url)


def server_of(kind: str) -> ServerProcess:
    quota = f"--quota-backend-bytes={QUOTA}"
    return GenuineEtcd(release=newest(), args=[quota]) if kind == "genuine" else NodeProcess(args=[quota, kind])


async def fill_up(kv: Client) -> None:
    """Leave less room than an alarm needs to clear by itself."""

    async def write(size: int) -> None:
        for number in range(100):
            await kv.put(f"large/{size}/{number}", b"x" * size)

    for size in (QUOTA // 30, QUOTA // 300):
        with pytest.raises(ClientError, match="database space exceeded"):
            await write(size)


@pytest.mark.asyncio
@pytest.mark.processes
@pytest.mark.parametrize("kind", ["genuine", "--space-policy=etcd"])
async def test_console_warns_of_a_never_compacted_cluster_and_then_of_a_full_one(kind: str) -> None:
    server = server_of(kind)
    async with looking_at(server) as (kv, ann):
        assert await warnings(server.endpoint, "endpoint", "status") == ""
        for _ in range(2 * MANY):
            await kv.put("key", "value")
        assert "--auto-compaction-retention" in await warnings(server.endpoint, "endpoint", "status")
        await overview(ann, NEVER_COMPACTED)
        await kv.compact(MANY)
        assert await warnings(server.endpoint, "endpoint", "status") == ""
        await overview(ann, NEVER_COMPACTED, has=False)
        await fill_up(kv)
        assert "kvctl alarm disarm" in await overview(ann, "is out of space")


@pytest.mark.asyncio
@pytest.mark.processes
async def test_console_warns_of_low_space_then_of_a_full_store_and_clears_once_space_is_freed() -> None:
    server = server_of("--space-policy=auto")
    async with looking_at(server) as (kv, ann):
        for _ in range(2 * MANY):
            await kv.put("key", b"x" * (QUOTA // 100))
        assert await warnings(server.endpoint, "endpoint", "status") == ""
        assert "history" not in await overview(ann, f"Revision {2 * MANY + 1}.")
        for _ in range(3 * MANY):
            await kv.put("key", b"x" * (QUOTA // 100))
        assert "limits undelete" in await overview(ann, "Old history is being compacted to free space")
        await fill_up(kv)
        text = await overview(ann, "The store is full")
        assert "clears by itself" in text
        assert "defragment" not in text
        await kv.delete("large/", prefix=True)
        await overview(ann, "The store is full", has=False)


@pytest.mark.asyncio
@pytest.mark.processes
async def test_endpoint_status_warns_about_a_small_disk_and_a_full_disk() -> None:
    with small_disk(30_000_000) as disk:
        server = NodeProcess(data_dir=disk / "data")
        async with looking_at(server) as (kv, ann):
            assert "holds only 10 MB of data" in await warnings(server.endpoint, "endpoint", "status")
            fill_disk(disk / "foreign")
            await overview(ann, "The disk of default is full")
            assert f"the disk of {server.endpoint} is full" in await warnings(server.endpoint, "endpoint", "status")
            with pytest.raises(ClientError, match="database space exceeded"):
                await kv.put("large", bytes(500_000))
            await overview(ann, "free disk space on default")
            (disk / "foreign").unlink()
            await overview(ann, "is full", has=False)
