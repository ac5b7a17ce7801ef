"""Scenarios that each provoke a message, and run the command that the message advises."""

from __future__ import annotations

import asyncio
import io
import json
import logging
import re
import shlex
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from uuid import uuid4

import pytest

from kvserver.errors import Code
from recipes import Client, ConfigStore, Lock, Once, Queue, Registry, Resync, Service, Topic
from recipes.config.reporting.reports import ReloadProblems
from recipes.ctl.cli import main
from recipes.ctl.inventory.alerts.group_causes import group_cause
from recipes.ctl.inventory.backlogs import growth
from recipes.ctl.inventory.backlogs.backlog import Retained
from recipes.ctl.inventory.backlogs.group_state import STALLED, GroupState
from recipes.ctl.inventory.permissions import permissions
from recipes.ctl.sidecar.crontab import Crontab
from recipes.errors import ClientError, ConfigInvalidError
from recipes.integrations._outbox.held_rows import HeldRows
from recipes.integrations._outbox.monitor import Monitor
from recipes.pubsub.consumer_group.failure_report import FailureReport
from recipes.pubsub.consumer_group.losses.loss_report import LossReport
from recipes.pubsub.consumer_group.offsets import LongCall
from recipes.pubsub.keys import TopicKeys
from recipes.service.tasks.unserved_tasks import report_stranded
from recipes.service.topics.limit_check import LimitProblems
from recipes.service.worker_record import grant_command
from tests.recipes.config.commands import store_schemas
from tests.recipes.config.readers import Settings, states, store_records
from tests.recipes.outbox.samples import row
from tests.recipes.pubsub.groups import revoke_retry_requests
from tests.support.waiting import eventually

NAME = "Ann's orders"
GROUP = "-billing"
MANY = Retained(1, is_unbounded=True)
DENIED = ClientError(Code.PERMISSION_DENIED, "permission denied")

granted_service = Service("shop", endpoints="127.0.0.1:1", namespace="granted/")
"""What ``grant-service`` imports. It never connects."""


class Terminal(io.BytesIO):
    def isatty(self) -> bool:
        return True


@dataclass
class Operator:
    """Has a shell that knows the endpoints, but not the namespace."""

    endpoint: str
    namespace: str
    caplog: pytest.LogCaptureFixture
    followed: set[str] = field(default_factory=set)

    async def _kvctl(self, words: list[str], code: int) -> str:
        screen = Terminal()
        environ = {"KVCTL_ENDPOINTS": self.endpoint, "KVCTL_COMMAND_TIMEOUT": "60s", "KVCTL_DIAL_TIMEOUT": "60s"}
        assert await asyncio.to_thread(main, words, io.BytesIO(), screen, screen, environ) == code, screen.getvalue()
        return screen.getvalue().decode()

    async def run(self, command: str, *arguments: str, code: int = 0) -> str:
        """Run a command in the namespace, and return its output and errors."""
        return await self._kvctl([*command.split(), "--namespace", self.namespace, *arguments], code)

    async def follow(self, advice: str, command: str, **placeholders: str) -> str:
        """Run the advice's command of that name, which is in backticks or parentheses, or ends its line."""
        found = re.search(rf'kvctl ({command}\b.*?)(?:`|”|" shows|$)', advice, re.MULTILINE)
        assert found, advice
        line = found[1]
        for placeholder, value in placeholders.items():
            line = line.replace(placeholder, value)
        self.followed.add(command)
        return await self._kvctl(shlex.split(line), 0)


Scenario = Callable[[Client, Operator], Awaitable[None]]

SCENARIOS: dict[Scenario, tuple[str, ...]] = {}


def covers(*sites: str) -> Callable[[Scenario], Scenario]:
    """Register a scenario for calls of ``kvctl_command``, each given as ``module: command``."""

    def register(scenario: Scenario) -> Scenario:
        SCENARIOS[scenario] = sites
        return scenario

    return register


def latest_remedy(kv: Client) -> str:
    return kv._problems.current(0)[-1].problem.remedy


@covers("failure_report: topics skip", "seek: topics skip", "growth: topics retry", "backlog_record: topics delete")
async def stuck_messages(kv: Client, operator: Operator) -> None:
    topic = Topic(kv, NAME)
    async with topic.consume(GROUP, shards=1, ttl=600) as member:
        await topic.publish("a")
        delivery = await member.next()
        await delivery.nack("failed")
        message_id = delivery.message.id
        refusal = await operator.run("topics seek", "--", NAME, GROUP, "1d", code=1)
        report = FailureReport(kv, NAME, GROUP)
        report.add_overdue(message_id)
        await operator.follow(latest_remedy(kv), "topics skip")
        await eventually(member.dead_letters)
        (finding,) = growth.of_dead_messages(operator.namespace, NAME, GROUP, MANY)
        assert "1 given back" in await operator.follow(finding.advice, "topics retry")
        await operator.follow(refusal, "topics skip", ID=message_id)
        await eventually(member.dead_letters)
    advice = growth.memberless_advice(operator.namespace, NAME, GROUP)
    assert "deleted" in await operator.follow(advice, "topics delete")


