"""Idle consumers and candidates are silent, and still bypass a stalled or departed predecessor."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import AsyncMock, Mock

import pytest

from recipes import Client, Election, Lock, Put, Queue, Session
from recipes.errors import DeadlineExceededError
from recipes.jobs.queue.consuming import idle_consumers
from recipes.jobs.queue.consuming.idle_consumers import FRONT, QueueWatcher
from recipes.locks import contender
from recipes.testing import FaultProxy
from tests.recipes.conftest import Connect
from tests.recipes.jobs.queue_waits import in_line, running
from tests.recipes.lock_costs import Costs
from tests.support.etcd import OLD, GenuineEtcd
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

TTL = 600


@pytest.fixture(autouse=True)
def _short_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_consumers, "STALL_SECONDS", 0.01)


async def add_stalled(stack: AsyncExitStack, kv: Client, count: int) -> list[Session]:
    """Put entries into the wait list that never take an item."""
    sessions = [await stack.enter_async_context(Session(kv, ttl=TTL)) for _ in range(count)]
    for session in sessions:
        await kv.txn(then=[Put(f"queues/mail/waiting/{session.lease_id:x}-0", "stalled", lease=session)])
    return sessions


async def add_consumer(stack: AsyncExitStack, kv: Client) -> asyncio.Future[object]:
    jobs = await stack.enter_async_context(Queue(kv, "mail").consumer(ttl=TTL))
    return await stack.enter_async_context(running(jobs.claim()))


async def test_first_consumer_keeps_its_place_when_a_scan_times_out(kv: Client, connect: Connect, monkeypatch):
    worker = await connect()
    watchers, follow = [], QueueWatcher.follow
    monkeypatch.setattr(QueueWatcher, "follow", lambda *args: watchers.append(args[0]) or follow(*args))
    async with AsyncExitStack() as stack:
        claiming = await add_consumer(stack, worker)
        await eventually(lambda: watchers)
        requests = Requests(worker, monkeypatch)
        requests.fail("Txn", DeadlineExceededError("late"))
        watchers[0].on_resumed()
        await eventually(lambda: len(watchers) > 1)
        assert requests.sent == ["Txn", "Txn"]
        await Queue(kv, "mail").put("hello")
        await claiming


async def test_idle_consumers_and_election_candidates_send_no_requests(kv: Client, connect: Connect, monkeypatch):
    idle, polling = await connect(), await connect()
    costs, clock = Costs(monkeypatch, idle), Costs(monkeypatch, polling)
    monkeypatch.setattr(contender, "POLL_SECONDS", 0.01)
    watchers, follow = set(), QueueWatcher.follow
    monkeypatch.setattr(QueueWatcher, "follow", lambda self, start: (watchers.add(self), follow(self, start)))
    async with AsyncExitStack() as stack:
        for count in range(1, FRONT + 3):
            await add_consumer(stack, idle)
            await in_line(kv, count)
        await stack.enter_async_context(Election(idle, "boss", ttl=TTL).lead())
        await stack.enter_async_context(running(Election(idle, "boss", ttl=TTL).campaign()))
        await costs.asleep(FRONT + 2)
        await eventually(lambda: len(watchers) == FRONT)
        before = costs.requests.copy()
        # A waiter for a lock serves as a clock: the number of its polls shows that many poll intervals have passed.
        await stack.enter_async_context(Lock(kv, "clock", ttl=TTL))
        await stack.enter_async_context(running(Lock(polling, "clock", ttl=TTL).acquire()))
        await eventually(lambda: clock.requests["Txn"] > 20)
        assert costs.requests == before
        assert len(watchers) == FRONT


async def test_consumer_joining_a_long_wait_list_reads_only_a_few_entries(kv: Client, connect: Connect, monkeypatch):
    joining = await connect()
    costs = Costs(monkeypatch, joining)
    async with AsyncExitStack() as stack:
        await add_stalled(stack, kv, 5 * FRONT)
        await add_consumer(stack, joining)
        await costs.asleep(1)
        assert costs.keys == FRONT


async def test_queue_consumer_gets_an_item_past_a_stalled_first_waiter_after_those_between_leave(
    kv: Client, monkeypatch
):
    monkeypatch.setattr(idle_consumers, "CHECK_SECONDS", TTL)
    async with AsyncExitStack() as stack:
        _, *between = await add_stalled(stack, kv, FRONT + 3)
        claim = await add_consumer(stack, kv)
        await in_line(kv, FRONT + 4)
        for session in between:
            await session.close()
        await Queue(kv, "mail").put("x")
        await asyncio.wait_for(claim, SECONDS_MAX)


async def test_queue_consumer_gets_an_item_despite_many_stalled_consumers_waiting_ahead_of_it(kv: Client, monkeypatch):
    monkeypatch.setattr(idle_consumers, "CHECK_SECONDS", 0.01)
    async with AsyncExitStack() as stack:
        await add_stalled(stack, kv, FRONT + 1)
        claim = await add_consumer(stack, kv)
        await in_line(kv, FRONT + 2)
        await Queue(kv, "mail").put("x")
        await asyncio.wait_for(claim, SECONDS_MAX)


async def test_polling_lock_waiter_reads_only_its_predecessors_key(kv: Client, monkeypatch):
    monkeypatch.setattr(contender, "POLL_SECONDS", 0.01)
    reads, read = [], contender.Contender._read
    monkeypatch.setattr(contender.Contender, "_read", lambda *args: reads.extend(args[1].success) or read(*args))
    async with Lock(kv, "name", ttl=TTL) as held, running(Lock(kv, "name", ttl=TTL).acquire()):
        await eventually(lambda: len(reads) > 3)
        ranges = {(one.request_range.key, one.request_range.range_end) for one in reads}
        assert ranges == {(kv.namespace + held.key.encode(), b"")}


async def resign_during_outage(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The resignation is the last revision and is compacted, so a watch that resumes there might miss it."""
    async with FaultProxy(endpoint) as proxy, Client(endpoint) as kv, Client(proxy.endpoint) as cut_off:
        costs = Costs(monkeypatch, cut_off)
        leadership = await Election(kv, "compacted", ttl=TTL).campaign()
        async with running(Election(cut_off, "compacted", ttl=TTL).campaign()) as campaign:
            await costs.asleep(1)
            proxy.cut()
            await kv.delete(leadership.key)
            await kv.compact((await kv.range("compacted")).revision, physical=True)
            proxy.restore()
            await (await asyncio.wait_for(campaign, SECONDS_MAX)).resign()
        await leadership.resign()


async def test_election_candidate_notices_a_resignation_compacted_during_an_outage(endpoint: str, monkeypatch):
    await resign_during_outage(endpoint, monkeypatch)


async def test_election_candidate_notices_a_compacted_resignation_on_old_etcd(monkeypatch):
    with GenuineEtcd(release=OLD) as server:
        await resign_during_outage(server.endpoint, monkeypatch)


async def test_consumer_near_the_front_suspects_the_first_only_after_a_stall_and_a_shorter_pause(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = Queue(kv, "mail").consumer()._line
    monkeypatch.setattr(idle_consumers, "STALL_SECONDS", 0.01)
    monkeypatch.setattr(line, "until_free", until_free := AsyncMock())
    assert await line._suspects_stall(Mock(length=1, near_front=Mock(wait=AsyncMock())), Mock())
    _, _, pause = until_free.await_args.args
    assert 0 < pause < idle_consumers.STALL_SECONDS
