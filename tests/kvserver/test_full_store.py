"""Applications on a real server whose budget is small: with the default policy no operator has to act."""

from __future__ import annotations

import asyncio
import os
import re
import sys
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.server import Server
from recipes import Client, ClientError, Delete, Election, Lock, Put, Queue, Registry, RWLock, Semaphore, Topic, Work
from tests.recipes.backlogs.stores import ignore_used_space
from tests.support.processes import NodeProcess
from tests.support.suites import in_release

pytestmark = pytest.mark.asyncio

FULL = "etcdserver: mvcc: database space exceeded"
SECONDS = 60


@pytest.fixture(autouse=True)
def _backlogs_may_fill_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_used_space(monkeypatch)


@asynccontextmanager
async def small_store(folder: Path, quota_bytes: int, **flags: str) -> AsyncIterator[tuple[Server, Client]]:
    config = Config(
        listen_client_urls=("http://127.0.0.1:0",),
        data_dir=str(folder),
        quota_backend_bytes=quota_bytes,
        unsafe_no_fsync=True,
        **flags,
    )
    async with Server(config) as server, Client(server.client_url, timeout=SECONDS) as kv:
        yield server, kv


async def run_away(produce: Callable[[], Awaitable[object]]) -> int:
    """Produce until the store rejects it; return how often it succeeded."""
    count = 0
    with pytest.raises(ClientError, match=FULL):
        for count in range(100_000):  # noqa: B007
            await produce()
    return count


async def metric(server: Server, name: str) -> float:
    def scrape() -> str:
        with urllib.request.urlopen(f"{server.client_url}/metrics", timeout=SECONDS) as response:
            return response.read().decode()

    (value,) = re.findall(rf"(?m)^{re.escape(name)} (\S+)$", await asyncio.to_thread(scrape))
    return float(value)


@pytest.mark.parametrize("policy", ["auto", "etcd"])
async def test_a_burst_of_large_writes_stays_below_the_quota(tmp_path: Path, policy: str) -> None:
    value = b"x" * 400_000
    async with small_store(tmp_path, 2_000_000, space_policy=policy) as (_, kv):
        results = await asyncio.gather(*(kv.put(f"k{n}", value) for n in range(12)), return_exceptions=True)
        refused = [result for result in results if isinstance(result, ClientError)]
        assert {error.message for error in refused} == {FULL}
        stored = await kv.range("k", prefix=True, keys_only=True)
        assert len(stored) == 12 - len(refused) == 4
        with pytest.raises(ClientError, match=FULL):
            await kv.txn(then=[Put("another", value)])
        # A full store never rejects a request that frees space.
        assert (await kv.txn(then=[Delete("k", prefix=True)])).succeeded


@pytest.mark.slow
async def test_locks_are_still_granted_after_their_holders_write_many_times_the_storage_quota(tmp_path: Path) -> None:
    async def work(name: str) -> None:
        for _ in range(100):
            async with Lock(kv, name) as held:
                assert (await kv.txn(when=[held.guard()], then=[Put("report", "x" * 500)])).succeeded

    async with small_store(tmp_path, 100_000) as (server, kv):
        await asyncio.gather(*(work(f"jobs/{number % 4}") for number in range(8)))
        assert await metric(server, "kvserver_pressure_compactions_total") > 0
        assert await metric(server, "kvserver_space_rejections_total") == 0


@pytest.mark.slow
@pytest.mark.parametrize("producer", ["queue", "topic", in_release("expiring topic"), in_release("plain keys")])
async def test_locks_and_elections_still_work_after_a_runaway_producer_fills_the_store(
    tmp_path: Path, producer: str
) -> None:
    async with small_store(tmp_path, 500_000) as (server, kv):
        queue = Queue(kv, "mail")
        # A topic can fill the store only if its default limit is turned off.
        topic = Topic(kv, "news", keep_messages=None)
        expiring = Topic(kv, "news", keep_messages=None, keep_seconds=86_400)
        produce = {
            "queue": lambda: queue.put("x" * 1000),
            "topic": lambda: topic.publish("x" * 1000),
            "expiring topic": lambda: expiring.publish("x" * 1000),
            "plain keys": lambda: kv.put(os.urandom(8), "x" * 1000),
        }[producer]
        # Use the semaphore once before the store is full, because its first use stores its size permanently.
        async with Semaphore(kv, "permits", 2):
            pass
        assert await run_away(produce) > 300
        await run_away(lambda: kv.put(os.urandom(8), ""))
        async with Client(server.client_url, timeout=SECONDS) as other:
            async with Lock(other, "lock"), RWLock(other, "rw").write_lock(), Semaphore(other, "permits", 2):
                pass
            async with Registry(other).register("web", "10.0.0.1:80"), Election(other, "leader").lead("me"):
                pass
        assert await metric(server, 'kvserver_alarm_active{alarm="NOSPACE"}') == 1
        assert 0.88 < await metric(server, "kvserver_space_live_ratio") < 0.95


@pytest.mark.parametrize("recipe", [Queue, Work])
@pytest.mark.slow
async def test_queue_workers_can_drain_a_full_store_and_the_nospace_alarm_then_clears(
    tmp_path: Path, recipe: type
) -> None:
    async with small_store(tmp_path, 500_000) as (server, kv):
        jobs = recipe(kv, "mail")
        produce = jobs.put if recipe is Queue else jobs.submit
        waiting = await run_away(lambda: produce("x" * 4000))
        await run_away(lambda: kv.put(os.urandom(8), ""))
        done: set[str] = set()

        async def handle(job) -> str:
            if not done and job.tries == 1:
                raise RuntimeError("a failed attempt has to be recorded too")
            done.add(job.id)
            if len(done) == waiting:
                jobs.stop()
            return "sent"

        async with asyncio.timeout(SECONDS):
            await jobs.run(handle, concurrency=8)
            await produce("x" * 4000)
            while await metric(server, 'kvserver_alarm_active{alarm="NOSPACE"}'):
                pass
        assert await kv.maintenance.alarms() == ()


async def test_a_topic_that_fills_the_store_can_be_trimmed(tmp_path: Path) -> None:
    async with small_store(tmp_path, 500_000) as (_, kv):
        topic = Topic(kv, "news", keep_messages=1000)
        await run_away(lambda: topic.publish("x" * 4000))
        await run_away(lambda: kv.put(os.urandom(8), ""))
        await topic.trim(keep=10)
        assert len(await topic.messages()) == 10
        await topic.publish("x" * 4000)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("load", ["large overwrites", "small keys"])
async def test_server_stays_within_its_memory_budget_under_writes_and_on_restart(load: str) -> None:
    budget = 128 * 1024 * 1024

    def peak_bytes() -> int:
        (kib,) = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{server.pid}/status").read_text())
        return 1024 * int(kib)

    with NodeProcess(args=["--unsafe-no-fsync", f"--memory-budget-bytes={budget}"]) as server:
        async with Client(server.endpoint, timeout=SECONDS) as kv:
            if load == "small keys":
                await run_away(lambda: kv.txn(then=[Put(os.urandom(16), "") for _ in range(128)]))
            else:
                value = os.urandom(500_000)
                for _ in range(2 * budget // len(value)):
                    await kv.put("status", value)
        assert peak_bytes() < budget
        server.stop()
        server.start()
        assert peak_bytes() < budget
