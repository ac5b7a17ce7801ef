"""Each way to acquire a lock, with a fault or another client's action at each of its requests in turn."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import pytest

from recipes import ClientError, Election, LeaseNotFoundError, Lock, MultiLock, RWLock, Semaphore, Session
from recipes.client import cancellation
from recipes.errors import SessionLostError
from recipes.locks.semaphore import DeclaredSemaphore
from tests.recipes.locks.harness import (
    HOLDER_WATCH,
    TTL,
    Harness,
    after,
    before,
    delivered,
    denied,
    lost_response,
    raising,
    result,
    unavailable,
)

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

MAKERS: dict[str, Callable[..., AbstractAsyncContextManager[Any]]] = {
    "lock": lambda kv, **options: Lock(kv, "x", **options),
    "election": lambda kv, **options: Election(kv, "x", **options).lead(),
    "reader": lambda kv, **options: RWLock(kv, "x", **options).read_lock(),
    "writer": lambda kv, **options: RWLock(kv, "x", **options).write_lock(),
    "multilock": lambda kv, **options: MultiLock(kv, ["x", "y", "z"], **options),
    "semaphore": lambda kv, **options: Semaphore(kv, "x", 2, **options),
    "limit": lambda kv, **options: DeclaredSemaphore(kv, "x", 2, **options),
}


@dataclass(frozen=True)
class Scenario:
    """One path through ``acquire``.

    Attributes:
        kind: One of ``MAKERS``.
        requests: What it sends until it holds, if nothing fails.
        leaving: The queues of the competitors that it has to wait for. They leave in this order.
        staying: The queues of the competitors that join after those, and that it need not wait for.
        data: A queue that has a key without a lease, which is newer than the competitors' keys.
        is_crowded: Whether the client has so many waiters in the queue that they count deletions.
    """

    kind: str
    requests: list[str]
    leaving: tuple[str, ...] = ()
    staying: tuple[str, ...] = ()
    data: str = ""
    is_crowded: bool = False


PERMIT = ("x/permits",)
PAST_DATA = ["read queue", "search"]

SCENARIOS = {
    "free lock": Scenario("lock", ["put"]),
    "held lock": Scenario("lock", ["put", "read queue"], ("x", "x")),
    "crowded lock": Scenario("lock", ["put", "range"], ("x", "x"), is_crowded=True),
    "lock with data": Scenario("lock", ["put", *PAST_DATA, *PAST_DATA, "check"], ("x",), data="x"),
    "election": Scenario("election", ["put", "read queue"], ("x",)),
    "reader": Scenario("reader", ["put", "read queue"], ("x/write",), ("x/read",)),
    "writer": Scenario("writer", ["put", "read queue"], ("x/write", "x/read")),
    "multilock": Scenario("multilock", ["put", "put", "read queue", "put", "range", "range"], ("y",)),
    "last permit": Scenario("semaphore", ["put"], (), PERMIT),
    "near a permit": Scenario("semaphore", ["put", "put"], PERMIT * 2, PERMIT),
    "far from a permit": Scenario("semaphore", ["put", "range", "read queue", "put"], PERMIT * 3, PERMIT),
    "permit with data": Scenario(
        "semaphore", ["put", *PAST_DATA, *PAST_DATA, "check", "put"], PERMIT, PERMIT, data="x/permits"
    ),
    "permit behind a mutex": Scenario(
        "limit", ["put", "put", "put", "check", "search", "check", "search", "put"], ("x", "x")
    ),
}


class Run:
    """One acquisition in a scenario.

    Attributes:
        leaving: The keys of the competitors that block it.
        has_entered: Whether the body of the ``with`` block has started.
    """

    def __init__(self, harness: Harness, scenario: Scenario, leaving: list[str]) -> None:
        self._harness = harness
        self._scenario = scenario
        self.leaving = leaving
        self.has_entered = False

    def start(self, body: Callable[[Any], Awaitable[None]] | None = None, **options: Any) -> asyncio.Task[None]:
        async def hold() -> None:
            async with MAKERS[self._scenario.kind](self._harness.kv, **options) as held:
                self.has_entered = True
                assert not self.leaving, "it holds too early"
                if body is not None:
                    await body(held)

        options.setdefault("session", self._harness.session)
        return self._harness.start(hold())

    async def finish(self, task: asyncio.Task[None]) -> None:
        """Let one competitor leave whenever the task waits, and return the task's result."""
        while self.leaving and await self._harness.is_waiting(task):
            # Check again, because an injected fault may have removed all competitors during the wait.
            if self.leaving:
                await self._harness.delete(self.leaving.pop(0))
        await result(task)

    async def let_all_leave(self) -> None:
        while self.leaving:
            await self._harness.delete(self.leaving.pop(0))


