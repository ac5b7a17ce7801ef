"""Each kind of alert appears both in ``kvctl problems`` and on the console's overview, in a real browser."""

import asyncio
import inspect
import json
import re
import shlex
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from pydantic import BaseModel

from kvserver.proto.healing_pb2 import ReportResponse
from recipes import Queue, Registry, Service, Topic
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory import space
from recipes.ctl.inventory.alerts import cluster_alerts
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.alerts.member_metrics import BackupState, MemberMetrics
from recipes.ctl.inventory.alerts.monitor import MemberAlarm, Monitor
from recipes.ctl.inventory.backlogs import backlog, group_state, queue_state
from recipes.ctl.inventory.space import SpaceReport
from recipes.ctl.inventory.workers import read_problems
from recipes.jobs.cron.active_runs import FAILED
from recipes.jobs.cron.missed_runs import MISSED
from recipes.jobs.work.keys import results_prefix
from recipes.pubsub.consumer_group.admin.steering import pause_group
from recipes.pubsub.keys import TopicKeys
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.admin.problem_listing import listed, on_terminal, run
from tests.recipes.ctl.console.browser_fixtures import _shared_browser, browser  # noqa: F401
from tests.recipes.ctl.console.samples import reading
from tests.recipes.service.reporters import reporter_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.asyncio, pytest.mark.release]

ODD = "-it's odd"
"""A name that a command has to quote, and to separate from its flags."""


class Settings(BaseModel):
    price: int = 1


async def see(page, url, texts):
    await asyncio.to_thread(page.open, url)
    await asyncio.to_thread(page.see, *texts)


async def break_queues(kv, stack):
    await Queue(kv, "orphans").put("a")
    await Queue(kv, ODD).pause()
    for name, max_tries in (("hooks", 5), (f"dead{ODD}", 1)):
        queue = Queue(kv, name, max_tries=max_tries)
        await queue.put("a")
        async with queue.consumer(ttl=600) as jobs:
            await (await jobs.claim()).nack("no answer", delay=3600)
    await Queue(kv, "exports").put_many(["running", "waiting"])
    await (await stack.enter_async_context(Queue(kv, "exports").consumer(ttl=600))).claim()
    for number in range(backlog.RETAINED_KEYS_MIN):
        await kv.put(f"{results_prefix('thumbnails')}{number}", "{}")
    return {
        "queue_no_worker",
        "queue_paused",
        "queue_failing",
        "queue_all_slots_busy",
        "dead_letters",
        "unbounded_growth",
    }


async def break_groups(kv, stack):
    topic = Topic(kv, "orders", keep_messages=2)
    await topic.publish("rejected")
    async with topic.consume(ODD, shards=1) as member:
        await (await member.next()).reject()
    async with topic.consume("paused", shards=1) as member:
        await member.next()
    await pause_group(kv, TopicKeys("orders"), "paused")
    for number in range(6):
        await topic.publish(str(number))
    await Topic(kv, "sales").publish("a")
    await (await stack.enter_async_context(Topic(kv, "sales").consume("stuck", shards=1, ttl=600))).next()
    return {"group_no_member", "group_stalled", "group_lost_messages", "group_near_retention"}


async def break_schedules(kv):
    since = time.time() - 7200
    due = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(since))
    declaration = {"schedule": 60, "zone": "UTC", "late": 1, "overlap": "skip", "since": since}
    await kv.put(f"fires.schedule/{ODD}/declared/01", json.dumps(declaration))
    await kv.put(f"fires/backup/{due}", f"host 1 {FAILED}")
    await kv.put(f"fires/report/{due}", f"host 1 {MISSED}")
    await kv.put("queues.schedules/digest/named/ada", "{}")
    await kv.put(f"queues.schedules/digest/due/{due}/ada", "")
    return {"cron_no_worker", "cron_failed", "cron_missed", "schedules_overdue"}


async def break_service(kv, stack, svc):
    async def are_reported():
        return len(await read_problems(kv)) == 2

    await stack.enter_async_context(Registry(kv).register("web", "127.0.0.1:80", status="down", ttl=600))
    await kv.put("config/shop", "{}")
    svc.config("config/shop", Settings)
    await stack.enter_async_context(svc)
    await kv.put("config/shop", '{"price": "free"}')
    reporter_of(svc).report("it is dry", "fill it")
    await eventually(are_reported)
    return {"service_down", "config_rejected", "pump_stopped"}


