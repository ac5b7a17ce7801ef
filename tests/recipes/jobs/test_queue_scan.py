"""What a scan of a queue reports, and when the first idle consumer scans again."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from recipes import Put, Queue, Session
from recipes.jobs.queue.consuming import idle_consumers
from recipes.jobs.queue.consuming.idle_consumers import QueueWatcher
from recipes.jobs.queue.scan import ReadyOrder
from recipes.jobs.queue.store import ItemPosition
from tests.recipes.jobs.queue_waits import clock
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX

__all__ = ["clock"]

pytestmark = pytest.mark.asyncio


async def test_scan_reports_the_due_items_and_the_time_until_the_next_one(kv, clock):
    queue = Queue(kv, "mail")
    assert (await queue._scanner.scan()).due_seconds is None
    ids = [await queue.put("x", delay=delay) for delay in (2, 5)]
    found = []
    began = clock.now
    for elapsed in (0, 1.9995, 2, 5):
        clock.now = began + elapsed
        scan = await queue._scanner.scan()
        found.append(([place.id for place in scan.free], scan.due_seconds, scan.more, scan.unlisted))
    assert found == [([], 2, False, 0), ([], 0.001, False, 0), (ids[:1], 3, False, 0), (ids, None, False, 0)]


@pytest.mark.parametrize("claims", [0, 3])
@pytest.mark.parametrize("delay", [0, 1])
async def test_scan_counts_the_free_items_that_it_has_not_listed(kv, clock, claims, delay):
    queue = Queue(kv, "mail")
    ids = await queue.put_many(["x"] * 40, delay=delay)
    clock.now += 1
    async with queue.consumer(ttl=600) as jobs:
        claimed = [await jobs.claim() for _ in range(claims)]
        scan = await queue._scanner.scan(10)
    assert 5 < len(scan.free) < len(ids) - claims
    assert [place.id for place in scan.free] == ids[claims : claims + len(scan.free)]
    assert (scan.more, scan.unlisted) == (True, len(ids) - claims - len(scan.free))
    assert scan.claimed_at == (claimed[-1].fencing_token if claimed else 0)


async def test_paused_queue_has_free_items_only_for_a_scan_that_asks_for_them(kv):
    queue = Queue(kv, "mail")
    job_id = await queue.put("x")
    await queue.pause()
    scan = await queue._scanner.scan()
    assert (scan.is_paused, scan.free, scan.more, scan.unlisted, scan.claimed_at) == (True, [], False, 0, 0)
    assert [place.id for place in (await queue._scanner.scan(paused=True)).free] == [job_id]


@pytest.mark.parametrize("is_taken", [False, True])
async def test_checking_consumer_leaves_the_first_one_time_to_claim_a_new_item(kv, monkeypatch, is_taken):
    queue, pause, scans = Queue(kv, "mail"), 1234, []

    async def first_consumer_acts(seconds):
        assert seconds == pause
        if is_taken and len(scans) == 1:
            await queue.pop()

    async def read():
        scans.append(await queue._scanner.scan())
        if not scans[-1].free:
            await queue.put("x")
        return scans[-1]

    monkeypatch.setattr(idle_consumers, "asyncio", Mock(wraps=asyncio, sleep=first_consumer_acts))
    async with Session(kv) as session, asyncio.timeout(SECONDS_MAX):
        await QueueWatcher(queue._store).until_free(read, session, pause)
    assert [len(scan.free) for scan in scans] == ([0, 0, 1] if is_taken else [0, 1])


@pytest.mark.parametrize("wanted", [1, 2, 5])
@pytest.mark.parametrize("priorities", [(100, 200), (200, 100)], ids=["ready first", "delayed first"])
async def test_scan_ends_before_an_item_that_an_unlisted_one_precedes(kv, clock, wanted, priorities):
    queue = Queue(kv, "mail")
    batches = [await queue.put_many(["x"] * 8, priority=one, delay=delay) for delay, one in enumerate(priorities)]
    clock.now += 1
    expected = batches[priorities.index(100)] + batches[priorities.index(200)]
    free = [place.id for place in (await queue._scanner.scan(wanted)).free]
    assert free == expected[: len(free)] != []


async def test_scan_passes_keys_of_another_program_in_a_few_requests(kv, monkeypatch):
    queue = Queue(kv, "mail")
    await kv.txn(then=[Put(f"queues/mail/ready/0 foreign {number}", "") for number in range(60)])
    job_id = await queue.put("x")
    requests = Requests(kv, monkeypatch)
    scan = await asyncio.wait_for(queue._scanner.scan(4), SECONDS_MAX)
    assert [place.id for place in scan.free] == [job_id]
    assert requests.sent == ["Txn"] * 5


async def test_ready_item_counts_as_no_later_than_the_one_behind_it_in_every_priority():
    order = ReadyOrder()
    for revision, at in ((10, 1.0), (20, 3.0)):
        order.observe(revision, at)

    def ready(priority, position, created):
        return ItemPosition(priority, True, position, f"{priority}-{position}", "", created)

    # The first item of each priority was rewritten after the first scan, but has kept its place.
    items = [ready(priority, position, created) for priority in (1, 2) for position, created in ((5, 15), (6, 6))]
    due = [ItemPosition(priority, False, 2000, f"{priority}-due", "", 7) for priority in (1, 2)]
    merged = order.merge(items, due, time_ms=4000, at=4.0)
    assert [place.id for place in merged] == ["1-5", "1-6", "1-due", "2-5", "2-6", "2-due"]


async def test_late_response_of_an_earlier_scan_replaces_the_observations_after_it():
    order = ReadyOrder()
    for at, revision in enumerate((10, 11, 12, 10)):
        order.observe(revision, at)
    assert order._scans == [(10, 0), (10, 3)]