@covers("failure_report: topics", "recipe_alerts: topics retry")
async def stuck_key(kv: Client, operator: Operator) -> None:
    topic = Topic(kv, NAME)
    async with topic.consume(GROUP, shards=1, ttl=600, max_tries=None) as member:
        await topic.publish_many(["invoice 7", "reminder"], key="acme \x1b[31m")
        for tries in range(1, 6):
            delivery = await member.next()
            await delivery.nack("status 410", delay=3600 if tries == 5 else 0)
        await eventually(lambda: kv._problems.current(0))
        shown = await operator.follow(latest_remedy(kv), "topics")
        problems = await operator.run("problems")
        for text in (shown, problems):
            assert re.search(rf"2 messages .* key 'acme .*{delivery.message.id}.*5 times.*status 410", text)
        assert "invoice 7" in shown
        assert "\x1b[31m'" not in shown + problems
        [stuck] = json.loads(await operator.run("topics", "-w", "json", NAME))[0]["stuck_keys"]
        assert (stuck["key"], stuck["waiting"], stuck["error"]) == ("acme \x1b[31m", 2, "status 410")

        assert "no stuck key" in await operator.run("topics retry --waiting", "--", NAME, GROUP, "globex", code=1)
        assert "retrying now" in await operator.follow(problems, "topics retry")
        await (await member.next()).reject("gone")
    assert json.loads(await operator.run("topics", "-w", "json"))[0]["dead"] == 1
    await revoke_retry_requests(kv)


@covers("seek: topics skip")
async def retried_letters_that_a_seek_leaves(kv: Client, operator: Operator) -> None:
    topic = Topic(kv, NAME)
    member = topic.consume(GROUP, shards=1, ttl=600)
    async with member:
        for text in "ab":
            await topic.publish(text)
            await (await member.next()).reject()
    assert "retried" not in await operator.run("topics seek", "--", NAME, GROUP, "newest")
    await member.retry()
    for options in ["--dry-run"], []:
        notice = await operator.run("topics seek", *options, "--", NAME, GROUP, "newest")
        assert "will still handle 2 retried dead letters" in notice
    await operator.follow(notice, "topics skip")
    async with member:
        delivery = await member.next()
        await eventually(member.dead_letters)
        (skipped,) = await member.dead_letters()
    assert skipped.message.id in notice
    assert delivery.message.id != skipped.message.id


@covers("group_causes: topics skip")
async def stalled_group(kv: Client, operator: Operator) -> None:
    topic = Topic(kv, NAME)
    async with topic.consume(GROUP, shards=1, ttl=600) as member:
        await topic.publish("a")
        delivery = await member.next()
        await delivery.release()
        call = LongCall(delivery.message.id, messages=1, since=0, overdue_at=0)
        cause = group_cause(operator.namespace, NAME, GROUP, GroupState(STALLED, 1, 60), [call])
        await operator.follow(cause.advice, "topics skip")
        await eventually(member.dead_letters)


@covers("crontab: cron")
async def crontab_with_mail(kv: Client, operator: Operator) -> None:
    await kv.put("fires/backup/2026-03-01T03:00:00Z", "web-1 7 failed")
    (note,) = Crontab(b"MAILTO=ann\n0 3 * * * ./backup", operator.namespace).notes
    assert "web-1" in await operator.follow(note, "cron", JOB="backup")


@covers("steering: topics", "layout: topics", "loss_report: topics")
async def group_listings(kv: Client, operator: Operator) -> None:
    topic = Topic(kv, NAME)
    await topic.publish("a")
    async with topic.consume(GROUP, shards=1, ttl=600) as member:
        await member.next()
    LossReport(kv, TopicKeys(NAME), GROUP, lambda _: None)._report(Resync(1, 2))
    for advice in (
        latest_remedy(kv),
        await operator.run("topics skip", "--", NAME, GROUP, "unknown", code=1),
        await operator.run("topics pause", NAME, "misspelled", code=1),
    ):
        assert GROUP in await operator.follow(advice, "topics")


@covers("queue: queue jobs", "growth: queue delete", "growth: del --prefix")
async def kept_jobs(kv: Client, operator: Operator) -> None:
    queue = Queue(kv, NAME)
    await queue.put("a")
    async with queue.consumer(ttl=600) as consumer:
        await (await anext(consumer)).reject("out of stock")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("recipes.ctl.admin.queue.DEAD_ITEMS_MAX", 1)
        assert "out of stock" in await operator.follow(await operator.run("queue", NAME), "queue jobs")
    (finding,) = growth.of_dead_items(operator.namespace, NAME, MANY)
    assert "1 dead letter discarded" in await operator.follow(finding.advice, "queue delete")
    await kv.put(growth.results_prefix(NAME) + "7", "")
    (finding,) = growth.of_results(operator.namespace, NAME, MANY)
    await operator.follow(finding.advice, "del --prefix")
    assert await kv.get(growth.results_prefix(NAME) + "7") is None


