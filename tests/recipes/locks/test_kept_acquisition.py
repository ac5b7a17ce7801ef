"""The keys that a transaction keeps after their blocks, tested without a database."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes import Client, SessionLostError
from recipes.locks.acquisition import Plan
from recipes.locks.contender import Contender
from recipes.locks.sql import kept_acquisition
from recipes.locks.sql import transaction as kept_locks
from recipes.locks.sql.kept_acquisition import Caller, KeptAcquisition
from recipes.locks.sql.transaction import Transaction
from tests.support.waiting import eventually, run_ready_tasks

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

TTL = 600


@pytest_asyncio.fixture
async def transaction(kv) -> AsyncIterator[Transaction]:
    transaction = Transaction()
    yield transaction
    await transaction.end()


async def take(kv: Client, transaction: Transaction, name: str, *, waits: bool = True) -> KeptAcquisition | None:
    """Begin a lock's block, or return None if the lock is busy."""
    caller = Caller(None, [], [transaction])
    acquisition = KeptAcquisition(kv, None, TTL, caller=caller, names=[name.encode()], is_exclusive=True)

    async def wait(contender: Contender) -> bool:
        await contender.acquire()
        return True

    take_turn = wait if waits else Contender.enter_if_free
    plan = Plan(lambda session: [Contender(kv, name, session, "")], take_turn, waits, timeout=None, spare=False)
    try:
        is_taken = await acquisition.take(plan)
    except BaseException:
        await acquisition.abandon()
        raise
    return acquisition if is_taken else None


async def write_under(kv: Client, transaction: Transaction, name: str) -> None:
    acquisition = await take(kv, transaction, name)
    transaction.note_write()
    await acquisition.release()


async def keys(kv: Client) -> int:
    return len(await kv.range("a/", prefix=True))


async def test_key_is_kept_and_reused_until_the_transaction_ends(kv, transaction):
    for _ in range(2):
        await write_under(kv, transaction, "a")
        assert (await keys(kv), transaction.holders) == (1, set())
    await transaction.end()
    assert await keys(kv) == 0


async def test_write_before_a_commit_does_not_keep_the_lock_in_the_next_transaction(kv, transaction):
    acquisition = await take(kv, transaction, "a")
    transaction.note_write()
    transaction.begin_commit()
    await transaction.end()
    await acquisition.release()
    assert await keys(kv) == 0


async def test_write_after_a_commit_keeps_the_lock_in_the_next_transaction(kv, transaction):
    acquisition = await take(kv, transaction, "a")
    transaction.begin_commit()
    await transaction.end()
    transaction.note_write()
    await acquisition.release()
    assert await keys(kv) == 1


@pytest.mark.parametrize("name", ["a", "a/line"])
async def test_lock_that_another_transaction_keeps_is_busy(kv, transaction, name):
    await write_under(kv, transaction, name)
    assert await take(kv, Transaction(), "a", waits=False) is None


async def test_outer_lock_waits_for_an_earlier_holder_and_then_removes_its_marker(kv, transaction):
    earlier = await take(kv, Transaction(), "a")
    await write_under(kv, transaction, "a/line")
    assert await take(kv, transaction, "a", waits=False) is None
    taking = asyncio.create_task(take(kv, transaction, "a"))

    async def has_keys(count: int) -> bool:
        return await keys(kv) == count

    await eventually(lambda: has_keys(3))
    await earlier.release()
    outer = await taking
    await eventually(lambda: has_keys(1))
    await outer.release()


async def test_waiter_counts_as_blocked_by_the_transaction_only_while_no_block_uses_the_kept_key(
    kv, transaction, monkeypatch
):
    monkeypatch.setattr(kept_locks, "WAIT_SECONDS_MAX", TTL)
    await write_under(kv, transaction, "a")
    lease = await kv.grant_lease(TTL)
    await kv.put(f"a/{lease:x}", "waiter", lease=lease)
    again = await take(kv, transaction, "a")
    assert await transaction._blocked_waiters() == []
    await again.release()
    assert [waiter.text for waiter, _ in await transaction._blocked_waiters()] == ["waiter"]
    await kv.revoke_lease(lease)


async def test_overdue_waiter_of_this_process_is_refused_and_the_transaction_can_commit(kv, transaction, monkeypatch):
    monkeypatch.setattr(kept_locks, "WAIT_SECONDS_MAX", 0.01)
    monkeypatch.setattr(kept_locks, "POLL_SECONDS", 0.01)
    await write_under(kv, transaction, "a")
    with pytest.raises(SessionLostError, match="was not acquired: another transaction"):
        await take(kv, Transaction(), "a")
    transaction.begin_commit()


async def test_shared_lease_lasts_until_the_transaction_ends(kv, transaction, monkeypatch):
    monkeypatch.setattr(kept_locks, "OWN_LEASES_MAX", 0)
    await write_under(kv, transaction, "a/1")
    unused = await take(kv, transaction, "a/2")
    await unused.release()
    await write_under(kv, transaction, "a/3")
    assert [item.lease_id for item in await kv.range("a/", prefix=True)] == [unused.session.lease_id] * 2
    await transaction.end()
    await eventually(unused.session.lost.is_set)


async def test_client_owns_a_cleanup_and_logs_its_failure_once(kv, caplog):
    async def fail() -> None:
        raise OSError("cleanup failed")

    cleanup = kept_acquisition._in_background(kv, fail())
    assert len(kv._core.unfinished) == 1
    await asyncio.wait({cleanup})
    await run_ready_tasks()
    assert sum("cleanup failed" in message for message in caplog.messages) == 1
