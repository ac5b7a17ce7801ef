"""``kvctl``'s commands about recipes, beside the recipes themselves."""

from __future__ import annotations

import asyncio
import io
import json
import os
import re
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from kvserver import __version__
from recipes import (
    Client,
    ConfigStore,
    Cron,
    Election,
    HotConfig,
    Lock,
    Once,
    Put,
    Queue,
    Registry,
    RWLock,
    Semaphore,
    Service,
    Status,
    Topic,
    Work,
)
from recipes._runtime.arguments import default_owner
from recipes.ctl.cli import main
from recipes.ctl.operations import instance_status
from recipes.jobs.queue.keys import DEAD, DELAYED
from recipes.jobs.queue.queue import DEAD_ITEMS_MAX
from recipes.pubsub.consumer_group.offsets import ShardProgress
from tests.recipes.ctl.admin.commands import SECONDS, Kvctl, kvctl
from tests.support.processes import refusing_port
from tests.support.waiting import eventually

__all__ = ["kvctl"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.mark.parametrize(
    ("command", "piped", "on_terminal"),
    [
        ("topics", "TOPIC MESSAGES OLDEST NEWEST", "TOPIC MESSAGES FIRST_OFFSET LAST_OFFSET"),
        ("work", "POOL WORKERS UNDER_WAY READY", "NAME WORKERS RUNNING QUEUED"),
        ("queue", "QUEUE READY DELAYED CLAIMED DEAD WAITING", "QUEUE QUEUED DELAYED RUNNING DEAD IDLE"),
    ],
)
async def test_ambiguous_headings_are_renamed_only_on_a_terminal(
    kvctl: Kvctl, endpoint: str, namespace: str, command: str, piped: str, on_terminal: str
) -> None:
    terminal = io.BytesIO()
    terminal.isatty = lambda: True
    arguments = [command, "--endpoints", endpoint, "--namespace", namespace, "--command-timeout", f"{SECONDS}s"]
    await asyncio.to_thread(main, arguments, io.BytesIO(), terminal, io.BytesIO(), {})
    assert " ".join(terminal.getvalue().decode().split()).startswith(on_terminal)
    assert " ".join((await kvctl(command)).split()).startswith(piped)


async def test_kvctl_work_on_a_terminal_does_not_count_a_taken_job_as_queued(kv: Client, endpoint, namespace) -> None:
    queue = Work(kv, "thumbnails").queue
    await queue.put_many(["a", "b", "c"])
    await kv.put("work.results/thumbnails/earlier", "{}")
    async with queue.consumer(ttl=600) as consumer:
        await anext(consumer)
        terminal = io.BytesIO()
        terminal.isatty = lambda: True
        arguments = ["work", "--endpoints", endpoint, "--namespace", namespace, "--command-timeout", f"{SECONDS}s"]
        await asyncio.to_thread(main, arguments, io.BytesIO(), terminal, io.BytesIO(), {})
    headings, row = map(str.split, terminal.getvalue().decode().splitlines())
    assert row[headings.index("QUEUED")] == "2"


async def test_kvctl_services_lists_instances(kv: Client, kvctl: Kvctl) -> None:
    registry = Registry(kv)
    async with (
        registry.register("payments", "10.0.0.5:80", instance_id="a", metadata={"zone": "a"}, tags=["gpu"], ttl=600),
        registry.register("payments", "10.0.0.6:80", instance_id="b", status="draining", ttl=600),
        registry.register("mail", "10.0.0.7:25", ttl=600),
    ):
        await kv.put("services/payments/broken", "{")
        assert (await kvctl("services")).splitlines() == [
            "SERVICE   INSTANCES  UP",
            "mail      1          1",
            "payments  3          1",
        ]
        instances = json.loads(await kvctl("services", "payments", "-w", "json"))
        assert [(one["id"], one["status"]) for one in instances] == [
            ("a", "up"),
            ("b", "draining"),
            ("broken", "unreadable"),
        ]
        assert 0 < instances[0]["seconds_left"] <= 600
        table = await kvctl("services", "payments", "-w", "table")
        assert table.startswith("┌──")
        assert "10.0.0.5:80" in table
    assert "cannot be listed" in await kvctl("services", "--format", "skydns", code=128)
    assert '"native", "grpc-naming" or "skydns"' in await kvctl("services", "x", "--format", "consul", code=128)
    assert "at most one service" in await kvctl("services", "a", "b", code=128)
    assert "not supported as output format" in await kvctl("services", "-w", "fields", code=4)


@pytest.fixture
def shop(kv: Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Service:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", f"{SECONDS}s")
    monkeypatch.setattr(instance_status, "RESPONSE_SECONDS_MAX", SECONDS)
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=600, concurrency=8, version="2.4.1")
    svc.register(address="10.0.0.5:80", check=None, drain=0)
    svc.task(name="mail")(lambda: None)
    svc.task(name="rows", pool="imports")(lambda: None)
    svc.cron("0 3 29 2 *", name="sweep")(lambda: None)
    return svc


async def test_kvctl_workers_lists_running_processes(shop: Service, kvctl: Kvctl) -> None:
    async with shop:
        await eventually(shop.workers)
        header, row = (await kvctl("workers")).splitlines()
        assert header.split() == [
            "SERVICE",
            "HOST",
            "PID",
            "VERSION",
            "LIBRARY",
            "UPTIME",
            "POOLS",
            "STATE",
            "HANDLERS",
        ]
        assert row.split()[:5] == ["shop", socket.gethostname(), str(os.getpid()), "2.4.1", __version__]
        assert " ".join(row.split()).endswith("default imports running 2 tasks, 1 cron job")
        assert (await kvctl("workers", "shop")).endswith("sweep mail rows\n")
        (record,) = json.loads(await kvctl("workers", "shop", "-w", "json"))
        assert (record["pid"], record["concurrency"], record["state"]) == (os.getpid(), 8, "running")
        assert (record["service_version"], record["version"]) == ("2.4.1", __version__)
        assert [one["pool"] for one in record["handlers"]] == ["default", "default", "imports"]
        assert json.loads(await kvctl("workers", "sho", "-w", "json")) == []


async def test_a_drained_instance_stays_drained_until_undrain(kv: Client, shop: Service, kvctl: Kvctl) -> None:
    async def states() -> list[tuple[str, str | None]]:
        return [(one["status"], one["requested"]) for one in json.loads(await kvctl("services", "shop", "-w", "json"))]

    def is_registered() -> Awaitable[object]:
        return kv.get("services/shop/10.0.0.5:80")

    async def is_deregistered() -> bool:
        return not await is_registered()

    async with shop:
        await eventually(is_registered)
        assert "instances: 10.0.0.5:80" in await kvctl("services", "drain", "shop", "10.0.0.5", code=1)
        assert "also across restarts" in await kvctl("services", "drain", "shop", "10.0.0.5:80")
        assert await states() == [("draining", "draining")]
    await eventually(is_deregistered)
    assert await states() == [("stopped", "draining")]
    async with shop:
        await eventually(is_registered)
        assert await states() == [("draining", "draining")]
        await kvctl("services", "undrain", "shop", "10.0.0.5:80")
        assert await states() == [("up", None)]
        await kvctl("services", "drain", "shop", "10.0.0.5:80")
    await eventually(is_deregistered)
    await kvctl("services", "undrain", "shop", "10.0.0.5:80")
    assert await states() == []
    assert "is not registered" in await kvctl("services", "undrain", "shop", "10.0.0.5:80", code=1)
    assert "takes a service and the ID" in await kvctl("services", "drain", "shop", code=128)


async def test_kvctl_drain_of_a_registered_instance_warns_that_it_lasts_only_until_the_process_exits(
    kv: Client, shop: Service, kvctl: Kvctl
) -> None:
    async with Registry(kv).register("drain", "10.0.0.6:80", instance_id="a", ttl=600) as registration:
        assert "or its process exits" in await kvctl("services", "drain", "drain", "a")
        assert registration.instance.status is Status.DRAINING
        assert "10.0.0.6:80" in await kvctl("services", "drain"), "without arguments, it is a service's name"


async def test_kvctl_locks_and_elections_list_their_holders(
    kv: Client, connect: Callable[[], Awaitable[Client]], kvctl: Kvctl
) -> None:
    async with Lock(kv, "jobs/nightly", ttl=600, owner="ann") as held:
        waiting = asyncio.ensure_future(Lock(await connect(), "jobs/nightly", ttl=600, owner="bob").acquire())
        async with asyncio.timeout(SECONDS), kv.watch("jobs/", prefix=True, start_revision=held.fencing_token) as keys:
            await anext(keys)
            await anext(keys)
        await kv.put("jobs/nightly/other", "no lock")
        found = json.loads(await kvctl("locks", "-w", "json"))
        assert [(one["lock"], one["state"], one["owner"]) for one in found] == [
            ("jobs/nightly", "holds", "ann"),
            ("jobs/nightly", "waits", "bob"),
        ]
        assert found[0]["token"] == held.fencing_token < found[1]["token"]
        assert (await kvctl("locks", "elsewhere")).split() == ["LOCK", "STATE", "OWNER", "TOKEN", "SECONDS_LEFT"]
        waiting.cancel()
        await asyncio.wait({waiting})
    async with Election(kv, "reports", ttl=600).lead("10.0.0.5:80"):
        (leader,) = json.loads(await kvctl("elections", "reports", "-w", "json"))
        assert (leader["election"], leader["state"], leader["value"]) == ("reports", "leads", "10.0.0.5:80")


async def test_kvctl_elections_omits_semaphores_and_read_write_locks(kv: Client, kvctl: Kvctl) -> None:
    async def listed(*prefix: str) -> list[str]:
        return [one["election"] for one in json.loads(await kvctl("elections", *prefix, "-w", "json"))]

    async with (
        Semaphore(kv, "exports", 2),
        RWLock(kv, "db").read_lock(),
        Election(kv, "leaders/shop/write").lead(),
        Election(kv, "cache/write").lead(),
    ):
        assert await listed() == ["leaders/shop/write"]
        assert await listed("cache/write") == ["cache/write"]


async def test_kvctl_topics_shows_offsets_and_group_lag(kv: Client, kvctl: Kvctl) -> None:
    orders = Topic(kv, "orders")
    offsets = [await orders.publish(str(number), key="same") for number in range(5)]
    await orders.trim(through=offsets[0])
    await Topic(kv, "order").publish("x")
    async with orders.consume("billing", shards=2, max_tries=1) as deliveries:
        async with await deliveries.next(timeout=SECONDS):
            pass
        await (await deliveries.next(timeout=SECONDS)).nack("by the test")
    topics = json.loads(await kvctl("topics", "-w", "json"))
    assert [(one["topic"], one["messages"], one["groups"]) for one in topics] == [
        ("order", 1, []),
        ("orders", 4, ["billing"]),
    ]
    assert [topics[1][name] for name in ("oldest", "newest", "gone")] == [offsets[1], offsets[4], offsets[0]]
    shards = json.loads(await kvctl("topics", "orders", "-w", "json"))
    assert [one["group"] for one in shards] == ["billing", "billing"]
    assert sorted((one["waiting"], one["dead"]) for one in shards) == [(0, 0), (2, 1)]


async def test_kvctl_topic_lag_excludes_messages_that_were_acknowledged_out_of_order(kv: Client, kvctl: Kvctl) -> None:
    orders = Topic(kv, "orders")
    for number in range(4):
        await orders.publish(str(number), key=str(number))
    async with orders.consume("billing", shards=1) as deliveries:
        slow = await deliveries.next(timeout=SECONDS)
        for _ in range(2):
            await (await deliveries.next(timeout=SECONDS)).ack()
        (shard,) = json.loads(await kvctl("topics", "orders", "-w", "json"))
        assert (shard["waiting"], shard["offset"]) == (2, slow.message.offset - 1)


async def test_kvctl_topics_shows_lost_messages_and_deletes_a_topic(kv: Client, kvctl: Kvctl) -> None:
    async with Topic(kv, "orders").consume("billing", shards=1) as member:
        await kvctl("topics", "publish", "orders", "handled")
        await (await member.next(timeout=SECONDS)).ack()
        assert "running consumers" in await kvctl("topics", "delete", "orders", code=1)
    for text in ("lost", "kept"):
        await kvctl("topics", "publish", "orders", text, "--keep-bytes", "4")
    (shard,) = json.loads(await kvctl("topics", "orders", "-w", "json"))
    assert (shard["waiting"], shard["lost"]) == (1, 1)
    assert "group name" in await kvctl("topics", "delete", "orders", "--group", "", code=128)
    deleted = await kvctl("topics", "delete", "orders", "--group", "billing")
    assert deleted == "group billing of topic orders deleted: 5 keys removed\n"
    assert await kvctl("topics", "delete", "orders") == "topic orders deleted: 3 keys removed\n"
    assert not await kv.range("", prefix=True)


async def test_kvctl_queue_shows_counts_and_dead_letters(kv: Client, kvctl: Kvctl) -> None:
    await Queue(kv, "mail").put("later", delay=3600)
    jobs = Queue(kv, "mail-out", max_tries=1)
    await kvctl("queue", "push", "mail-out", "broken", "--header", "tenant=\x1b[2Jacme")
    await jobs.put("fine")
    async with jobs.consumer(ttl=600) as consumer:
        await (await consumer.claim(timeout=SECONDS)).nack("by the test")
    header, later, unserved = (await kvctl("queue")).splitlines()
    assert header == "QUEUE     READY  DELAYED  CLAIMED  DEAD  WAITING  RETRYING  OLDEST  STATE"
    assert later == "mail      0      1        0        0     0        0         -       ok"
    assert re.fullmatch(r"mail-out  1      0        0        1     0        0         \d+(s|min) +no worker", unserved)
    (dead,) = json.loads(await kvctl("queue", "mail-out", "-w", "json"))
    assert (dead["value"], dead["tries"], dead["error"]) == ("broken", 1, "by the test")
    assert dead["headers"] == {"tenant": "\x1b[2Jacme"}
    assert "tenant=\\x1b[2Jacme" in await kvctl("queue", "dead", "mail-out")


async def test_kvctl_queue_table_counts_each_item_once(kv: Client, kvctl: Kvctl) -> None:
    queue = Queue(kv, "mail")
    await queue.put("running")
    async with queue.consumer(ttl=600) as consumer, await consumer.claim(timeout=SECONDS):
        await kv.put(f"queues/mail/{DELAYED}{1:014d}/100/long-due", "due")
        await queue.put("later", delay=3600)
        await queue.put("queued")
        await queue.put("queued too")
        assert (await kvctl("queue")).splitlines()[1].split()[:4] == ["mail", "3", "1", "1"]
        (record,) = json.loads(await kvctl("queue", "-w", "json"))
        assert (record["due"], record["not_due"], record["ready"], record["delayed"]) == (3, 1, 3, 2)


async def test_kvctl_queue_pause_and_resume_print_json(kvctl: Kvctl) -> None:
    for command, paused, changed in (("pause", True, True), ("pause", True, False), ("resume", False, True)):
        printed = json.loads(await kvctl("queue", command, "mail", "-w", "json"))
        assert printed == {"queue": "mail", "paused": paused, "changed": changed}


async def test_truncated_dead_letter_list_names_the_command_that_shows_the_rest(
    kv: Client, endpoint: str, namespace: str
) -> None:
    keys = [f"queues/mail/{DEAD}100/{number}" for number in range(DEAD_ITEMS_MAX + 1)]
    await kv.txn(then=[Put(key, "letter") for key in keys])
    out, err = io.BytesIO(), io.BytesIO()
    command = ["queue", "mail", "--endpoints", endpoint, "--namespace", namespace, "--command-timeout", f"{SECONDS}s"]
    assert await asyncio.to_thread(main, command, io.BytesIO(), out, err, {}) == 0
    assert out.getvalue().count(b"letter") == DEAD_ITEMS_MAX
    assert b"kvctl queue jobs mail --state dead" in err.getvalue()


async def test_kvctl_config_publishes_stages_and_rolls_back(kv: Client, kvctl: Kvctl, tmp_path: Path) -> None:
    document = tmp_path / "settings.json"
    document.write_text('{"size": 1}\n')
    assert (await kvctl("config", "publish", "c", str(document), "--why", "begin")).startswith("c: published, version ")
    await kvctl("config", "publish", "c", "--who", "ann", stdin='{"size": 2}\n')
    first, second = (entry.version for entry in reversed(await ConfigStore(kv, "c").history()))
    assert await kvctl("config", "diff", "c", str(first)) == (
        f'--- c {first}\n+++ c {second}\n@@ -1 +1 @@\n-{{"size": 1}}\n+{{"size": 2}}\n'
    )
    lines = (await kvctl("config", "history", "c")).splitlines()
    assert lines[0].split() == ["VERSION", "ACTION", "WHEN", "WHO", "WHY"]
    assert lines[1].split()[:2] == [str(second), "publish"]
    assert lines[2].endswith("begin")
    async with HotConfig(kv, "c", model=dict[str, int], labels={"zone": "a"}) as config:
        await kvctl("config", "rollback", "c", str(first), "--why", "back")
        await config.wait_for(lambda now: now["size"] == 1, timeout=SECONDS)
        await kvctl("config", "stage", "c", "--label", "zone=a", stdin='{"size": 3}')
        await config.wait_for(lambda now: now["size"] == 3, timeout=SECONDS)
        await kvctl("config", "abort", "c")
        await config.wait_for(lambda now: now["size"] == 1, timeout=SECONDS)
        await kvctl("config", "stage", "c", "--percent", "50", stdin='{"size": 4}')
        (promoted,) = json.loads(await kvctl("config", "promote", "c", "-w", "json"))
        await config.wait_for(lambda now: now["size"] == 4, timeout=SECONDS)
        assert config.version == promoted["version"]
    stale = await kvctl("config", "publish", "c", "--expect", str(first), stdin="{}", code=1)
    assert "another client changed it" in stale
    assert "cannot be read" in await kvctl("config", "publish", "c", stdin="{", code=1)
    assert "No such file" in await kvctl("config", "publish", "c", str(tmp_path / "none"), code=1)
    assert "invalid version" in await kvctl("config", "rollback", "c", "last", code=128)
    assert "has no version 1" in await kvctl("config", "rollback", "c", "1", code=1)
    assert "takes one key" in await kvctl("config", "history", code=128)
    assert "expected name=value" in await kvctl("config", "stage", "c", "--label", "a", stdin="{}", code=128)
    assert "needs percent below 100" in await kvctl("config", "stage", "c", stdin="{}", code=128)


async def test_kvctl_error_names_the_unreachable_endpoint(endpoint: str) -> None:
    err = io.BytesIO()
    nowhere = f"127.0.0.1:{refusing_port()}"
    arguments = ["services", "--endpoints", nowhere, "--command-timeout", "100ms"]
    assert await asyncio.to_thread(main, arguments, io.BytesIO(), io.BytesIO(), err, {}) == 1
    assert nowhere in err.getvalue().decode()


async def test_kvctl_queue_retry_requeues_dead_letters(kv: Client, kvctl: Kvctl) -> None:
    queue = Queue(kv, "mail", max_tries=1)
    names = await queue.put_many(["a", "b", "c"])
    async with queue.consumer(ttl=600) as jobs:
        for _ in names:
            await (await jobs.claim(timeout=SECONDS)).nack("by the test")
    assert await kvctl("queue", "retry", "mail", names[1]) == "mail: 1 put back\n"
    assert "the rest are not dead letters" in await kvctl("queue", "retry", "mail", names[1], names[2], code=1)
    assert [item.text for item in await queue.dead_letters()] == ["a"]
    assert await kvctl("queue", "retry", "mail") == "mail: 1 put back\n"
    assert (await queue.stats()).ready == 3
    # "re" is taken as a queue's name, and not as an abbreviation of a subcommand.
    assert await kvctl("queue", "re", "-w", "json") == "[]\n"
    assert "requires a queue name" in await kvctl("queue", "retry", code=128)


async def test_kvctl_shows_a_worker_pools_workers_job_progress_and_per_worker_backlog(kv: Client, kvctl: Kvctl) -> None:
    work = Work(kv, "thumbnails")
    job_id = await work.submit("cat.png")
    async with work.worker("ada", data="4 cores") as ada, work.worker("bob"):
        job = await ada.next(timeout=SECONDS)
        await job.report(0.5, "resizing")
        assert (await kvctl("work", "thumbnails")).splitlines() == [
            f"WORKER  JOB{' ' * (len(job_id) - 3)}  DONE  NOTE      ABOUT",
            f"ada     {job_id}  50%   resizing  4 cores",
            f"bob     -{' ' * (len(job_id) - 1)}  -     -         -",
        ]
        (pool,) = json.loads(await kvctl("work", "-w", "json"))
        assert (pool["pool"], pool["workers"], pool["under_way"], pool["results"]) == ("thumbnails", 2, 1, 0)
        await job.ack()
    (pool,) = json.loads(await kvctl("work", "-w", "json"))
    assert (pool["workers"], pool["under_way"], pool["results"]) == (0, 0, 1)
    await work.submit("dog.png", worker="cy")
    assert " ".join((await kvctl("work", "thumbnails")).split()) == "WORKER JOB DONE NOTE ABOUT INBOX cy - - - - 1"
    assert "@" not in await kvctl("queue")


async def test_kvctl_lists_run_once_tasks_with_their_state_and_result(kv: Client, kvctl: Kvctl) -> None:
    async with Once(kv, "migration-42") as once:
        once.set_result("3 tables")
    with pytest.raises(ZeroDivisionError):
        async with Once(kv, "migration-43"):
            raise ZeroDivisionError("no")
    found = json.loads(await kvctl("once", "-w", "json"))
    assert [(one["name"], one["state"], one["text"]) for one in found] == [
        ("migration-42", "done", "3 tables"),
        ("migration-43", "failed", "ZeroDivisionError: no"),
    ]
    assert len((await kvctl("once", "migration-42")).splitlines()) == 2


async def test_kvctl_cron_lists_jobs_and_runs(kv: Client, kvctl: Kvctl) -> None:
    for job, retry in (("plain", False), ("report", True)):
        async with Cron(kv, job, 3600, late=3600, retry=retry) as cron:
            await cron.next(timeout=SECONDS)
            (running,) = json.loads(await kvctl("cron", job, "-w", "json"))
            assert running["process"] == default_owner()
            assert (running["state"], running["tries"]) == (("running", 1) if retry else (None, None))
            if retry:
                assert json.loads(await kvctl("cron", "-w", "json"))[1]["running"] == 1
    (ended,) = json.loads(await kvctl("cron", "report", "-w", "json"))
    assert (ended["process"], ended["state"]) == (default_owner(), "ended")
    assert ended["seconds"] > 0
    interrupted = Cron(kv, "cut", 3600, late=3600, retry=True)
    with pytest.raises(RuntimeError):
        async with interrupted:
            await interrupted.next(timeout=SECONDS)
            raise RuntimeError
    (waiting,) = json.loads(await kvctl("cron", "cut", "-w", "json"))
    assert (waiting["state"], waiting["tries"]) == ("waiting", 1)
    assert [line.split()[0] for line in (await kvctl("cron")).splitlines()] == ["JOB", "cut", "plain", "report"]


async def test_kvctl_topics_retry_redelivers_dead_letters(kv: Client, kvctl: Kvctl) -> None:
    topic = Topic(kv, "orders")
    for text in ("a", "b"):
        await topic.publish(text)
    async with topic.consume("billing", max_tries=1, ttl=600) as group:
        for _ in range(2):
            await (await group.next(timeout=SECONDS)).nack("by the test")
        dead = json.loads(await kvctl("topics", "dead", "orders", "billing", "-w", "json"))
        assert [(letter["tries"], letter["error"]) for letter in dead] == [(1, "by the test")] * 2
        assert await kvctl("topics", "retry", "orders", "billing", dead[0]["id"]) == "orders, billing: 1 given back\n"
        async with await group.next(timeout=SECONDS) as message:
            assert (message.id, message.text) == (dead[0]["id"], dead[0]["value"])
    assert "the rest are not dead letters" in await kvctl("topics", "retry", "orders", "billing", "none", code=1)
    assert await kvctl("topics", "retry", "orders", "billing") == "orders, billing: 1 given back\n"
    assert "requires a topic" in await kvctl("topics", "retry", "orders", code=128)
    assert "requires a topic" in await kvctl("topics", "dead", code=128)


async def test_kvctl_listings_escape_control_characters_and_bytes_that_are_not_utf8(kv: Client, kvctl: Kvctl) -> None:
    name, text, shown = "caf\udce9", "\x1b[2Jé\nnext", r"\x1b[2Jé\nnext"
    queue = Queue(kv, name, max_tries=1)
    await queue.put(text)
    async with queue.consumer(ttl=600) as jobs:
        await (await jobs.claim(timeout=SECONDS)).nack(text)
    await Topic(kv, name).publish(text)
    await kv.put(f"topics.groups/{name}/{name}/shards/0", ShardProgress(0).encode())
    await kv.put(f"services/{name}/{name}", json.dumps({"address": "a:1", "metadata": {text: text}}))
    await ConfigStore(kv, name).publish("{}", why=text)
    async with Once(kv, name) as once:
        once.set_result(text)
    async with Lock(kv, name, ttl=600, owner=text):
        for command in ("queue", "topics", "services", "once", "locks", "elections"):
            assert r"caf\xe9" in await kvctl(command)
            assert r"caf\xe9" in json.loads(await kvctl(command, "-w", "json"))[0].values()
            json.loads(await kvctl(command, name, "-w", "json"))
        for words in (["queue"], ["services"], ["once"], ["locks"], ["config", "history"]):
            _, row = (await kvctl(*words, name)).splitlines()
            assert shown in row
            lines = (await kvctl(*words, name, "-w", "table")).splitlines()
            assert shown in lines[3]
            assert len(set(map(len, lines))) == 1
    lease = await kv.grant_lease(600)
    await kv.put(f"{name}/{lease:x}", text, lease=lease)
    assert shown in await kvctl("locks", "release", name)
    await kv.revoke_lease(lease)
    assert json.loads(await kvctl("queue", name, "-w", "json"))[0]["value"] == text
    assert "has no consumer group" in await kvctl("topics", "dead", name, name, code=1)
    assert r"lock caf\xe9 is not held" in await kvctl("locks", "release", name, code=1)
    assert "not UTF-8" in await kvctl("config", "publish", "c", "--why", name, stdin="{}", code=128)
