"""The names that a handle holds exclusively."""

from __future__ import annotations

import pytest

from recipes import Election, Lock, MultiLock, RWLock, Semaphore
from recipes.locks.exclusive_holds import exclusive_holds

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def test_lock_and_leadership_hold_their_own_names(kv):
    async with Lock(kv, b"locks/a") as lock, Election(kv, "elections/b").lead() as leadership:
        assert exclusive_holds(lock) == {"locks/a": lock}
        assert exclusive_holds(leadership) == {"elections/b": leadership}


async def test_multilock_holds_all_its_names_and_each_of_its_locks_holds_one(kv):
    async with MultiLock(kv, ["locks/a", "locks/b"]) as both:
        assert exclusive_holds(both) == {"locks/a": both["locks/a"], "locks/b": both["locks/b"]}
        assert exclusive_holds(both["locks/b"]) == {"locks/b": both["locks/b"]}


async def test_reader_and_permit_hold_no_name(kv):
    async with RWLock(kv, "a").read_lock() as reader, Semaphore(kv, "b", 2) as permit:
        assert exclusive_holds(reader) == exclusive_holds(permit) == {}
