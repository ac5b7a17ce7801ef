"""Cron workers in a fleet and in a service: turns, idle traffic, slots and claims on a shared session."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

from kvserver.errors import Code
from recipes import Client, ClientError, Cron, Fire, OutcomeUnknownError, Put
from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.dispatcher import Dispatcher
from recipes._core.handlers.host import Host
from recipes._core.leases.session_source import SharedSession
from recipes._runtime.arguments import default_owner
from recipes.errors import NO_SPACE_TEXT
from recipes.jobs.cron import worker_list, workers
from recipes.jobs.cron.cron import run_on_host
from recipes.jobs.cron.worker_list import ON_DUTY, WINDOW_KEYS, WorkerList
from tests.recipes.jobs.cron_machines import NIGHTLY, Clock, clock, day, no_keys, states
from tests.recipes.leases import revoke_unannounced
from tests.recipes.unreliable import lose_response
from tests.support.waiting import eventually

__all__ = ["clock"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 60
WORKERS = "fires.workers/report/"
CLAIMS = "fires.claims/report/"


class Fleet:
    """Workers of one nightly job. Each run waits for ``may_end``."""

    def __init__(self, kv: Client, clock: Clock) -> None:
        self.kv = kv
        self.clock = clock
        self.session = SharedSession(kv, 600)
        self.host = Host(self.session, Dispatcher())
        self.runs: list[tuple[int, int]] = []
        self.may_end = asyncio.Event()
        self.may_end.set()
        self.tasks: list[asyncio.Task[None]] = []

    def start(self, host: Host | None = None, **options: Any) -> None:
        cron = Cron(self.kv, "report", NIGHTLY, ttl=600, **options)
        loop = run_on_host(cron, host or self.host, Handler(self._handle), overlap="skip", drain=SECONDS)
        self.tasks.append(asyncio.create_task(loop))

    async def add(self, count: int = 1, host: Host | None = None, **options: Any) -> None:
        listed = len(await self.keys())
        for _ in range(count):
            self.start(host, **options)
        await self.has_workers(listed + count)

    async def _handle(self, fire: Fire) -> None:
        self.runs.append((fire.time.day, fire.tries))
        await self.may_end.wait()

    async def keys(self) -> list[str]:
        return [item.key for item in await self.kv.range(WORKERS, prefix=True)]

    async def has_workers(self, count: int) -> None:
        async def is_complete() -> bool:
            return len(await self.keys()) == count

        await eventually(is_complete)

    async def run_on(self, number: int) -> None:
        self.clock.now = day(number)
        await eventually(lambda: (number, 1) in self.runs)
        if self.may_end.is_set():
            await eventually(lambda: no_keys(self.kv, CLAIMS))

    async def stop(self) -> None:
        self.may_end.set()
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)
        await self.session.close()


@pytest_asyncio.fixture
async def fleet(kv: Client, clock: Clock) -> AsyncIterator[Fleet]:
    clock.now = day(1, hour=2)
    made = Fleet(kv, clock)
    yield made
    await made.stop()


def record_requests(kv: Client, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, object]]:
    """Return a list that receives the method and the key of each request of ``kv``."""
    requests: list[tuple[str, object]] = []

    def recording(name: str) -> Any:
        method = getattr(Client, name)

        def call(self: Client, *args: Any, **options: Any) -> Any:
            if self is kv:
                requests.append((name, args[0] if args else None))
            return method(self, *args, **options)

        return call

    for name in ("get", "range", "put", "txn", "watch"):
        monkeypatch.setattr(Client, name, recording(name))
    return requests


def count_clock_reads(clock: Clock) -> list[None]:
    reads: list[None] = []
    read = clock.time
    clock.time = lambda: reads.append(None) or read()  # type: ignore[method-assign]
    return reads


# Tests of the list of a job's workers.


async def test_only_a_few_of_many_cron_workers_check_each_scheduled_time(kv: Client, fleet: Fleet) -> None:
    lists = [WorkerList(kv, "fires.workers/report/list/", 600, fleet.host, what="report") for _ in range(30)]
    fleet.tasks += [asyncio.create_task(one.stay_listed()) for one in lists]

    def has_settled() -> bool:
        ranks = sorted(one.rank for one in lists)
        turns = [[one.turn(str(time)) for one in lists] for time in range(50)]
        is_cheap = all(len(lists) - found.count(None) <= 2 * ON_DUTY for found in turns)
        return is_cheap and ranks[: ON_DUTY + 1] == [0, 1, 2, 3]

    await eventually(has_settled)
    # Remove more workers from the front of the list than any remaining worker has read.
    for _ in range(WINDOW_KEYS + 2):
        first = min(lists, key=lambda one: one.rank)
        fleet.tasks[lists.index(first)].cancel()
        await asyncio.wait({fleet.tasks.pop(lists.index(first))})
        lists.remove(first)
        await eventually(has_settled)


async def test_standby_cron_worker_sends_no_request_when_a_run_is_due(
    kv: Client, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WorkerList, "turn", lambda *_: None)
    monkeypatch.setattr(WorkerList, "rank", ON_DUTY)
    requests = record_requests(kv, monkeypatch)
    considered = []
    check_at = Cron._check_at
    monkeypatch.setattr(Cron, "_check_at", lambda *args: considered.append(args[2].day) or check_at(*args))
    await fleet.add(retry=True)
    for number in (1, 2):
        fleet.clock.now = day(number)
        await eventually(lambda number=number: number in considered)
    assert all(str(key).startswith(WORKERS) for _, key in requests)
    # The worker writes only its own entry, and watches its predecessors.
    assert len([name for name, _ in requests if name != "range"]) <= 2


async def test_active_cron_worker_sends_no_request_between_scheduled_runs(
    kv: Client, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = record_requests(kv, monkeypatch)
    reads = count_clock_reads(fleet.clock)
    await fleet.add(retry=True)
    await eventually(lambda: ("watch", CLAIMS) in requests and ("watch", "fires.last/report") in requests)
    requests.clear()
    for seconds_left in (600, 15, 1):
        fleet.clock.now = day(1) - timedelta(seconds=1 + seconds_left)
        reads.clear()
        await eventually(lambda: len(reads) > 3)
    assert requests == []
    await fleet.run_on(1)


@pytest.mark.parametrize("hung", range(1, ON_DUTY + 2))
async def test_cron_worker_takes_over_from_hung_workers_and_evicts_them(
    kv: Client, fleet: Fleet, monkeypatch: pytest.MonkeyPatch, hung: int
) -> None:
    monkeypatch.setattr(worker_list, "secrets", SimpleNamespace(token_hex=lambda size: "ff" * size))
    ranks = []
    set_predecessors = WorkerList._set_predecessors
    monkeypatch.setattr(WorkerList, "_set_predecessors", lambda *args: set_predecessors(*args) or ranks.append(args[1]))
    has_started = count_clock_reads(fleet.clock)
    await fleet.add()
    await eventually(lambda: has_started)
    (own,) = await fleet.keys()
    others = [f"{own.rpartition('/')[0]}/{number:016x}" for number in range(hung)]
    await kv.txn(then=[Put(key, "hung") for key in others])
    await eventually(lambda: others[-ON_DUTY:] in ranks)
    await fleet.run_on(1)
    await fleet.has_workers(1 + max(0, hung - ON_DUTY))
    assert own in await fleet.keys()


@pytest.mark.parametrize(
    ("error", "rank"),
    [
        (OutcomeUnknownError(Code.DEADLINE_EXCEEDED, "late"), ON_DUTY),
        (ClientError(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"), ON_DUTY),
        (ClientError(Code.RESOURCE_EXHAUSTED, NO_SPACE_TEXT), 0),
        (ClientError(Code.PERMISSION_DENIED, "etcdserver: permission denied"), 0),
    ],
)
async def test_standby_that_cannot_rejoin_goes_on_duty_only_if_runs_can_be_claimed(
    kv: Client, fleet: Fleet, monkeypatch: pytest.MonkeyPatch, error: ClientError, rank: int
) -> None:
    prefix = f"{WORKERS}list/"
    await kv.txn(then=[Put(f"{prefix}{number:016x}", "another") for number in range(ON_DUTY)])
    standby = WorkerList(kv, prefix, 600, fleet.host, what="report")
    fleet.tasks.append(asyncio.create_task(standby.stay_listed()))
    await eventually(lambda: standby.rank == ON_DUTY)
    put = AsyncMock(side_effect=error)
    monkeypatch.setattr(Client, "put", put)
    await fleet.session.current.close()
    await eventually(lambda: put.await_count)
    assert (standby.is_listed, standby.rank) == (False, rank)
    assert {standby.turn(str(time)) for time in range(50)} == {None if rank else 0}
    await standby.evict_unresponsive()
    assert len(await fleet.keys()) == ON_DUTY


async def test_cron_worker_registers_again_after_its_key_is_deleted(kv: Client, fleet: Fleet) -> None:
    await fleet.add()
    await kv.delete(WORKERS, prefix=True)
    await fleet.has_workers(1)


async def test_delayed_put_of_an_evicted_cron_worker_leaves_no_second_entry(
    kv: Client, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = lose_response(monkeypatch, default_owner().encode(), lambda _: asyncio.sleep(0))
    await fleet.add()
    await kv.delete(WORKERS, prefix=True)
    await fleet.has_workers(1)
    rejoined = await fleet.keys()
    await lost[0]()
    await fleet.has_workers(1)
    assert await fleet.keys() == rejoined


async def test_cron_worker_cancelled_during_its_put_leaves_no_entry(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = lose_response(monkeypatch, default_owner().encode(), lambda _: asyncio.Event().wait())
    fleet.start()
    await eventually(lambda: lost)
    fleet.tasks[0].cancel()
    await asyncio.wait(fleet.tasks)
    await lost[0]()
    await fleet.has_workers(0)


@pytest.mark.parametrize("is_shared", [True, False])
async def test_draining_cron_worker_leaves_the_worker_list_before_its_run_ends(fleet: Fleet, is_shared: bool) -> None:
    fleet.may_end.clear()
    await fleet.add(host=fleet.host if is_shared else Host())
    await fleet.run_on(1)
    fleet.tasks[0].cancel()
    await fleet.has_workers(0)
    assert await states(fleet.kv) == [(1, "running")]


# Tests of concurrency slots.


async def test_cron_worker_without_a_free_slot_claims_nothing_and_leaves_the_list(fleet: Fleet) -> None:
    dispatcher = Dispatcher(limit=1)
    assert dispatcher.take()
    await fleet.add(host=Host(fleet.session, dispatcher))
    fleet.clock.now = day(1)
    await fleet.has_workers(0)
    assert await states(fleet.kv) == []
    dispatcher.free(1)
    await fleet.run_on(1)
    await fleet.has_workers(1)
    await eventually(lambda: dispatcher.running == 0)


async def test_cron_retry_waits_for_a_free_concurrency_slot(kv: Client, fleet: Fleet) -> None:
    dispatcher = Dispatcher(limit=1)
    assert dispatcher.take()
    await fleet.add(host=Host(fleet.session, dispatcher), retry=True)
    crashed = "report/2025-12-31T03:00:00Z"
    await kv.txn(then=[Put(f"fires.open/{crashed}", {"owner": "x", "tries": 1}), Put(f"fires.claims/{crashed}", "x")])
    await kv.delete(f"fires.claims/{crashed}")
    await fleet.has_workers(0)
    assert fleet.runs == []
    dispatcher.free(1)
    await eventually(lambda: fleet.runs == [(31, 2)])


# Tests of claims on a shared session.


def is_claim(parts: dict[str, Any]) -> bool:
    return any(isinstance(one, Put) and str(one.key).startswith(CLAIMS) for one in parts.get("then", ()))


async def test_cron_workers_use_the_shared_lease_and_do_not_revoke_it(kv: Client, fleet: Fleet) -> None:
    session = await fleet.session.live()
    fleet.may_end.clear()
    await fleet.add(2)
    await fleet.run_on(1)
    leased = [item for prefix in (WORKERS, CLAIMS) for item in await kv.range(prefix, prefix=True)]
    assert {item.lease_id for item in leased} == {session.lease_id}
    fleet.may_end.set()
    for task in fleet.tasks:
        task.cancel()
    await eventually(lambda: no_keys(kv, CLAIMS))
    await fleet.has_workers(0)
    assert not session.lost.is_set()


async def test_cron_worker_rejoins_and_retries_its_run_after_session_loss(kv: Client, fleet: Fleet) -> None:
    fleet.may_end.clear()
    await fleet.add(retry=True)
    await fleet.run_on(1)
    await revoke_unannounced(kv, (await fleet.session.live()).lease_id)
    await eventually(lambda: (1, 2) in fleet.runs)
    await fleet.has_workers(1)


async def test_cron_worker_stopped_during_its_claim_still_completes_the_run(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workers, "CLAIM_GRACE_SECONDS", SECONDS)
    txn = Client.txn

    async def stopping(self: Client, **parts: Any) -> object:
        if is_claim(parts):
            fleet.tasks[0].cancel()
        return await txn(self, **parts)

    monkeypatch.setattr(Client, "txn", stopping)
    await fleet.add()
    await fleet.run_on(1)
    await asyncio.wait(fleet.tasks)
    assert fleet.tasks[0].cancelled()
    assert await states(fleet.kv) == [(1, "ended")]


@pytest.mark.parametrize("arrives", ["before the worker gives up", "afterwards"])
async def test_cron_claim_with_an_unknown_outcome_leaves_no_claim_key_and_cannot_commit_later(
    kv: Client, fleet: Fleet, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, arrives: str
) -> None:
    txn = Client.txn
    delayed = []

    async def delaying(self: Client, **parts: Any) -> object:
        if not is_claim(parts) or delayed:
            return await txn(self, **parts)
        delayed.append(parts)
        if arrives != "afterwards":
            await txn(self, **parts)
        fleet.clock.now += timedelta(hours=1)
        raise OutcomeUnknownError(Code.UNAVAILABLE, "the connection broke")

    monkeypatch.setattr(Client, "txn", delaying)
    await fleet.add()
    fleet.clock.now = day(1)
    await eventually(lambda: "was not started" in caplog.text)
    await eventually(lambda: no_keys(kv, CLAIMS))
    await eventually(lambda: kv.get("fires.last/report"))
    # Delete the run's record, as trimming the history would.
    await kv.delete("fires/", prefix=True)
    assert not await txn(kv, **delayed[0])
    await fleet.run_on(2)


async def test_cron_claim_is_released_even_if_the_outcome_cannot_be_recorded(
    kv: Client, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    denied = []

    async def denying(self: Client, **parts: Any) -> object:
        denied.append(parts)
        raise ClientError(Code.PERMISSION_DENIED, "etcdserver: permission denied")

    session = await fleet.session.live()
    fleet.may_end.clear()
    await fleet.add()
    await fleet.run_on(1)
    with monkeypatch.context() as patch:
        patch.setattr(Client, "txn", denying)
        fleet.may_end.set()
        await eventually(lambda: no_keys(kv, CLAIMS))
    assert denied
    assert not session.lost.is_set()
