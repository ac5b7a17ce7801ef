"""A release removes the keys whatever happens to its requests, and reports whether they still existed."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Lock, MultiLock
from recipes.client import cancellation
from tests.recipes.locks.harness import (
    CLIENT_TIMEOUT,
    TTL,
    Harness,
    before,
    denied,
    lost_request,
    lost_response,
    raising,
    result,
    unavailable,
)
from tests.recipes.timeouts import short_timeout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

closed_client = raising(RuntimeError("the client is closed"))


@pytest.fixture
def lock(harness: Harness) -> Lock:
    return Lock(harness.kv, "x", session=harness.session)


@pytest.mark.parametrize(
    ("faults", "requests"),
    [
        ([], ["delete"]),
        ([unavailable], ["delete", "guarded delete"]),
        ([lost_request], ["delete", "guarded delete"]),
        ([lost_response], ["delete", "guarded delete"]),
        ([denied], ["delete", "guarded delete"]),
        ([unavailable, unavailable], ["delete", "guarded delete", "backoff", "guarded delete"]),
        ([unavailable, lost_response], ["delete", "guarded delete", "backoff", "guarded delete"]),
        ([lost_response, unavailable], ["delete", "guarded delete", "backoff", "guarded delete"]),
    ],
)
async def test_release_repeats_a_failed_delete(harness: Harness, lock: Lock, faults, requests: list[str]) -> None:
    await lock.acquire()
    harness.script(*faults)
    assert await result(lock.release()) is True
    assert (harness.requests, harness.timers, await harness.own_keys()) == (requests, [], [])
    assert not harness.session.lost
    assert not harness.kv._core.unfinished


@pytest.mark.parametrize("failures", [0, 1, 2])
async def test_release_returns_false_if_the_key_was_deleted_unnoticed(
    harness: Harness, lock: Lock, failures: int
) -> None:
    await harness.delete((await lock.acquire()).key)
    harness.script(*[unavailable] * failures)
    assert await result(lock.release()) is False
    assert failures or harness.requests == ["delete"]


async def test_release_does_not_delete_a_key_that_was_created_again(harness: Harness, lock: Lock) -> None:
    held = await lock.acquire()
    harness.fire_timers()
    await harness.delete(held.key)
    await result(held.lost.wait())
    await harness.other.put(held.key, "data")
    assert await lock.release() is False
    assert await harness.other.get(held.key)


async def test_release_after_the_loss_of_the_session_sends_nothing(harness: Harness, lock: Lock) -> None:
    await lock.acquire()
    await harness.lose_session()
    harness.script()
    assert await lock.release() is False
    assert harness.requests == []


async def test_release_stops_retrying_when_the_session_is_lost(harness: Harness, lock: Lock) -> None:
    await lock.acquire()
    harness.script(unavailable, before(harness.lose_session, lost_response))
    assert await result(lock.release()) is True
    assert harness.requests == ["delete", "guarded delete", "backoff"]


@pytest.mark.parametrize("fault", [denied, closed_client], ids=["denied", "closed client"])
async def test_session_is_closed_if_the_key_cannot_be_deleted(harness: Harness, lock: Lock, fault) -> None:
    await lock.acquire()
    harness.script(fault, fault)
    assert await result(lock.release()) is False
    assert harness.requests == ["delete", "guarded delete", "revoke"]
    assert harness.session.lost
    assert await harness.own_keys() == []


async def test_release_revokes_an_own_lease_that_cannot_be_reused(harness: Harness) -> None:
    lock = Lock(harness.kv, "x", ttl=TTL)
    lease = (await lock.acquire()).session.lease_id
    harness.script()
    assert await lock.release() is True
    assert harness.requests == ["delete", "revoke"]
    assert lease not in await harness.other.leases()


@pytest.mark.parametrize("deleted", ["x", "y", "z"])
async def test_multilock_release_removes_the_other_keys_if_one_is_gone(harness: Harness, deleted: str) -> None:
    locks = MultiLock(harness.kv, ["x", "y", "z"], session=harness.session)
    await harness.delete((await locks.acquire())[deleted].key)
    assert await locks.release() is False
    assert await harness.own_keys() == []


@pytest.mark.parametrize("was_lost", [False, True])
async def test_release_continues_in_the_background_after_the_client_timeout(harness: Harness, was_lost: bool) -> None:
    locks = MultiLock(harness.kv, ["x", "y"], session=harness.session)
    held = await locks.acquire()
    if was_lost:
        harness.fire_timers()
        await harness.delete(held["x"].key)
        await result(held.lost.wait())
    is_reachable = asyncio.Event()
    harness.script(unavailable, then=before(is_reachable.wait))
    with short_timeout(harness.kv, 0.01):
        assert await result(locks.release()) is not was_lost
    is_reachable.set()
    await harness.cleaned_up()
    assert await harness.own_keys() == []


async def test_delete_of_a_release_is_limited_by_the_client_timeout(harness: Harness, lock: Lock) -> None:
    await lock.acquire()
    harness.script()
    await lock.release()
    assert 0 < harness.timeouts[0] <= CLIENT_TIMEOUT


async def test_cancelled_holder_does_not_wait_for_an_unreachable_cluster(
    harness: Harness, lock: Lock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hold() -> None:
        async with lock:
            harness.script(then=before(is_reachable.wait))
            asyncio.current_task().cancel()
            await asyncio.Future()

    monkeypatch.setattr(cancellation, "CLEANUP_SECONDS", 0)
    is_reachable = asyncio.Event()
    task = harness.start(hold())
    await result(asyncio.wait({task}))
    assert task.cancelled()
    is_reachable.set()
    await harness.cleaned_up()
    assert await harness.own_keys() == []


async def test_release_that_is_cancelled_before_its_delete_arrives_still_removes_the_key(
    harness: Harness, lock: Lock
) -> None:
    await lock.acquire()
    harness.script(before(asyncio.Future))
    task = harness.start(lock.release())
    await eventually(lambda: harness.requests)
    task.cancel()
    await asyncio.wait({task})
    assert task.cancelled()
    await harness.cleaned_up()
    assert await harness.own_keys() == []
