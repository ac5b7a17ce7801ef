"""``kvctl problems``, and the states that it lists. ``test_alerts_in_browser.py`` compares it with the console."""

import asyncio
import shlex
import threading
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from pydantic import BaseModel

from recipes import Client, ConfigStore, Message, Queue, Service, Topic
from recipes._core import function_monitor
from recipes._core.handlers import long_calls as _long_calls
from recipes.ctl.inventory.alerts import cluster_alerts, monitor
from recipes.ctl.inventory.backlogs import group_state, queue_state
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.ctl.inventory.workers import read_problems
from recipes.errors import UnavailableError
from recipes.pubsub.consumer_group.layout import read_layout
from recipes.pubsub.consumer_group.losses import loss_report
from recipes.pubsub.consumer_group.shard_state import backlog
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.admin.problem_listing import listed, on_terminal, run
from tests.recipes.pubsub.groups import KEYS, causes
from tests.recipes.service.reporters import reporter_of
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture(autouse=True)
def _patient_checks(monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    monkeypatch.setattr(monitor, "RESPONSE_SECONDS_MAX", SECONDS_MAX)
    monkeypatch.setattr(cluster_alerts, "SLOW_SECONDS", SECONDS_MAX)


@pytest.fixture
def svc(endpoint, namespace):
    return Service("billing", endpoints=endpoint, namespace=namespace, ttl=600, drain=0)


@pytest.fixture
def clock(monkeypatch):
    """Checks the running calls often, against a clock that only the test moves."""
    clock = SimpleNamespace(now=1.0)
    monkeypatch.setattr(_long_calls, "now", lambda: clock.now)
    monkeypatch.setattr("recipes._core.handlers.attempt.now", lambda: clock.now)
    monkeypatch.setattr(_long_calls, "CHECKS", function_monitor.HUNG_SECONDS / 0.02)
    return clock


async def follow(endpoint, remedy):
    output, _ = await run(endpoint, *shlex.split(remedy.partition(": kvctl ")[2]))
    return output


async def long_calls(kv):
    return [shard.long_call for shard in (await read_layout(kv, KEYS, "billing")).shards if shard.long_call]


async def test_failing_task_is_listed_under_its_service_with_the_released_types(svc, kv, endpoint, namespace):
    @svc.task(max_tries=1, keep=None)
    async def issue() -> None:
        raise LookupError("the table is missing")

    async def are_dead():
        return (await Queue(kv, "billing.issue").stats()).dead == 3

    async with svc:
        for _ in range(3):
            await issue.enqueue()
        await Queue(kv, "foreign").pause()
        reporter_of(svc).report("it is dry", "fill it")
        await eventually(are_dead)
        await eventually(lambda: read_problems(kv))
        rows, _ = await listed(endpoint, namespace, "billing")
    assert [row["kind"] for row in rows] == ["pump_stopped", "queue_failing", "dead_letters"]
    assert len({tuple((name, type(value)) for name, value in row.items()) for row in rows}) == 1


async def test_queue_with_a_waiting_retry_is_not_ok_on_a_terminal(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setattr("recipes.ctl.inventory.backlogs.queues.WATCH_SECONDS", SECONDS_MAX)
    queue = Queue(kv, "hooks")
    await queue.put_many(["fails", "succeeds"])
    async with queue.consumer(ttl=600) as jobs:
        await (await jobs.claim()).nack("no answer", delay=3600)
        await (await jobs.claim()).ack()
    assert "retrying, last error: no answer" in await on_terminal(endpoint, "queue", "--namespace", namespace)


async def test_report_is_found_in_a_namespace_without_a_separator(endpoint, namespace):
    async with Service("web", endpoints=endpoint, namespace=f"{namespace}eu", ttl=600) as svc:
        reporter_of(svc).report("it is dry", "fill it")
        await eventually(lambda: read_problems(svc.client))
        rows, notes = await listed(endpoint, f"{namespace}eu")
    assert [(row["cause"], row["namespace"]) for row in rows] == [("it is dry", f"{namespace}eu")]
    assert "were not checked" in notes


async def test_nested_namespace_is_listed_on_a_terminal_and_only_named_to_a_script(endpoint, namespace):
    async with Service("web", endpoints=endpoint, namespace=f"{namespace}staging/", ttl=600) as svc:
        reporter_of(svc).report("it is dry", "fill it")
        await Queue(svc.client, "mail").pause()
        await eventually(lambda: read_problems(svc.client))
        rows, notes = await listed(endpoint, namespace)
        assert rows == []
        assert "staging/ has 2 problems" in notes
        assert "it is dry" in await follow(endpoint, notes)
        assert "it is dry" in await on_terminal(endpoint, "problems", "--namespace", namespace)


async def test_failed_scan_is_named_and_keeps_the_exit_code(endpoint, namespace, monkeypatch):
    monkeypatch.setattr(LiveCatalog, "_list", AsyncMock(side_effect=UnavailableError("the scan timed out")))
    rows, notes = await listed(endpoint, namespace)
    assert rows == []
    assert "the scan timed out" in notes


async def test_empty_list_says_so_on_a_terminal_and_names_what_the_role_hides():
    with EmbeddedNode() as node:
        assert (await on_terminal(node.endpoint, "problems")).startswith("No problems were found.\n")
        assert await run(node.endpoint, "problems") == ("SERVICE  HOST  PID  AGE  PROBLEM\n", "")
        async with Client(node.endpoint, timeout=60) as kv:
            await Queue(kv, "mail").pause()
            for name in ("root", "app"):
                await kv.auth.add_role(name)
                await kv.auth.add_user(name, "secret")
                await kv.auth.grant_role(name, name)
            for prefix in ("services.", "topics"):
                await kv.auth.grant_permission("app", "read", prefix, prefix=True)
            await kv.auth.enable()
        text = await on_terminal(node.endpoint, "problems", "--user=app:secret")
    assert text.startswith("No problems were found in what could be checked.\n")
    assert "queues" in text
    assert "topics" not in text


async def test_outage_is_listed_and_fails_the_command(monkeypatch):
    monkeypatch.setattr(monitor, "RESPONSE_SECONDS_MAX", 0.1)
    with EmbeddedNode() as node:
        endpoint = node.endpoint
    output, notes = await run(endpoint, "problems", "--command-timeout=100ms", code=1)
    assert "No member responds" in output
    assert "The applications were not checked" in notes


async def test_dead_endpoint_is_named_although_the_members_cannot_be_listed(node, monkeypatch):
    monkeypatch.setattr(monitor, "RESPONSE_SECONDS_MAX", 1)
    monkeypatch.setattr(monitor.Monitor, "_list_members", AsyncMock())
    with EmbeddedNode() as stopped:
        dead = stopped.endpoint

    async def is_named():
        return f"{dead} is not responding" in (await run(f"{node.endpoint},{dead}", "problems", "--namespace=none/"))[0]

    await eventually(is_named)


async def test_hung_message_is_the_only_candidate_and_its_remedy_skips_it(svc, kv, endpoint, namespace, clock):
    handled, hung, release = [], [], threading.Event()

    @svc.subscribe("orders", keep=None)
    def charge(order: str, message: Message) -> None:
        if order == "hangs":
            hung.append(message.id)
            release.wait(SECONDS_MAX * 3)
        else:
            handled.append(order)

    async with svc:
        try:
            for order in ("a", "b", "c", "hangs"):
                await svc.publish("orders", order, key="k7")
            await eventually(lambda: hung)
            await svc.publish("orders", "d", key="k0")
            clock.now += 20
            await eventually(lambda: long_calls(kv))
            _, hint = await run(endpoint, "topics", "skip", "orders", "billing", "--namespace", namespace, code=128)
            assert f"running: message {hung[0]}" in hint
            assert "oldest" not in hint
            assert svc.health().problems == ()

            clock.now += 600
            await eventually(lambda: read_problems(kv))
            [row] = [row for row in (await listed(endpoint, namespace))[0] if row["kind"] == "handler_overdue"]
            assert hung[0] in row["cause"]
            await follow(endpoint, row["remedy"])
            await eventually(lambda: "d" in handled and not svc.health().problems)
        finally:
            release.set()
    assert [one.message.id for one in await Topic(kv, "orders").consume("billing").dead_letters()] == hung
    assert await long_calls(kv) == []


@pytest.mark.parametrize("form", ["task", "cron", "batch"])
async def test_first_call_is_overdue_eventually(svc, connect, endpoint, clock, form):
    kv = await connect()
    began = asyncio.Event()

    async def hang() -> None:
        began.set()
        await asyncio.Event().wait()

    async def hang_on_batch(orders: list[int]) -> None:
        await hang()

    if form == "task":
        svc.task(name="it's hung")(hang)
        expected = await Queue(kv, "it's hung").put({})
    elif form == "cron":
        svc.cron(1, name="report")(hang)
        expected = "report"
    else:
        svc.subscribe("orders", batch=2)(hang_on_batch)
        await Topic(kv, "orders").publish_many(["1", "2"], key="k")
        expected = "batch of 2"
    async with svc:
        await eventually(began.is_set)
        clock.now += _long_calls.UNKNOWN_HANDLER_SECONDS
        await eventually(lambda: causes(svc, "handler_overdue"))
        [problem] = svc.health().problems
        assert expected in problem.cause
        assert ("kvctl" in problem.remedy) == (form == "task")
        if form == "task":
            await follow(endpoint, problem.remedy)
            await eventually(lambda: not svc.health().problems)
    assert svc.health().problems == ()


@pytest.mark.parametrize(("timeout", "minutes"), [(None, [5, 4, 6, 9]), (86_400, [120])])
async def test_handlers_that_regularly_run_for_minutes_are_no_problem(
    svc, kv, endpoint, namespace, clock, monkeypatch, caplog, timeout, minutes
):
    monkeypatch.setattr(group_state, "STALLED_SECONDS", 0)
    monkeypatch.setattr(queue_state, "STALLED_SECONDS", 0)
    monkeypatch.setattr(queue_state, "BUSY_SECONDS", 0)
    running, checked = [], set()
    check = _long_calls.LongCalls._check
    monkeypatch.setattr(_long_calls.LongCalls, "_check", lambda calls: (check(calls), checked.add(calls)))

    async def render(order: int) -> None:
        running.append(asyncio.Event())
        await running[-1].wait()

    async def is_recorded():
        return {call.id for call in await long_calls(kv)} - recorded

    task = svc.task(timeout=timeout)(render)
    svc.subscribe("orders", timeout=timeout)(render)
    recorded = set()
    async with svc:
        for number in range(20):
            await task.enqueue(number)
            await svc.publish("orders", str(number), key="k")
        for duration in minutes:
            while recorded and running:
                running.pop().set()
            await eventually(lambda: len(running) == 2)
            # After a long call, the handler's next call is recorded as soon as it starts.
            if recorded:
                await eventually(is_recorded)
            clock.now += 60 * duration
            checked.clear()
            await eventually(lambda: len(checked) == 2)
            await eventually(is_recorded)
            recorded |= await is_recorded()
        rows, _ = await listed(endpoint, namespace)
        notes = await on_terminal(endpoint, "problems", "--namespace", namespace)
    assert rows == []
    assert "waits for a long call" in notes
    assert "has all slots busy" in notes
    assert "unusually long" not in caplog.text


@pytest.mark.parametrize("is_paused", [True, False], ids=["paused", "blocked"])
async def test_group_reports_its_losses_while_it_does_not_read(svc, kv, endpoint, namespace, monkeypatch, is_paused):
    monkeypatch.setattr(backlog, "PREFETCH_BYTES", 1)
    monkeypatch.setattr(loss_report, "POLL_SECONDS", 0.02)
    svc.topic("orders", shards=1, keep_messages=3)
    calls = []

    @svc.subscribe("orders")
    async def charge(order: int) -> None:
        calls.append(order)
        if not is_paused:
            await asyncio.Event().wait()

    async def publish_until_lost():
        await svc.publish("orders", "1", key="k")
        return [one for one in svc.health().problems if one.kind == "messages_lost"]

    async with svc:
        await svc.publish("orders", "0", key="k")
        await eventually(lambda: calls)
        if is_paused:
            _, notice = await run(endpoint, "topics", "pause", "orders", "billing", "--namespace", namespace)
            assert "the newest 3" in notice
        await eventually(publish_until_lost)
        if is_paused:
            [problem] = await publish_until_lost()
            calls.clear()
            await follow(endpoint, problem.remedy)
            await eventually(lambda: calls)


async def follow_note(endpoint, note):
    output, _ = await run(endpoint, *shlex.split(note.partition("“kvctl ")[2].partition("”")[0]))
    return output


async def notes_on_terminal(endpoint, namespace, word):
    """Return the lines with a word, and check that they are notes which a script does not get."""
    output = await on_terminal(endpoint, "problems", "--namespace", namespace)
    lines = [line for line in output.splitlines() if word in line]
    assert all(line.startswith("Note: ") for line in lines)
    if lines:
        assert await listed(endpoint, namespace) == ([], "")
    return lines


async def test_paused_group_is_a_note_only_while_messages_wait(kv, endpoint, namespace):
    topic = Topic(kv, "orders")
    async with topic.consume("billing", shards=1, ttl=600) as member:
        await topic.publish("first")
        await (await member.next()).ack()
    await run(endpoint, "topics", "pause", "orders", "billing", "--namespace", namespace)
    assert await notes_on_terminal(endpoint, namespace, "is paused") == []
    await topic.publish("second")
    [note] = await notes_on_terminal(endpoint, namespace, "is paused")
    assert "1 message is waiting" in note
    await follow_note(endpoint, note)
    assert await kv.get(KEYS.pause("billing")) is None


class Limits(BaseModel):
    pool: int = 1


async def test_deleted_settings_are_a_note_while_a_process_reads_them(svc, kv, endpoint, namespace):
    store = ConfigStore(kv, "config/billing")
    svc.config("config/billing", Limits, default=Limits())
    async with svc:
        await eventually(lambda: kv.range("config/billing@readers/processes/", prefix=True))
        await store.stage({"pool": 2}, percent=50)
        await store.abort()
        assert await notes_on_terminal(endpoint, namespace, "was deleted") == []
        await store.publish({"pool": 3}, why="more traffic")
        await kv.delete("config/billing")
        [note] = await notes_on_terminal(endpoint, namespace, "was deleted")
        assert "more traffic" in await follow_note(endpoint, note)
    assert await notes_on_terminal(endpoint, namespace, "was deleted") == []


@pytest.mark.parametrize("is_tree", [False, True], ids=["document", "tree"])
async def test_console_follows_the_deletion_and_the_return_of_settings(kv, endpoint, namespace, is_tree, monkeypatch):
    monkeypatch.setattr("recipes.ctl.inventory.live.live_catalog.REREAD_SECONDS", 0)
    await ConfigStore(kv, "limits", tree=is_tree).publish({"pool": 3})
    await kv.put("limits@readers/processes/digest/web1", "{}")
    key = "limits/pool" if is_tree else "limits"
    async with Client(endpoint) as root:
        live = LiveCatalog(root, prefix=namespace.encode())
        following = asyncio.create_task(live.run())
        try:
            await live.tried.wait()
            assert not live.deleted
            await kv.delete(key)
            await eventually(lambda: live.deleted == {f"{namespace}limits"})
            await kv.put(key, "{}")
            await eventually(lambda: not live.deleted)
        finally:
            following.cancel()
            await asyncio.wait({following})
