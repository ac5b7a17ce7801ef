"""No action of an operator makes a failing queue or consumer group look healthy. Only a success does."""

from __future__ import annotations

import asyncio
import io
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio

from kvserver.errors import NoSpaceError, PermissionDeniedError
from recipes import Client, Queue, Topic
from recipes.client.txn import Delete, Put
from recipes.ctl.cli import main
from recipes.ctl.inventory.alerts.recipe_alerts import recipe_alerts
from recipes.ctl.inventory.backlogs import queues
from recipes.ctl.inventory.backlogs.queue_retries import Retries
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.ctl.inventory.live.metrics import RecipeCollector
from recipes.ctl.inventory.live.queue_activity import read_states
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.operations import jobs as actions
from recipes.errors import ClientError
from recipes.jobs.queue.keys import LAST_FAILURES
from recipes.jobs.queue.store import QueueStore
from tests.recipes.leases import revoke_all
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

HOUR = 3600
IDS = "abcde"


class Operator:
    """Runs ``kvctl``, and reads what a console or an exporter that has been running shows."""

    def __init__(self, endpoint: str, namespace: str, kv: Client, live: LiveCatalog) -> None:
        self._flags = ["--endpoints", endpoint, "--namespace", namespace, f"--command-timeout={SECONDS_MAX}s"]
        self._namespace = namespace
        self._kv = kv
        self._live = live
        self._markers = 0

    async def kvctl(self, command: str) -> str:
        out, err = io.BytesIO(), io.BytesIO()
        code = await asyncio.to_thread(main, [*command.split(), *self._flags], io.BytesIO(), out, err, {})
        assert code == 0, err.getvalue()
        return out.getvalue().decode()

    async def catch_up(self) -> None:
        """Wait until the catalog has received and counted everything that was written."""
        self._markers += 1
        name = f"marker-{self._markers}"
        await self._kv.put(f"partitions/{name}/count", "1")
        catalog = self._live.catalog
        await eventually(lambda: catalog.find(RecipeKind.PARTITIONS, self._namespace, name) is not None)
        await self._live._count([*catalog.all(RecipeKind.QUEUE), *catalog.all(RecipeKind.TOPIC)])

    def metric(self, name: str) -> list[float]:
        families = RecipeCollector(self._live, time.time).collect()
        return [one.value for family in families for one in family.samples if one.name == f"recipes_{name}"]

    def alerts(self) -> list[str]:
        return [alert.what for alert in recipe_alerts(self._live, "", time.time())]


@asynccontextmanager
async def watching(endpoint: str, namespace: str, kv: Client) -> AsyncIterator[Operator]:
    async with Client(endpoint, timeout=SECONDS_MAX) as client, asyncio.TaskGroup() as tasks:
        live = LiveCatalog(client, prefix=namespace.encode())
        following = tasks.create_task(live.run())
        await live.tried.wait()
        yield Operator(endpoint, namespace, kv, live)
        following.cancel()


@pytest_asyncio.fixture
async def operator(endpoint: str, namespace: str, kv: Client) -> AsyncIterator[Operator]:
    async with watching(endpoint, namespace, kv) as made:
        yield made
    # The leases of the actions' receipts would outlast the test.
    revoke_all(endpoint)


QUEUE_ACTIONS = {
    "drop one dead letter in a program": ("dead", []),
    "drop all dead letters": ("dead", ["queue delete mail --dead"]),
    "retry one dead letter": ("dead", ["queue retry mail a"]),
    "retry all dead letters": ("dead", ["queue retry mail"]),
    "cancel one retry": ("retrying", ["queue cancel mail a"]),
    "cancel all retries": ("retrying", [f"queue cancel mail {job_id}" for job_id in IDS]),
    "cancel a running job": ("retrying", ["queue cancel mail running"]),
    "run the retries now": ("retrying", ["queue retry mail --waiting"]),
    "pause": ("retrying", ["queue pause mail"]),
    "pause and resume": ("dead", ["queue pause mail", "queue resume mail"]),
}


