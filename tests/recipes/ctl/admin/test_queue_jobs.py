"""``kvctl queue jobs`` and ``kvctl queue cancel``, and the tracebacks of subscriptions."""

from __future__ import annotations

import asyncio
import json
import shlex

import pytest

from recipes import Client, Queue, Service, Topic
from recipes.client.transport.channel import Channel
from recipes.ctl.inventory.backlogs.jobs import read_values
from recipes.jobs.queue.keys import LAST_FAILURES
from recipes.jobs.queue.listing import read_page
from recipes.jobs.queue.store import QueueStore
from tests.recipes.ctl.admin.commands import Kvctl, kvctl
from tests.recipes.leases import revoke_all
from tests.support.waiting import eventually

__all__ = ["kvctl"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

CONTROL = "no\x1b[2J route"


async def fail(job) -> None:
    with pytest.raises(OSError, match="route"):
        async with job:
            raise OSError(CONTROL)


async def test_kvctl_queue_jobs_lists_each_job_once_by_state_and_page(kv: Client, kvctl: Kvctl) -> None:
    queue = Queue(kv, "mail")
    dead = await queue.put("dead")
    running = [await queue.put("running"), await queue.put("running", id="custom")]
    queued = await queue.put_many(["queued"] * 3)
    delayed = await queue.put("delayed", delay=3600)
    async with queue.consumer(ttl=600, owner="web-1") as jobs:
        await (await jobs.claim()).reject(CONTROL)
        await jobs.claim()
        await jobs.claim()
        await kv.put("queues/mail/delayed/00000000000001/100/overdue", "queued")
        await kv.put("queues/mail/ready/readme", "no item")
        expected = [*running, "overdue", *queued, delayed, dead]

        listed, after = [], ""
        while page := json.loads(await kvctl("queue", "jobs", "mail", "--limit=3", f"--after={after}", "-w", "json")):
            listed += page
            after = page[-1]["cursor"]
        assert [job["id"] for job in listed] == expected
        assert all(job["state"] == job["value"] for job in listed)

        header, *rows = (await kvctl("queue", "jobs", "mail", "--state", "running")).splitlines()
        assert header.split() == ["ID", "STATE", "ATTEMPT", "WORKER", "WHEN", "VALUE", "ERROR"]
        assert [row.split()[:4] for row in rows] == [[job_id, "running", "1", "web-1"] for job_id in running]
        table = await kvctl("queue", "jobs", "mail")
        assert "due in " in table
        assert r"no\x1b[2J route" in table


async def test_listing_a_page_of_jobs_takes_a_few_small_requests_despite_a_large_backlog(
    kv: Client, monkeypatch
) -> None:
    queue = Queue(kv, "mail")
    for _ in range(5):
        await queue.put_many(["x" * 1000] * 100)
    for number in range(20):
        await queue.put("without headers", id=f"custom-{number}", priority=1)
    for number in range(20):
        await kv.put(f"queues/mail/claims/custom-{number}", "web-1 a1")
    sizes = []
    original = Channel.unary

    async def unary(*args, **options):
        response = await original(*args, **options)
        sizes.append(len(response))
        return response

    monkeypatch.setattr(Channel, "unary", unary)
    page = await read_page(QueueStore(kv, "mail"), limit=30)

    assert [job.status.state for job in page.jobs] == ["running"] * 20 + ["queued"] * 10
    assert page.cursor == page.jobs[-1].cursor
    assert len(sizes) == 8
    assert sum(sizes) < 25_000

    sizes.clear()
    assert await read_values(page.jobs[20:], 2500) == [b"x" * 1000] * 3 + [None] * 7
    assert sum(sizes) < 4000


async def test_kvctl_queue_jobs_shows_one_job_with_its_next_retry_and_traceback(kv: Client, kvctl: Kvctl) -> None:
    queue = Queue(kv, "mail", retry_delay=3600)
    job_id = await queue.put({"to": "ada"}, headers={"tenant": "acme"})
    async with queue.consumer() as jobs:
        await fail(await jobs.claim())

    job = json.loads(await kvctl("queue", "jobs", "mail", job_id, "-w", "json"))
    assert (job["state"], job["attempt"], job["headers"]) == ("delayed", 1, {"tenant": "acme"})
    assert json.loads(job["value"]) == {"to": "ada"}
    assert job["due_at"] > job["enqueued_at"]
    text = await kvctl("queue", "jobs", "mail", job_id)
    assert text.endswith("in fail\n    raise OSError(CONTROL)\nOSError: no\\x1b[2J route\n")
    assert "\x1b" not in text
    assert "a finished or cancelled job leaves no record" in await kvctl("queue", "jobs", "mail", "gone", code=1)


async def test_kvctl_queue_jobs_finds_a_job_and_lists_running_ones_across_queues(kv: Client, kvctl: Kvctl) -> None:
    mail, prints = Queue(kv, "mail"), Queue(kv, "print")
    first, second = await prints.put("first"), await mail.put("second")
    await mail.put("a", id="shared")
    await prints.put("b", id="shared")
    async with prints.consumer(ttl=600) as printer, mail.consumer(ttl=600) as mailer:
        await printer.claim()
        await mailer.claim()
        rows = (await kvctl("queue", "jobs", "--state", "running")).splitlines()[1:]
        assert [row.split()[:2] for row in rows] == [["print", first], ["mail", second]]
        for words in ([first], ["--id", first]):
            job = json.loads(await kvctl("queue", "jobs", *words, "-w", "json"))
            assert (job["queue"], job["value"]) == ("print", "first")
    assert "so name one: mail, print" in await kvctl("queue", "jobs", "--id", "shared", code=1)
    assert "job gone was not found" in await kvctl("queue", "jobs", "--id", "gone", code=1)


async def test_kvctl_queue_retry_waiting_ends_backoffs_and_leaves_other_delays(kv: Client, kvctl: Kvctl) -> None:
    queue = Queue(kv, "mail", retry_delay=3600)
    reminder = await queue.put("reminder", delay=3600, id="reminder")
    ids = [await queue.put("a"), await queue.put("b", id="custom"), await queue.put("c")]
    async with queue.consumer() as jobs:
        for _ in ids:
            await fail(await jobs.claim())
        assert "1 of 2 made due" in await kvctl("queue", "retry", "mail", "--waiting", ids[0], reminder, code=1)
        assert await kvctl("queue", "retry", "mail", "--waiting") == "mail: 2 retries are due now\n"
        again = [await jobs.try_claim() for _ in ids]
        assert [(job.id, job.tries) for job in again] == [(job_id, 2) for job_id in ids]
        assert await jobs.try_claim() is None


async def test_kvctl_queue_delete_dead_discards_only_dead_letters(kv: Client, kvctl: Kvctl, monkeypatch) -> None:
    monkeypatch.setattr("recipes.ctl.operations.jobs.DISCARDS_PER_TXN", 2)
    queue = Queue(kv, "mail")
    *dead, kept = await queue.put_many(["a", "b", "c", "kept"])
    async with queue.consumer() as jobs:
        for _ in dead:
            await (await jobs.claim()).reject()
    assert await kvctl("queue", "delete", "mail", "--dead") == "mail: 3 dead letters discarded\n"
    left = [item.key for item in await kv.range("queues/mail/", prefix=True) if not item.key.endswith(LAST_FAILURES)]
    assert [key.rpartition("/")[2] for key in left] == [kept]


async def test_kvctl_queue_cancel_stops_a_running_task_and_fails_for_a_missing_job(
    kv: Client, kvctl: Kvctl, endpoint: str, namespace: str, monkeypatch
) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=600)
    events = []

    @svc.task(prefetch=0)
    async def export():
        try:
            events.append("started")
            await asyncio.Event().wait()
        finally:
            events.append("ended")

    async with svc:
        running = await export.enqueue()
        waiting = await export.enqueue()
        await eventually(lambda: events)
        removed = json.loads(await kvctl("queue", "cancel", "shop.export", waiting, "-w", "json"))
        assert removed == {"queue": "shop.export", "id": waiting, "result": "removed"}
        assert "was running, and is removed" in await kvctl("queue", "cancel", "shop.export", running)
        await eventually(lambda: events == ["started", "ended"])
    assert "leaves no record" in await kvctl("queue", "cancel", "shop.export", running, code=1)
    # The lease of the cancellation receipts would outlast the test.
    revoke_all(endpoint)


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("jobs mail --state=failed", "expected one of running, queued, delayed, dead"),
        ("jobs mail --after=7", "invalid cursor"),
        ("jobs mail --limit=0", "must be at least 1"),
        ("jobs mail 7 --state=dead", "applies to the list of jobs"),
        ("jobs mail a/b", "without slashes"),
        ("jobs --state=dead", "for all queues, --id or --state running"),
        ("delete --dead", "expected one queue name"),
        ("cancel mail", "requires a queue name and a job ID"),
    ],
)
async def test_kvctl_queue_exits_with_a_usage_error_on_bad_arguments(kvctl: Kvctl, command: str, error: str) -> None:
    assert error in await kvctl("queue", *shlex.split(command), code=128)


async def test_kvctl_topics_shows_tracebacks_of_retries_and_dead_letters(kv: Client, kvctl: Kvctl) -> None:
    topic = Topic(kv, "orders")
    await topic.publish("bad")
    async with topic.consume("billing", shards=1, replay=True, max_tries=2, retry_delay=0) as group:
        await fail(await group.next())
        assert "in fail\n    raise OSError(CONTROL)" in await kvctl("topics", "orders", "--tracebacks")
        await fail(await group.next())

        (shard,) = json.loads(await kvctl("topics", "orders", "-w", "json"))
        assert shard["failure"] is None
        assert "Traceback" not in await kvctl("topics", "dead", "orders", "billing")
        text = await kvctl("topics", "dead", "orders", "billing", "--tracebacks")
        assert text.endswith("raise OSError(CONTROL)\nOSError: no\\x1b[2J route\n")
