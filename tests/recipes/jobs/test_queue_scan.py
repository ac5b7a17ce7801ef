"""What a scan of a queue reports, and when the first idle consumer scans again."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Queue, Session
from recipes.jobs.queue import watcher
from recipes.jobs.queue.watcher import QueueWatcher
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio


class Clock:
    """Replaces the cluster's time for one queue."""

    def __init__(self, queue, monkeypatch):
        self.ms = 1_000_000
        monkeypatch.setattr(queue._store, "due_ms", self.due_ms)

    async def due_ms(self, delay):
        return self.ms + int(1000 * delay)


async def test_scan_reports_the_due_items_and_the_time_until_the_next_one(kv, monkeypatch):
    queue = Queue(kv, "mail")
    clock = Clock(queue, monkeypatch)
    assert (await queue._scanner.scan()).due_seconds is None
    ids = [await queue.put("x", delay=delay) for delay in (2, 5)]
    found = []
    for step_ms in (0, 1999, 1, 3000):
        clock.ms += step_ms
        scan = await queue._scanner.scan()
        found.append(([place.id for place in scan.free], scan.due_seconds, scan.more, scan.unlisted))
    assert found == [([], 2, False, 0), ([], 0.001, False, 0), (ids[:1], 3, False, 0), (ids, None, False, 0)]


@pytest.mark.parametrize("claims", [0, 3])
@pytest.mark.parametrize("delay", [0, 1])
async def test_scan_counts_the_free_items_that_it_has_not_listed(kv, monkeypatch, claims, delay):
    queue = Queue(kv, "mail")
    clock = Clock(queue, monkeypatch)
    ids = await queue.put_many(["x"] * 40, delay=delay)
    clock.ms += 1000
    async with queue.consumer() as jobs:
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
    sleep = asyncio.sleep

    async def first_consumer_acts(seconds):
        if seconds != pause:
            await sleep(seconds)
        elif is_taken and len(scans) == 1:
            await queue.pop()

    async def read():
        scans.append(await queue._scanner.scan())
        if not scans[-1].free:
            await queue.put("x")
        return scans[-1]

    monkeypatch.setattr(watcher.asyncio, "sleep", first_consumer_acts)
    async with Session(kv) as session, asyncio.timeout(SECONDS_MAX):
        await QueueWatcher(queue._store).until_free(read, session, pause)
    assert [len(scan.free) for scan in scans] == ([0, 0, 1] if is_taken else [0, 1])