@pytest.mark.parametrize("action", QUEUE_ACTIONS)
async def test_queue_is_failing_after_an_action_until_a_job_succeeds(
    kv: Client, operator: Operator, endpoint: str, namespace: str, action: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "WATCH_SECONDS", 0.25)
    state, commands = QUEUE_ACTIONS[action]
    mail = Queue(kv, "mail")
    async with mail.consumer(ttl=600) as jobs:
        for job_id in IDS:
            await mail.put("text", id=job_id)
            job = await jobs.claim(timeout=SECONDS_MAX)
            await (job.reject("no answer") if state == "dead" else job.nack("no answer", delay=HOUR))
        await mail.put("text", id="running")
        await jobs.claim(timeout=SECONDS_MAX)
        if not commands:
            await mail.discard((await mail.dead_letters())[0])
        for command in commands:
            await operator.kvctl(command)

        (listed,) = json.loads(await operator.kvctl("queue -w json"))
        assert ("failing" in listed["causes"], listed["last_error"]) == (True, "no answer")
        await operator.catch_up()
        assert operator.metric("queue_failing") == [1]
        assert f"Queue mail of {namespace} is {'paused' if action == 'pause' else 'failing'}" in operator.alerts()
        async with watching(endpoint, namespace, kv) as started_later:
            assert started_later.metric("queue_failing") == [1]

        await mail.resume()
        await mail.put("text")
        await (await jobs.claim(timeout=SECONDS_MAX)).ack()
        await operator.catch_up()
        assert operator.metric("queue_failing") == [0]
        monkeypatch.setattr(queues, "WATCH_SECONDS", SECONDS_MAX)
        assert not (await read_states(kv, ["mail"]))["mail"].is_failing


async def test_action_on_a_queue_that_has_recovered_does_not_make_it_failing(
    kv: Client, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "WATCH_SECONDS", SECONDS_MAX)
    mail = Queue(kv, "mail")
    await fail(mail, "a")
    await succeed(mail)
    await operator.kvctl("queue cancel mail a")
    assert (await read_states(kv, ["mail"]))["mail"].retries.attempts == 0


async def fail(mail: Queue, ids: str, error: str = "no answer") -> None:
    """Let a job with each id fail once, and wait for an hour."""
    async with mail.consumer(ttl=600) as jobs:
        for job_id in ids:
            await mail.put("text", id=job_id)
            await (await jobs.claim(timeout=SECONDS_MAX)).nack(error, delay=HOUR)


async def succeed(mail: Queue) -> None:
    await mail.put("text")
    async with mail.consumer(ttl=600) as jobs:
        await (await jobs.claim(timeout=SECONDS_MAX)).ack()


async def cancel(kv: Client, ids: str) -> None:
    for job_id in ids:
        assert await actions.cancel(QueueStore(kv, "mail"), job_id)


async def is_failing(kv: Client) -> bool:
    return (await read_states(kv, ["mail"]))["mail"].is_failing


async def test_queue_without_jobs_is_failing_for_a_new_exporter_until_the_saved_failures_expire(
    kv: Client, operator: Operator, endpoint: str, namespace: str
) -> None:
    await fail(Queue(kv, "mail"), "a")
    await cancel(kv, "a")
    async with watching(endpoint, namespace, kv) as started_later:
        assert started_later.metric("queue_failing") == [1]
        await kv.revoke_lease((await kv.get(f"queues/mail/{LAST_FAILURES}")).lease_id)
        await eventually(lambda: started_later.metric("queue_failing") != [1])


async def test_actions_do_not_count_a_failure_again(kv: Client, operator: Operator) -> None:
    mail = Queue(kv, "mail")
    for job_id in "xy":
        await mail.put("later", id=job_id, delay=HOUR)
    assert (await read_states(kv, ["mail"]))["mail"].retries == Retries()
    await fail(mail, "a")
    await cancel(kv, "xy")
    assert (await read_states(kv, ["mail"]))["mail"].retries.attempts == 1
    await fail(mail, "b", "newer")
    retries = (await read_states(kv, ["mail"]))["mail"].retries
    assert (retries.attempts, retries.error) == (2, "newer")


