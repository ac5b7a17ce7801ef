"""A lock's lease goes on to the next lock, and no holder notices."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from datetime import timedelta
from unittest.mock import Mock

import pytest

from recipes import Client, LeaseNotFoundError, Lock, SessionLostError
from recipes._core.leases import leased_key
from recipes._runtime.event_loops import background
from recipes._runtime.event_loops.background import lease_loop
from recipes.client import lease_reuse
from recipes.testing import FaultProxy, expire_session, pause_session
from tests.recipes.cancellation import CancelAt, Moment
from tests.recipes.conftest import Connect
from tests.recipes.exclusion_checker import MAKERS
from tests.recipes.leases import revoke_unannounced
from tests.recipes.lock_costs import Costs

pytestmark = pytest.mark.asyncio

SECONDS = 30
TTL = 600


@pytest.fixture(autouse=True)
def costs(kv: Client, monkeypatch: pytest.MonkeyPatch) -> Costs:
    return Costs(monkeypatch, kv)


async def lease_of_a_lock(kv: Client, ttl: int | timedelta = TTL) -> int:
    """Take and release a lock; return its lease without naming it."""
    async with Lock(kv, "x", ttl=ttl) as held:
        return held.session._lease_id


async def revoked(kv: Client, lease: int) -> None:
    async with asyncio.timeout(SECONDS):
        while lease in await kv.leases():  # noqa: ASYNC110 - only the server knows
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("tasks", [1, 30])
@pytest.mark.parametrize("kind", ["lock", "election", "write", "semaphore2"])
async def test_uncontended_lock_takes_two_requests_and_reads_no_key(
    kv: Client, costs: Costs, kind: str, tasks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leased_key, "FOLLOW_AFTER_SECONDS", 600)
    together = asyncio.Barrier(tasks)

    async def hold(number: int) -> None:
        async with MAKERS[kind](kv, str(number), ttl=TTL):
            await together.wait()
            assert not kv._core.watches._subscriptions

    await asyncio.gather(*map(hold, range(tasks)))
    costs.requests.clear()
    await asyncio.gather(*map(hold, range(tasks)))
    assert (costs.requests, costs.keys) == ({"Txn": tasks, "DeleteRange": tasks}, 0)


async def test_released_locks_lease_is_reused_only_by_a_lock_with_the_same_ttl(kv: Client) -> None:
    lease = await lease_of_a_lock(kv)
    assert await lease_of_a_lock(kv, TTL + 1) != lease
    assert await lease_of_a_lock(kv, timedelta(seconds=TTL)) == lease


@pytest.mark.parametrize("by", ["session", "number of the key"])
async def test_lock_release_deletes_keys_attached_to_its_lease(kv: Client, by: str) -> None:
    await lease_of_a_lock(kv)
    async with Lock(kv, "x", ttl=TTL) as held:
        await kv.put("mine", "", lease=held.session if by == "session" else (await kv.range(held.key))[0].lease_id)
    assert await kv.get("mine") is None


@pytest.mark.parametrize("kind", MAKERS)
async def test_releasing_a_lock_invalidates_other_locks_that_borrowed_its_session(kv: Client, kind: str) -> None:
    async with AsyncExitStack() as later:
        async with Lock(kv, "x", ttl=TTL) as held:
            second = await later.enter_async_context(MAKERS[kind](kv, "y", session=held.session, on_lost="event"))
        assert second.lost
        assert not await kv.txn(when=[second.guard()])


async def test_releasing_a_lock_invalidates_a_try_acquired_lock_that_borrowed_its_session(kv: Client) -> None:
    async with Lock(kv, "x", ttl=TTL) as held:
        second = await Lock(kv, "y", session=held.session).try_acquire()
    assert not await kv.txn(when=[second.guard()])


async def test_expiring_one_session_does_not_affect_another_lock(kv: Client) -> None:
    async with Lock(kv, "x", ttl=TTL) as earlier:
        pass
    async with Lock(kv, "x", ttl=TTL) as held, Lock(kv, "y", ttl=TTL, on_lost="event") as beside:
        assert earlier.session.lost
        with pytest.raises(LeaseNotFoundError):
            await kv.put("late", "", lease=earlier.session)
        for other in (earlier, beside):
            await expire_session(other.session)
            await other.session.close()
        assert await kv.txn(when=[held.guard()])


@pytest.mark.parametrize("blocking", [True, False])
async def test_lock_acquire_replaces_a_revoked_idle_lease(kv: Client, blocking: bool) -> None:
    await revoke_unannounced(kv, await lease_of_a_lock(kv))
    lock = Lock(kv, "x", ttl=TTL)
    assert await lock.acquire(blocking)
    assert await lock.release()


async def test_idle_lease_expiry_during_an_outage_does_not_fail_acquire(endpoint: str, namespace: str) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=SECONDS) as kv:
        async with Lock(kv, "x", ttl=TTL) as held:
            clock = held.session._clock
        assert clock is not None
        proxy.cut()
        lock = Lock(kv, "x", ttl=TTL)
        acquiring = asyncio.create_task(lock.acquire(timedelta(seconds=SECONDS)))
        await asyncio.sleep(0)
        clock.lose("no renewal came")
        proxy.restore()
        assert not (await acquiring).lost
        assert await lock.release()


@pytest.mark.parametrize("moment", ["early", "late"])
async def test_cancelled_acquire_revokes_the_lease(kv: Client, moment: Moment) -> None:
    lease = await lease_of_a_lock(kv)
    with pytest.raises(asyncio.CancelledError):
        await asyncio.ensure_future(CancelAt(Lock(kv, "x", ttl=TTL).acquire(), 1, moment))
    assert lease not in await kv.leases()


async def test_lock_release_with_a_lost_response_revokes_the_lease(kv: Client, endpoint: str, namespace: str) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=SECONDS) as other:
        lock = Lock(other, "x", ttl=TTL)
        held = await lock.acquire()
        lease = held.session._lease_id
        async with kv.watch(held.key, start_revision=held.fencing_token + 1) as events:
            proxy.hold_answers()
            releasing = asyncio.create_task(lock.release())
            await events.next(SECONDS)
        proxy.drop()
        proxy.restore()
        assert await releasing
        assert lease not in await kv.leases()


@pytest.mark.parametrize("limit", ["IDLE_SECONDS", "AGE_SECONDS_MAX"])
async def test_idle_lease_is_eventually_revoked(kv: Client, limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_reuse, limit, 0.05 if limit == "IDLE_SECONDS" else 0)
    for _ in range(2):
        await revoked(kv, await lease_of_a_lock(kv))


async def test_closing_the_client_revokes_the_idle_lease(kv: Client, connect: Connect) -> None:
    async with await connect() as other:
        lease = await lease_of_a_lock(other)
    await revoked(kv, lease)


async def test_lock_release_in_a_later_exit_hook_revokes_its_lease(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Lock(kv, "a") as held:
        lease_id = held.session._lease_id
        monkeypatch.setattr(background, "_exiting", True)
    with pytest.raises(LeaseNotFoundError):
        await kv.lease_ttl(lease_id)


async def test_lock_release_revokes_instead_of_reusing_a_lease_whose_renewal_was_paused(kv: Client) -> None:
    async with Lock(kv, "x", ttl=TTL) as held:
        lease = held.session._lease_id
        pause_session(held.session)
    assert lease not in await kv.leases()


async def test_lock_exit_raises_if_its_key_was_deleted_before_the_watch_began(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leased_key, "FOLLOW_AFTER_SECONDS", 600)
    with pytest.raises(SessionLostError, match="lock 'x' is no longer held"):
        async with Lock(kv, "x") as held:
            await kv.delete(held.key)


async def test_consecutive_lock_releases_schedule_the_idle_lease_cleanup_only_once(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease_reuse, "IDLE_SECONDS", 600)
    wake = Mock()
    monkeypatch.setattr(lease_reuse.SpareLeases, "_sweep_later", wake)
    for _ in range(30):
        async with Lock(kv, "busy", ttl=60):
            pass
    await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(asyncio.sleep(0), lease_loop()))
    assert wake.call_count == 1