@covers("unserved_tasks: queue delete", "unserved_tasks: cron delete", "cron_trigger: cron")
async def removed_task(kv: Client, operator: Operator) -> None:
    svc = Service("shop", endpoints=operator.endpoint, namespace=operator.namespace, workers=False)

    @svc.task
    async def mail() -> None: ...

    async with svc:
        await mail.enqueue()
        await mail.schedule("leap", "0 3 29 2 *")
    assert "leap" in await operator.follow(await operator.run("cron trigger", "misspelled", code=1), "cron")
    await report_stranded(kv, "shop", [])
    assert "deleted" in await operator.follow(operator.caplog.text, "queue delete")
    assert "deleted" in await operator.follow(operator.caplog.text, "cron delete", SCHEDULE="leap")


@covers("reports: config")
async def rejected_settings(kv: Client, operator: Operator) -> None:
    store = ConfigStore(kv, NAME)
    first = await store.publish({"size": 1}, why="the first one")
    await store.publish({"size": 2})
    await store.stage({"size": 3}, percent=10)
    problems = ReloadProblems(kv, logging.getLogger(__name__), NAME, is_tree=False)
    problems.reject_document(ConfigInvalidError("too large"), first)
    assert "the first one" in await operator.follow(latest_remedy(kv), "config")
    problems.reject_rollout(3, "too large")
    await operator.follow(latest_remedy(kv), "config")
    assert await store.staged() is None
    await operator.follow(problems.command("rollback", "VERSION"), "config", VERSION=str(first))
    assert "1" in (await store.current()).document


@covers("status: config forget")
async def killed_reader(kv: Client, operator: Operator) -> None:
    await store_schemas(kv, "c", Settings())
    await store_records(kv, "killed", 0)
    await ConfigStore(kv, "common").publish({"size": 5})
    await operator.follow(await operator.run("config status", "c"), "config forget", HOST="web-1", PID="7")
    assert await states(kv) == []


@covers("status: role grant-recipe", "worker_record: role grant-recipe")
async def unlisted_processes(kv: Client, operator: Operator) -> None:
    await ConfigStore(kv, NAME).publish({})
    for recipe, advice in {
        "config": await operator.run("config status", NAME),
        "service": grant_command(kv, NAME),
    }.items():
        role = uuid4().hex
        await kv.auth.add_role(role)
        await operator.follow(advice, "role grant-recipe", ROLE=role)
        assert set(await kv.auth.permissions(role)) == set(permissions(recipe, NAME, namespace=kv.namespace))


@covers("limit_check: role grant-service", "held_rows: role grant-service")
async def denied_topic(kv: Client, operator: Operator) -> None:
    LimitProblems(kv, "a topic").note_trim(NAME, is_denied=True)
    held = HeldRows()
    held.add(row(7, name=NAME), DENIED)
    for advice in (latest_remedy(kv), held.oldest().remedy):
        role = uuid4().hex
        await operator.follow(advice, "role grant-service", ROLE=role, MODULE=__name__, NAME="granted_service")
        assert f"granted/topics/{NAME}/".encode() in {one.key for one in await kv.auth.permissions(role)}


@covers("monitor: problems")
async def stuck_relay(kv: Client, operator: Operator) -> None:
    async def relay_process() -> str:
        return "web-1:7"

    monitor = SimpleNamespace(_relay_process=relay_process, _runtime=SimpleNamespace(client=kv), _name="outbox")
    _, advice = await Monitor._diagnose(monitor)
    async with Service("relay", endpoints=operator.endpoint, namespace=operator.namespace) as svc:
        LimitProblems(svc.client, "the relay's topic").note_failure(DENIED)

        async def is_listed() -> bool:
            return "the relay's topic" in await operator.follow(advice, "problems")

        await eventually(is_listed)


@covers("locks: locks", "locks: locks release")
async def held_lock(kv: Client, operator: Operator) -> None:
    lock = Lock(kv, "reindex", ttl=600)
    held = await lock.acquire()
    assert "reindex" in await operator.follow(await operator.run("locks release", "misspelled", code=1), "locks")
    await operator.follow(await operator.run("locks release"), "locks release", NAME="reindex")
    await held.lost.wait()
    await lock.release()


@covers("services: services", "services: services undrain")
async def drained_instance(kv: Client, operator: Operator) -> None:
    async with Registry(kv).register("web", "10.0.0.5:80", instance_id="a", ttl=600):
        assert "10.0.0.5" in await operator.follow(await operator.run("services drain", "web", code=128), "services")
        await operator.follow(await operator.run("services drain", "web", "a"), "services undrain")
        assert "draining" not in await operator.run("services", "web")


@covers("once: once")
async def unfinished_once(kv: Client, operator: Operator) -> None:
    with pytest.raises(LookupError):
        async with Once(kv, NAME, ttl=600):
            raise LookupError
    advice = await operator.run("once run", NAME, "--", sys.executable, "-V", code=125)
    assert NAME in await operator.follow(advice, "once")
