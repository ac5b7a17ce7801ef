"""The tools read many queues, topics and configurations in a few txns, with the results of separate reads."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from unittest.mock import Mock

import pytest

from kvserver.errors import Code
from kvserver.limits import TXN_OPERATIONS_MAX
from recipes import Client, ClientError, ConfigStore, Get, Put, Queue, Topic, Version
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.backlogs import queues
from recipes.ctl.inventory.backlogs.backlog import queue_backlog
from recipes.ctl.inventory.backlogs.topics import topic_names, topics
from recipes.ctl.inventory.configurations import Configuration, locate
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.ctl.inventory.reading.batching import BatchingClient, read_together
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.errors import CompactedError, DeadlineExceededError
from recipes.jobs.queue.keys import CLAIMS, PARKED, READY, queue_base
from tests.recipes.ctl.console.form_client import FormClient
from tests.support.interceptor import Requests, intercept

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

NAMES = [f"name-{number:03}" for number in range(200)]
REQUESTS_MAX = 200


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(queues, "WATCH_SECONDS", 0.01)


@pytest.fixture
def sent(monkeypatch):
    """The size of the response to each unary request of any client, or 0 if the request failed."""
    sizes = []

    async def record(request):
        sizes.append(0)
        place = len(sizes) - 1
        response = await request.send()
        sizes[place] = len(response)
        return response

    intercept(monkeypatch, None, record)
    return sizes


async def add_queues(kv: Client, names, value="job") -> None:
    """Give each queue ready jobs and a delayed job, and no worker."""

    async def add(name: str) -> None:
        await Queue(kv, name).put(value)
        await Queue(kv, name).put(value, delay=3600)

    await asyncio.gather(*map(add, names))


async def add_lagging_topic(kv: Client, name: str) -> None:
    async with Topic(kv, name).consume("billing", shards=1, ttl=600):
        pass
    await Topic(kv, name).publish("message")


async def test_problems_of_200_queues_and_200_topics_take_at_most_200_requests(secured, sent):
    async with secured.root.client() as kv:
        await add_queues(kv, NAMES)
        await asyncio.gather(*(add_lagging_topic(kv, name) for name in NAMES))
    for command in ("problems", "queue"):
        sent.clear()
        printed = await secured.root.kvctl(command, "--namespace", secured.namespace)
        assert len(sent) <= REQUESTS_MAX, command
        assert "not checked" not in printed
    assert printed.count("no worker") == len(NAMES)


@pytest.mark.parametrize("page", ["queues", "topics"])
async def test_console_lists_200_queues_or_topics_with_at_most_100_requests(kv, endpoint, namespace, sent, page):
    if page == "queues":
        await add_queues(kv, NAMES)
    else:
        await asyncio.gather(*(Topic(kv, name).publish("message") for name in NAMES))
    async with Console(ClusterAccess((endpoint,), timeout=60), Options(port=0)) as console:
        sent.clear()
        text = await FormClient(console.url).get(f"/{page}?in={namespace}")
        assert len(sent) <= 100
    assert all(name in text for name in NAMES[:100])


async def test_layouts_of_40_configurations_take_two_requests(kv, sent):
    expected = [Configuration(name, is_tree=name.endswith("7")) for name in NAMES[:40]]
    for one in expected:
        await ConfigStore(kv, one.key, tree=one.is_tree).publish({"size": 1})
    sent.clear()
    assert await locate(kv, NAMES[:40]) == expected
    assert len(sent) == 2


async def test_backlogs_equal_those_of_separate_reads(kv):
    names = NAMES[:40]
    await add_queues(kv, names[::2])
    for number, name in enumerate(names[::3]):
        await Queue(kv, name).put_many(["job"] * (number + 3))
    for _ in range(30):
        await Queue(kv, names[1]).put_many(["job"] * 50)
    async with Queue(kv, names[0]).consumer(ttl=600) as jobs:
        await (await jobs.claim()).nack("broken", delay=3600)
        await jobs.claim()
        together = await read_together(kv, names, queue_backlog)
        separate = [await queue_backlog(kv, name) for name in names]
    assert (together[0].items.running, together[0].retries.error) == (1, "broken")
    assert [replace(one, read_at=0) for one in together] == [replace(one, read_at=0) for one in separate]


async def test_backlog_orders_claims_by_age_and_counts_parked_ones_apart(kv):
    claims = queue_base("mail") + CLAIMS
    oldest, newest = [(await kv.put(claims + job, "worker token")).revision for job in "ba"]
    await kv.put(claims + "c", PARKED)
    backlog = await queue_backlog(kv, "mail")
    assert [claim.revision for claim in backlog.claims] == [oldest, newest]
    assert (backlog.items.running, backlog.items.parked) == (2, 1)


async def test_catalog_dates_the_oldest_job_of_each_queue(kv, endpoint):
    await add_queues(kv, NAMES[:2])
    async with Client(endpoint) as root:
        live = LiveCatalog(root, prefix=kv.namespace)
        await live.load()
    backlogs = [queue.backlog for queue in live.catalog.all(RecipeKind.QUEUE)]
    assert [list(one.written) for one in backlogs] == [[one.oldest_ready] for one in backlogs] != []


async def test_each_topic_is_listed_with_its_own_groups(kv):
    await add_lagging_topic(kv, "orders")
    await Topic(kv, "visits").publish("message")
    listed = await topics(kv, dict(await topic_names(kv)))
    assert [(one.name, one.groups) for one in listed] == [("orders", ("billing",)), ("visits", ())]


async def test_large_payloads_are_not_downloaded(kv, sent):
    await add_queues(kv, NAMES[:8], "x" * 500_000)
    sent.clear()
    assert [one.items.queued for one in await read_together(kv, NAMES[:8], queue_backlog)] == [1] * 8
    assert sum(sent) < 20_000


async def test_partly_readable_queue_does_not_hide_the_others(secured):
    viewer = await secured.add_user("viewer")
    readable = [queue_base(NAMES[0]), queue_base(NAMES[1]) + READY, queue_base(NAMES[2])]
    async with secured.root.client() as kv:
        await add_queues(kv, NAMES[:4])
    async with Client.from_env(secured.root.env) as root:
        for prefix in readable:
            await root.auth.grant_permission(viewer.name, "read", secured.namespace + prefix, prefix=True)
    listed = json.loads(await viewer.kvctl("queue", "--namespace", secured.namespace, "-w", "json"))
    assert [(one["queue"], one["due"], one["not_due"]) for one in listed] == [(NAMES[0], 1, 1), (NAMES[2], 1, 1)]


async def test_txns_are_full_and_results_keep_their_namespace_and_revision(kv, sent):
    await kv.put("a/key", "first")
    revision = (await kv.put("b/key", "second")).revision
    batching = BatchingClient(kv)
    sent.clear()
    found = await asyncio.gather(*(batching.namespaced(f"{one}/").range("key") for one in "ab" * TXN_OPERATIONS_MAX))
    assert len(sent) == 2
    assert [(one.first.key, one.first.text) for one in found] == [("key", "first"), ("key", "second")] * 128
    assert all(one.revision >= revision for one in found)


async def test_reads_are_sent_separately_if_their_txn_is_too_large(kv, monkeypatch):
    await kv.txn(then=[Put("a", "1"), Put("b", "2")])
    requests = Requests(kv, monkeypatch)
    requests.fail("Txn", ClientError(Code.RESOURCE_EXHAUSTED, "large"))
    assert [one.text for one in await read_together(kv, "ab", Client.get)] == ["1", "2"]
    assert requests.sent == ["Txn", "Range", "Range"]


@pytest.mark.parametrize("scan", [{"sort_by": "mod"}, {"min_mod_revision": 1}])
async def test_only_small_scans_by_revision_share_a_txn(kv, monkeypatch, scan):
    monkeypatch.setattr("recipes.ctl.inventory.reading.batching.SCANNED_KEYS_MAX", 2)
    await kv.txn(then=[Put(key, "") for key in ("a1", "a2", "b1", "b2", "c1", "c2", "c3")])
    requests = Requests(kv, monkeypatch)
    found = await read_together(kv, "abc", lambda view, key: view.range(key, prefix=True, **scan))
    assert list(map(len, found)) == [2, 2, 3]
    assert sorted(requests.sent) == ["Range", "Txn", "Txn"]


async def test_large_scans_run_four_at_a_time(kv, monkeypatch):
    monkeypatch.setattr("recipes.ctl.inventory.reading.batching.SCANNED_KEYS_MAX", 0)
    await kv.put("a", "")
    requests = Requests(kv, monkeypatch)
    in_flight = []

    async def record() -> None:
        in_flight.append(requests.in_flight)

    for _ in range(9):
        requests.before("Range", record)
    await read_together(kv, range(9), lambda view, _: view.namespaced("").range("a", sort_by="mod"))
    assert max(in_flight) == 4


async def test_shared_txn_keeps_the_namespace_and_the_timeout_of_its_callers(kv, monkeypatch):
    await kv.put("a", "")
    send = Mock(wraps=kv.rpc.kv.txn)
    monkeypatch.setattr(kv.rpc.kv, "txn", send)
    found = await read_together(kv, "aa", lambda view, key: view.txn(then=[Get(key)], timeout=70))
    assert [one.range(0).first.key for one in found] == ["a", "a"]
    assert [call.kwargs["timeout"] for call in send.call_args_list] == [70]


async def test_outage_is_reported_after_one_request(kv, monkeypatch):
    requests = Requests(kv, monkeypatch)
    requests.fail("Txn", DeadlineExceededError("no response"))
    with pytest.raises(DeadlineExceededError):
        await read_together(kv, NAMES, Client.get)
    assert requests.sent == ["Txn"]


async def test_failed_read_cancels_the_others(kv):
    tasks = []

    async def read(client, key):
        tasks.append(asyncio.current_task())
        if key == "bad":
            raise ValueError(key)
        await asyncio.Event().wait()

    with pytest.raises(ValueError, match="bad"):
        await read_together(kv, ["slow", "bad"], read)
    assert tasks[0].cancelling()


async def test_error_reaches_only_the_read_that_caused_it(secured):
    async with secured.root.client() as kv:
        old = (await kv.put("a", "1")).revision
        await kv.compact((await kv.put("a", "2")).revision)
        batching = BatchingClient(kv)
        error, item = await asyncio.gather(batching.get("a", revision=old), batching.get("a"), return_exceptions=True)
    assert (type(error), item.text) == (CompactedError, "2")


async def test_cancelling_the_first_caller_of_a_txn_does_not_stop_the_others(kv, monkeypatch):
    await kv.put("a", "1")
    batching = BatchingClient(kv)

    async def cancel_sender() -> None:
        sender.cancel()

    Requests(kv, monkeypatch).before("Txn", cancel_sender)
    sender, other = (asyncio.create_task(batching.get("a")) for _ in range(2))
    assert (await other).text == "1"
    assert sender.cancelled()


async def test_conditions_of_concurrent_txns_are_evaluated(kv):
    batching = BatchingClient(kv)
    results = await asyncio.gather(*(batching.txn([Version("a") == version], [Get("a")]) for version in (0, 1)))
    assert list(map(bool, results)) == [True, False]


async def test_writes_share_no_txn(kv):
    batching = BatchingClient(kv)
    first, second = await asyncio.gather(*(batching.txn(then=[Put(key, "")]) for key in "ab"))
    assert first.revision != second.revision