async def test_application_alerts_are_in_both_lists_and_their_commands_work(
    browser,  # noqa: F811
    console,
    kv,
    endpoint,
    namespace,
    monkeypatch,
):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    monkeypatch.setattr("recipes.service.monitoring.problem_record.WRITE_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(group_state, "STALLED_SECONDS", 0)
    monkeypatch.setattr(queue_state, "STALLED_SECONDS", 0)
    monkeypatch.setattr(queue_state, "BUSY_SECONDS", 0)
    monkeypatch.setattr(backlog, "RETAINED_KEYS_MIN", 3)
    async with AsyncExitStack() as stack:
        kinds = await break_queues(kv, stack) | await break_groups(kv, stack) | await break_schedules(kv)
        kinds |= await break_service(kv, stack, Service("shop", endpoints=endpoint, namespace=namespace, ttl=600))
        rows, _ = await listed(endpoint, namespace)
        assert {row["kind"] for row in rows} == kinds
        texts = ["rejected the configuration" if row["kind"] == "config_rejected" else row["cause"] for row in rows]
        await see(browser, f"{console.url}?in={namespace}", texts)

        for row in rows:
            for command in re.findall("“kvctl (?!serve MODULE)(.*?)”", row["remedy"]):
                await run(endpoint, *shlex.split(command))
        rows, _ = await listed(endpoint, namespace)
        assert kinds - {row["kind"] for row in rows} == {"queue_paused", "group_lost_messages", "cron_no_worker"}
        assert await kv.get(TopicKeys("orders").pause("paused")) is None


def member(number, *, metrics=None, seconds=0, **status):
    healthy = reading(number, 1)
    status = replace(healthy.status, **status)
    return replace(healthy, status=status, response_seconds=seconds, metrics=metrics or MemberMetrics())


CROWDED = SpaceReport(10**9, is_auto=True, pressure_compactions=1, usage=0.9, disk_usage=0.9)
NEGLECTED = MemberMetrics({"cert-file": 20}, BackupState(is_scheduled=True, has_failed=True), CROWDED)
LEARNER = replace(reading(2, None).member, is_learner=True)

CLUSTERS = [
    ([reading(1, None)], [], ReportResponse()),
    ([reading(1, 0), reading(2, None), reading(3, 0, is_spare=True)], [], ReportResponse()),
    (
        [reading(1, 1), reading(2, None, is_spare=True), reading(3, 0, is_spare=True)],
        [MemberAlarm(1, "NOSPACE"), MemberAlarm(1, "CORRUPT")],
        ReportResponse(size=1, waiting=["no spare is ready"]),
    ),
    (
        [member(1, metrics=NEGLECTED, raft_index=10**6), member(2, seconds=99, version="3.6.0", db_size_bytes=10**9)],
        [],
        ReportResponse(),
    ),
    ([member(1, metrics=MemberMetrics(backups=BackupState()))], [], ReportResponse()),
    ([reading(1, 1), replace(reading(2, None), member=LEARNER)], [], ReportResponse()),
]
"""What the members say: their states, the alarms and the report of self-healing."""


async def test_cluster_alerts_are_in_both_lists(browser, monkeypatch):  # noqa: F811
    monkeypatch.setattr(space, "overdue_revision", lambda *_, **__: 1)
    kinds = set()
    with EmbeddedNode() as node:
        for readings, alarms, healing in CLUSTERS:
            monkeypatch.setattr(Monitor, "with_metrics", AsyncMock(return_value=readings))
            monkeypatch.setattr(Monitor, "alarms", alarms)
            monkeypatch.setattr(Monitor, "_fetch_healing", AsyncMock(return_value=healing))
            expected = cluster_alerts.alerts(readings, alarms, healing)
            if any(one.status and one.status.is_leader for one in readings):
                expected.append(cluster_alerts.Alert("warn", space.NEVER_COMPACTED, "", kind="never_compacted"))
            output, _, notes = (await on_terminal(node.endpoint, "problems")).partition("Note: ")
            assert [one for one in expected if one.what not in (notes if one.level == "info" else output)] == []
            async with Console(ClusterAccess((node.endpoint,), timeout=60), Options(port=0)) as served:
                await see(browser, served.url, [one.what for one in expected])
            kinds.update(one.kind for one in expected)
    assert kinds == {"never_compacted", *re.findall(r'kind="(\w+)"', inspect.getsource(cluster_alerts))}