async def test_success_before_the_removed_failures_does_not_count(kv: Client, operator: Operator) -> None:
    mail = Queue(kv, "mail")
    await fail(mail, "z")
    await succeed(mail)
    await fail(mail, IDS)
    await cancel(kv, IDS)
    assert await is_failing(kv)


async def test_queue_fails_again_after_it_has_recovered_from_saved_failures(kv: Client, operator: Operator) -> None:
    mail = Queue(kv, "mail")
    await fail(mail, "z")
    await cancel(kv, "z")
    await succeed(mail)
    await fail(mail, IDS)
    assert await is_failing(kv)


async def test_action_raises_no_alert_if_the_last_success_has_been_compacted(kv: Client, operator: Operator) -> None:
    mail = Queue(kv, "mail")
    await fail(mail, "a")
    await succeed(mail)
    await operator.catch_up()
    await kv.compact((await kv.put("other", "")).revision)
    await cancel(kv, "a")
    await operator.catch_up()
    assert operator.metric("queue_failing") == [0]


@pytest.mark.parametrize("value", ["", "[]", '{"attempts": "many", "since": 1, "error": ""}'])
async def test_invalid_saved_failures_are_ignored(kv: Client, value: str) -> None:
    await kv.put(f"queues/mail/{LAST_FAILURES}", value)
    assert not await is_failing(kv)


@pytest.mark.parametrize("refusal", [NoSpaceError, PermissionDeniedError])
async def test_action_goes_on_if_the_failures_cannot_be_saved(
    kv: Client, operator: Operator, refusal: type[NoSpaceError], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def put(*arguments: object, **options: object) -> None:
        raise ClientError(refusal.code, refusal.message)

    await fail(Queue(kv, "mail"), "a")
    monkeypatch.setattr(Client, "put", put)
    await cancel(kv, "a")


async def test_failure_that_a_full_store_cannot_record_is_no_success(kv: Client) -> None:
    keys = ["queues/mail/claims/a", f"queues/mail/ready/100/{1:016}/a", "queues/mail/tries/a"]
    written = await kv.txn(then=[Put(key, "") for key in keys])
    claim, item, record = map(Delete, keys)
    await kv.txn(then=[claim, item, Put("queues/mail/dead/100/a", ""), record])
    assert not await queues.has_succeeded(kv, "mail", written.revision)


GROUP_ACTIONS = {
    "skip one message": ["skip orders billing {0}"],
    "skip all messages": ["skip orders billing {0}", "skip orders billing {1}"],
    "retry the dead letters": ["retry orders billing"],
    "pause": ["pause orders billing"],
    "pause and resume": ["pause orders billing", "resume orders billing"],
}


@pytest.mark.parametrize("action", GROUP_ACTIONS)
async def test_group_shows_its_failures_after_an_action(kv: Client, operator: Operator, action: str) -> None:
    async def shard() -> dict:
        return json.loads(await operator.kvctl("topics orders -w json"))[0]

    async def has_failures(count: int) -> bool:
        found = await shard()
        return found["failing"] + found["dead"] == count

    topic = Topic(kv, "orders")
    async with topic.consume("billing", shards=1, ttl=600) as member:
        await topic.publish("dead", key="c")
        await (await member.next(timeout=SECONDS_MAX)).reject("no answer")
        offsets = [await topic.publish("failing", key=key) for key in "ab"]
        for _ in offsets:
            await (await member.next(timeout=SECONDS_MAX)).nack("no answer", delay=HOUR)
        await eventually(lambda: has_failures(3))
        for command in GROUP_ACTIONS[action]:
            await operator.kvctl("topics " + command.format(*offsets))
        await eventually(lambda: has_failures(2 if "retry" in action else 3))
        found = await shard()
        await operator.catch_up()
        if action == "skip all messages":
            # Nothing is retried any more, and the failures are now reported as dead letters.
            assert operator.metric("group_failed_messages") == [3]
            assert any("dead letters" in alert for alert in operator.alerts())
        else:
            assert found["state"] == ("paused" if action == "pause" else "retrying")
