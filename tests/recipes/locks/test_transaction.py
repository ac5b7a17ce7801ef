"""How long a transaction that keeps a lock may block its waiters, in virtual time."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from recipes import SessionLostError
from recipes.locks.sql import transaction as kept_locks
from recipes.locks.sql.transaction import WAIT_SECONDS_MAX, KeptKeys, Transaction
from tests.support.virtual_time import elapsed, in_virtual_time

FIRST_SEARCH = 1
"""When a transaction first sees a waiter that has been there from the start. It then searches once a second."""


@pytest.fixture
def queue(monkeypatch) -> list:
    """The keys of the waiters for the lock ``a``."""
    queue = []

    async def leased_keys(_client, _prefix) -> list:
        return queue

    monkeypatch.setattr(kept_locks, "leased_keys", leased_keys)
    monkeypatch.setattr(kept_locks, "_poll_seconds", lambda: 1)
    return queue


def waiter(lease: int) -> SimpleNamespace:
    return SimpleNamespace(raw_key=b"a/%x" % lease, lease_id=lease, create_revision=lease, value=b"waiter %d" % lease)


def keep_lock(transaction: Transaction) -> Mock:
    """Make a transaction keep the lock ``a``, and return the function that releases it."""
    release = Mock(return_value=None)
    transaction.keep(KeptKeys(release, Mock(), [SimpleNamespace(lock_name="a", key=b"a/1", token=1, is_held=True)]))
    return release


@in_virtual_time()
async def test_lock_is_released_when_a_waiter_of_another_process_reaches_the_limit(queue):
    transaction = Transaction()
    release = keep_lock(transaction)
    queue.append(waiter(2))
    await asyncio.sleep(5)
    # A waiter that has more time left does not delay the release, even if it is found first.
    queue.insert(0, waiter(3))
    await asyncio.sleep(FIRST_SEARCH + WAIT_SECONDS_MAX - 0.5 - elapsed())
    assert not release.called
    await asyncio.sleep(1)
    assert release.called
    with pytest.raises(SessionLostError, match="waiter 2 had waited"):
        transaction.begin_commit()
    await transaction.end()


@in_virtual_time()
async def test_connections_next_transaction_can_keep_a_lock_after_one_had_to_give_up(queue):
    transaction = Transaction()
    keep_lock(transaction)
    queue.append(waiter(2))
    await asyncio.sleep(2 * WAIT_SECONDS_MAX)
    with pytest.raises(SessionLostError):
        transaction.note_write()
    await transaction.end()
    keep_lock(transaction)
    transaction.begin_commit()
    assert transaction.keeps_locks
    await transaction.end()


@in_virtual_time()
async def test_refused_waiter_whose_key_remains_does_not_prevent_the_commit(queue, monkeypatch):
    holder = Mock(contenders=[SimpleNamespace(key=waiter(2).raw_key)])
    local_waiters = {holder}
    holder.refuse.side_effect = lambda _reason: local_waiters.clear()
    monkeypatch.setattr(kept_locks, "local_waiters", local_waiters)
    transaction = Transaction()
    release = keep_lock(transaction)
    queue.append(waiter(2))
    await asyncio.sleep(3 * WAIT_SECONDS_MAX)
    transaction.begin_commit()
    assert (holder.refuse.call_count, release.called) == (1, False)
    await transaction.end()
