"""Which keys block a contender, and which of them belong to tasks of an event loop that a blocking call has stopped."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from weakref import WeakKeyDictionary

import pytest

from recipes import AcquireTimeoutError, Lock, SessionLostError
from recipes.locks import deadlocks
from recipes.locks.contender import Contender
from recipes.locks.semaphore import _Permit
from recipes.locks.wait_rules import Admission, Permits
from tests.recipes.locks.harness import TTL, Harness, before, result, unavailable

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


def absolute(harness: Harness, *keys: str) -> set[bytes]:
    return {harness.kv.namespace + key.encode() for key in keys}


async def test_contender_is_blocked_only_by_as_many_older_keys_as_there_are_places(harness: Harness) -> None:
    older = [await harness.competitor("x") for _ in range(3)]
    place = Contender(harness.kv, "x", harness.session, "", Permits(b"x/", 2))
    await place.enter()
    newer = await harness.competitor("x")
    assert await place.is_blocked_by(absolute(harness, *older[:2]))
    assert not await place.is_blocked_by(absolute(harness, older[0], place.key.decode(), newer))


async def test_keys_that_cannot_block_a_contender_cost_no_request(harness: Harness) -> None:
    member = Contender(harness.kv, "x", harness.session, "", Admission(b"x/", 2, b"size", "a barrier", b"groups/"))
    assert not await member.is_blocked_by(absolute(harness, "x/a"))
    assert not await Contender(harness.kv, "x", harness.session, "").is_blocked_by(absolute(harness, "y/a"))
    assert not await _Permit(harness.kv, b"x/", harness.session, "", 2).is_blocked_by(absolute(harness, "x/a"))
    assert harness.requests == []


async def test_check_is_repeated_until_the_session_is_lost(harness: Harness) -> None:
    keys = absolute(harness, await harness.competitor("x"))
    place = Contender(harness.kv, "x", harness.session, "")
    await place.enter()
    harness.script(unavailable)
    assert await result(place.is_blocked_by(keys))
    assert harness.requests == ["search", "backoff", "search"]
    harness.script(before(harness.lose_session, unavailable))
    with pytest.raises(SessionLostError):
        await result(place.is_blocked_by(keys))


async def test_permit_is_blocked_by_one_older_mutex_or_by_all_permits(harness: Harness) -> None:
    permits = [await harness.competitor("x/permits") for _ in range(2)]
    mutex = await harness.competitor("x")
    place = _Permit(harness.kv, b"x/", harness.session, "", 2)
    await place.enter()
    assert await place.is_blocked_by(absolute(harness, mutex))
    assert await place.is_blocked_by(absolute(harness, *permits))
    assert not await place.is_blocked_by(absolute(harness, permits[0]))


@pytest.mark.parametrize(
    "holder", ["running task", "same task", "ended task", "collected task", "task of another loop"]
)
@pytest.mark.parametrize(("timeout", "error"), [(None, RuntimeError), (TTL, AcquireTimeoutError)])
async def test_wait_is_refused_only_behind_another_running_task_of_the_blocked_loop(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, holder: str, timeout: float | None, error: type[Exception]
) -> None:
    class Task:
        def __init__(self, loop: str = "blocked", *, is_done: bool = False) -> None:
            self.get_loop = lambda: loop
            self.done = lambda: is_done

    blocked = Task()
    task = {
        "running task": Task(),
        "same task": blocked,
        "ended task": Task(is_done=True),
        "collected task": Task(),
        "task of another loop": Task("other"),
    }[holder]
    monkeypatch.setattr(deadlocks, "_tasks", WeakKeyDictionary())
    monkeypatch.setattr(deadlocks, "_has_warned", True)
    monkeypatch.setattr(deadlocks, "on_background_thread", lambda: True)
    monkeypatch.setattr(deadlocks, "blocking_call", ContextVar("blocking_call", default="a blocking call"))
    callers = [blocked, task]
    monkeypatch.setattr(deadlocks, "blocked_task", lambda: callers[-1])
    first = Lock(harness.kv, "x", session=harness.session)
    await first.acquire()
    callers.pop()
    if holder == "collected task":
        del task
    waiter = harness.start(Lock(harness.kv, "x", session=harness.session).acquire(timeout=timeout))
    assert await harness.is_waiting(waiter) == (holder != "running task")
    if holder == "running task":
        with pytest.raises(error):
            await waiter


async def test_only_the_first_acquire_that_blocks_a_loop_warns(harness: Harness, monkeypatch, caplog) -> None:
    def warnings() -> int:
        return sum(record.name == deadlocks.logger.name for record in caplog.records)

    monkeypatch.setattr(deadlocks, "_has_warned", False)
    lock = Lock(harness.kv, "x", session=harness.session)
    async with lock:
        assert warnings() == 0
    monkeypatch.setattr(deadlocks, "blocked_task", asyncio.current_task)
    for _ in range(2):
        async with lock:
            assert warnings() == 1