@asynccontextmanager
async def prepared(harness: Harness, scenario: Scenario) -> AsyncIterator[Run]:
    """Set a scenario up. Afterwards, check that the contender has left no watch, timer or listener behind."""
    await harness.other.delete("", prefix=True)
    if scenario.kind == "semaphore":
        await harness.other.put("x/size", "2")
    leaving = [await harness.competitor(queue) for queue in scenario.leaving]
    for queue in scenario.staying:
        await harness.competitor(queue)
    if scenario.data:
        await harness.data(scenario.data)
    with harness.crowd("x") if scenario.is_crowded else nullcontext():
        yield Run(harness, scenario, leaving)
    await harness.cleaned_up()
    assert (harness.watched, harness.timers, harness.session._listeners) == ([], [], [])


def scenarios(*names: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("scenario", [SCENARIOS[name] for name in names], ids=names)


DISTINCT_PATHS = (
    "held lock",
    "crowded lock",
    "lock with data",
    "multilock",
    "far from a permit",
    "permit behind a mutex",
)
"""Between them, these send every kind of request that the other scenarios send."""


@pytest.fixture(autouse=True)
def independent_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each run of a scenario takes the same path, and ends without a watch for a late put."""
    monkeypatch.setattr("recipes.locks.contender.remember_uncontended", lambda *_: None)
    monkeypatch.setattr("recipes.locks.contender.delete_if_put_late", lambda *_: None)


def key_count(scenario: Scenario) -> int:
    return 3 if scenario.kind == "multilock" else 1


@scenarios(*SCENARIOS)
async def test_acquire_waits_for_exactly_its_blockers_with_the_fewest_requests(
    harness: Harness, scenario: Scenario
) -> None:
    async with prepared(harness, scenario) as run:
        await run.finish(run.start())
    assert harness.requests == scenario.requests + ["delete"] * key_count(scenario)
    assert await harness.own_keys() == []


@scenarios("free lock", "held lock", "crowded lock", "multilock", "near a permit")
async def test_holder_notices_the_deletion_of_its_key(harness: Harness, scenario: Scenario) -> None:
    async def body(held: Any) -> None:
        assert (harness.watched, harness.timers) == ([], [HOLDER_WATCH] * key_count(scenario))
        harness.fire_timers()
        assert all(start > held_since for start in harness.watch_starts[-key_count(scenario) :])
        await harness.delete((await harness.own_keys())[-1])
        await asyncio.Future()

    async with prepared(harness, scenario) as run:
        held_since = (await harness.other.range("x")).revision
        with pytest.raises(SessionLostError, match="another client deleted its key"):
            await run.finish(run.start(body))
    assert await harness.own_keys() == []


@scenarios(*DISTINCT_PATHS)
async def test_acquire_repeats_any_failed_request(harness: Harness, scenario: Scenario) -> None:
    async def body(held: Any) -> None:
        locks = list(held) if scenario.kind == "multilock" else [held]
        assert await harness.own_keys() == [lock.key for lock in locks]
        assert await harness.other.txn(when=[lock.guard() for lock in locks])

    for index, request in enumerate(scenario.requests):
        async with prepared(harness, scenario) as run:
            harness.script(*[delivered] * index, unavailable, lost_response)
            await run.finish(run.start(body))
        # A semaphore does not retry this failed read, but reads the whole queue instead.
        is_optional = (scenario.kind, request) == ("semaphore", "range")
        assert harness.requests[index + 1] == ("read queue" if is_optional else "backoff")
        assert await harness.own_keys() == []


@scenarios(*DISTINCT_PATHS)
async def test_rejected_acquire_removes_its_keys_before_it_raises(
    harness: Harness, scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancellation, "CLEANUP_SECONDS", 0)
    for index, request in enumerate(scenario.requests):
        if (scenario.kind, request) == ("semaphore", "range"):
            continue
        async with prepared(harness, scenario) as run:
            harness.script_at(index, denied)
            with pytest.raises(ClientError, match="permission denied"):
                await run.finish(run.start())
            assert not harness.kv._core.unfinished
        assert not run.has_entered
        assert await harness.own_keys() == []
        assert index > 0 or harness.requests == ["put"]


@scenarios(*DISTINCT_PATHS)
async def test_acquire_notices_a_release_just_after_any_request(harness: Harness, scenario: Scenario) -> None:
    for index in range(len(scenario.requests)):
        async with prepared(harness, scenario) as run:
            harness.script_at(index, after(run.let_all_leave))
            await run.finish(run.start())


@scenarios(*DISTINCT_PATHS)
async def test_waiter_whose_key_is_deleted_before_any_request_never_holds(harness: Harness, scenario: Scenario) -> None:
    async def delete_own_key() -> None:
        await harness.delete((await harness.own_keys())[0])

    # Start at the first request that is sent after the waiter has created its key.
    first = 3 if scenario.kind == "limit" else 1
    # Skip a multilock's last request, which checks a different key from the one that is deleted.
    last = len(scenario.requests) - (scenario.kind == "multilock")
    for index in range(first, last):
        async with prepared(harness, scenario) as run:
            harness.script_at(index, before(delete_own_key))
            with pytest.raises(SessionLostError, match="deleted"):
                await run.finish(run.start())
        assert not run.has_entered
        assert await harness.own_keys() == []


@pytest.mark.parametrize("is_unreachable", [False, True], ids=["reachable", "unreachable"])
@scenarios(*DISTINCT_PATHS)
async def test_acquire_stops_if_its_session_is_lost_at_any_request(
    harness: Harness, scenario: Scenario, is_unreachable: bool
) -> None:
    for index in range(len(scenario.requests)):
        harness.script()
        async with Session(harness.kv, ttl=TTL) as harness.session, prepared(harness, scenario) as run:
            if is_unreachable:
                harness.script_at(index, before(harness.lose_session, unavailable))
            else:
                harness.script_at(index, after(harness.lose_session))
            task = run.start()
            while run.leaving and await harness.is_waiting(task):
                assert not harness.session.lost
                await harness.delete(run.leaving.pop(0))
            with pytest.raises(SessionLostError, match="the process was paused"):
                await result(task)
            assert not run.has_entered
            # After the session is lost, only reads and backoffs may follow, since they need no session.
            assert set(harness.requests[index + 1 :]) <= {"backoff", "range", "search"}


@scenarios("multilock", "near a permit")
async def test_acquire_raises_session_lost_if_any_put_finds_no_lease(harness: Harness, scenario: Scenario) -> None:
    for index in (index for index, request in enumerate(scenario.requests) if request == "put"):
        async with prepared(harness, scenario) as run:
            harness.script_at(index, raising(LeaseNotFoundError()))
            with pytest.raises(SessionLostError, match="lease expired or was revoked"):
                await run.finish(run.start())
        assert await harness.own_keys() == []


@pytest.mark.parametrize("is_shared", [False, True], ids=["own session", "shared session"])
@scenarios("multilock", "far from a permit")
async def test_acquire_that_is_cancelled_at_any_request_leaves_nothing_behind(
    harness: Harness, scenario: Scenario, is_shared: bool
) -> None:
    async def cancel() -> None:
        task.cancel()
        await asyncio.sleep(0)

    leases = set(await harness.other.leases())
    for index in range(len(scenario.requests)):
        async with prepared(harness, scenario) as run:
            # A contender with its own session first sends a lease grant, which shifts the index by one.
            harness.script_at(index + (not is_shared), after(cancel))
            task = run.start(session=harness.session if is_shared else None, ttl=TTL)
            with pytest.raises(asyncio.CancelledError):
                await run.finish(task)
        assert await harness.own_keys() == []
        assert set(await harness.other.leases()) <= leases
        assert not harness.session.lost
