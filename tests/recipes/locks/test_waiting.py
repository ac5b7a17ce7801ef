"""What a waiter watches, and what it does when it wakes up although its turn has not come, or misses an event."""

from __future__ import annotations

from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from kvserver.errors import Code
from recipes import ClientError, CompactedError, Delete, Election, Lock, RWLock, Semaphore, SessionLostError
from recipes.client.transport.watch import WatchSpec
from recipes.locks import contender
from recipes.locks.contender import Contender
from recipes.locks.wait_rules import Standby
from tests.recipes.locks.harness import POLL, TTL, WAITER_WATCH, Harness, after, result

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


def lock(harness: Harness) -> Lock:
    return Lock(harness.kv, "x", session=harness.session)


async def behind_permits(harness: Harness, count: int) -> tuple[Semaphore, list[str]]:
    """Return a semaphore of two permits, and the keys of the competitors in its queue."""
    await harness.other.put("x/size", "2")
    keys = [await harness.competitor("x/permits") for _ in range(count)]
    return Semaphore(harness.kv, "x", 2, session=harness.session), keys


def key_watch(harness: Harness, key: str, *, puts: bool = False) -> WatchSpec:
    return WatchSpec(harness.kv.namespace + key.encode(), puts=puts)


# Tests of waiters that watch their predecessor.


async def test_waiter_watches_its_predecessor_from_the_revision_after_its_read(harness: Harness) -> None:
    first, second = await harness.competitor("x"), await harness.competitor("x")
    task = await harness.waiting(lock(harness).acquire())
    joined_at = (await harness.other.range("x")).revision
    assert (harness.watched, harness.watch_starts) == ([key_watch(harness, second)], [joined_at + 1])
    harness.script(after(lambda: harness.delete(first)))
    await harness.delete(second)
    await result(task)
    assert harness.watch_starts == [joined_at + 1, joined_at + 2]


async def test_candidate_never_polls_and_watches_from_the_revision_of_its_read(harness: Harness) -> None:
    await harness.competitor("x")
    await harness.waiting(Election(harness.kv, "x", session=harness.session).campaign())
    assert harness.watch_starts == [(await harness.other.range("x")).revision]
    assert harness.timers == [WAITER_WATCH]


@pytest.mark.parametrize(("pick", "seconds"), [(min, POLL / 2), (max, POLL)])
async def test_poll_interval_has_a_jitter_of_up_to_half(harness: Harness, monkeypatch, pick, seconds: float) -> None:
    monkeypatch.setattr(contender, "random", SimpleNamespace(uniform=pick))
    await harness.competitor("x")
    await harness.waiting(lock(harness).acquire())
    assert harness.timers == [WAITER_WATCH, seconds]


@pytest.mark.parametrize("cause", ["poll", "compaction"])
async def test_waiter_that_wakes_without_an_event_reads_only_its_predecessor(harness: Harness, cause: str) -> None:
    predecessor = await harness.competitor("x")
    task = await harness.waiting(lock(harness).acquire())
    if cause == "poll":
        harness.poll()
    else:
        harness.fail_watches(CompactedError())
    assert await harness.is_waiting(task)
    await harness.delete(predecessor)
    await result(task)
    assert harness.requests == ["put", "read key", "read queue"]


@pytest.mark.parametrize("change", ["deleted", "created again", "turned into data"])
async def test_poll_notices_that_the_predecessor_is_gone(harness: Harness, change: str) -> None:
    harness.drops_events = True
    predecessor = await harness.competitor("x")
    task = await harness.waiting(lock(harness).acquire())
    if change == "turned into data":
        await harness.other.put(predecessor, "")
    else:
        await harness.delete(predecessor)
    if change == "created again":
        await harness.other.put(predecessor, "", lease=harness.session)
    harness.poll()
    assert not await harness.is_waiting(task)
    await task


async def test_standby_moves_up_when_either_of_its_two_watched_keys_is_gone(harness: Harness) -> None:
    keys = [f"x/{number}" for number in range(3)]
    for key in keys:
        await harness.other.put(key, "", lease=await harness.other.grant_lease(TTL))
    rule = Standby(b"x/", 2)
    harness.drops_events = True
    task = await harness.waiting(Contender(harness.kv, "x", harness.session, "", rule).acquire())
    assert harness.watched == [key_watch(harness, keys[2]), key_watch(harness, keys[1])]
    await harness.delete(keys[1])
    harness.drops_events = False
    harness.fail_watches(CompactedError())
    assert await harness.is_waiting(task)
    assert harness.watched == [key_watch(harness, keys[2]), key_watch(harness, keys[0])]
    assert not rule.near_front.is_set()
    await harness.delete(keys[0])
    await result(rule.near_front.wait())


@pytest.mark.parametrize("kind", ["watching", "counting"])
async def test_waiter_raises_the_error_that_ended_its_watch(harness: Harness, kind: str) -> None:
    semaphore, _ = await behind_permits(harness, 2)
    task = await harness.waiting((semaphore if kind == "counting" else lock(harness)).acquire())
    harness.fail_watches(ClientError(Code.PERMISSION_DENIED, "permission denied"))
    with pytest.raises(ClientError, match="permission denied"):
        await result(task)
    assert await harness.own_keys() == []


async def test_waiter_wakes_when_its_session_is_lost_but_not_when_it_is_suspended(harness: Harness) -> None:
    await harness.competitor("x")
    task = await harness.waiting(lock(harness).acquire())
    await harness.delay_renewals()
    harness.session._changed(harness.session.state)
    assert await harness.is_waiting(task)
    assert harness.requests == ["put"]
    await harness.session.close()
    assert not await harness.is_waiting(task)
    with pytest.raises(SessionLostError, match="closed"):
        await task


async def test_waiter_watches_its_own_key_only_while_it_does_not_count(harness: Harness) -> None:
    semaphore, _ = await behind_permits(harness, 2)
    await harness.data("x/permits")
    with harness.crowd("x/permits"):
        task = await harness.waiting(semaphore.acquire())
        # The waiter needs no timer to start watching its own key, because the watch that counts deletions covers it.
        assert WAITER_WATCH not in harness.timers
        harness.poll()
        assert await harness.is_waiting(task)
        assert harness.timers[0] == WAITER_WATCH


async def test_waiter_that_notices_its_deletion_during_a_read_does_not_sleep(harness: Harness) -> None:
    async def delete_own_key() -> None:
        await harness.delete(place.key.decode())
        await place.confirm()

    await harness.competitor("x")
    place = Contender(harness.kv, "x", harness.session, "")
    task = await harness.waiting(place.acquire())
    harness.script(after(delete_own_key))
    harness.poll()
    assert not await harness.is_waiting(task)
    with pytest.raises(SessionLostError, match="deleted while it waited"):
        await task


async def test_writer_does_not_count_deletions_in_a_crowded_queue(harness: Harness) -> None:
    reader = await harness.competitor("x/read")
    with harness.crowd("x/write"):
        await harness.waiting(RWLock(harness.kv, "x", session=harness.session).write_lock().acquire())
        assert harness.watched == [key_watch(harness, reader)]


# Tests of waiters that count deletions to know their turn.


@pytest.mark.parametrize("cause", ["poll", "compaction"])
async def test_semaphore_admits_no_extra_holder_when_its_first_waiter_wakes_early(harness: Harness, cause: str) -> None:
    semaphore, holders = await behind_permits(harness, 2)
    task = await harness.waiting(semaphore.acquire())
    if cause == "poll":
        harness.poll()
    else:
        harness.fail_watches(CompactedError())
    assert await harness.is_waiting(task)
    await harness.delete(holders[1])
    await result(task)
    assert harness.requests == ["put", "read queue", "put"]


async def test_poll_that_finds_a_missed_deletion_makes_the_other_waiters_read_the_queue(harness: Harness) -> None:
    harness.drops_events = True
    semaphore, holders = await behind_permits(harness, 2)
    tasks = [await harness.waiting(semaphore.acquire()) for _ in range(2)]
    harness.script()
    harness.poll()
    assert await harness.is_waiting(tasks[0])
    assert harness.requests == ["read queue"]
    await harness.delete(*holders)
    # Poll repeatedly, because the first poll may only record the state of the first waiter.
    while not tasks[0].done():
        harness.poll()
        await harness.is_waiting(tasks[0])
    assert not await harness.is_waiting(tasks[1])


async def test_waiter_that_finds_data_makes_the_other_waiters_stop_counting(harness: Harness) -> None:
    holder = await harness.competitor("x")
    await harness.data("x")
    with harness.crowd("x"):
        tasks = [await harness.waiting(lock(harness).acquire()) for _ in range(2)]
        harness.poll()
        assert await harness.is_waiting(tasks[0])
        first = (await harness.own_keys())[0]
        assert set(harness.watched) == {key_watch(harness, holder), key_watch(harness, first)}


async def test_waiter_discards_its_count_if_data_was_found_while_it_joined(harness: Harness) -> None:
    async def find_data() -> None:
        countdown.saw_data()

    holder = await harness.competitor("x")
    await harness.data("x")
    with harness.crowd("x") as countdown:
        harness.script(after(find_data))
        await harness.waiting(lock(harness).acquire())
        assert harness.watched == [key_watch(harness, holder)]


async def test_waiter_that_knows_its_predecessor_does_not_read_again_because_of_data(harness: Harness) -> None:
    await harness.data("x")
    await harness.competitor("x")
    with harness.crowd("x") as countdown:
        countdown.saw_data()
        await harness.waiting(lock(harness).acquire())
    assert harness.requests == ["put"]


async def test_semaphore_with_data_in_its_queue_admits_no_extra_holder(harness: Harness) -> None:
    semaphore, keys = await behind_permits(harness, 3)
    await harness.data("x/permits")
    task = await harness.waiting(semaphore.acquire())
    await harness.delete(keys[0])
    assert await harness.is_waiting(task)
    await harness.delete(keys[1])
    await result(task)


async def test_waiter_behind_data_ignores_the_contenders_that_joined_later(harness: Harness) -> None:
    holder = await harness.competitor("x")
    await harness.data("x")
    task = await harness.waiting(lock(harness).acquire())
    await harness.competitor("x")
    await harness.delete(holder)
    await result(task)


# Tests of waiters that are far back in a semaphore's queue.


async def test_distant_waiter_sleeps_until_the_contender_one_stride_ahead_acquires(harness: Harness) -> None:
    semaphore, keys = await behind_permits(harness, 5)
    task = await harness.waiting(semaphore.acquire())
    assert harness.watched == [key_watch(harness, keys[3], puts=True)]
    harness.poll()
    assert await harness.is_waiting(task)
    assert harness.watched == [key_watch(harness, keys[3], puts=True)]
    assert harness.requests == ["put", "range", "read queue"]
    await harness.other.txn(then=[*map(Delete, keys[:4])])
    await result(task)


async def test_distant_waiter_ignores_the_contenders_that_joined_later(harness: Harness) -> None:
    semaphore, keys = await behind_permits(harness, 5)
    harness.script(after(lambda: harness.competitor("x/permits")))
    await harness.waiting(semaphore.acquire())
    assert harness.watched == [key_watch(harness, keys[3], puts=True)]


async def test_distant_waiter_never_watches_a_data_key(harness: Harness) -> None:
    async def disperse() -> None:
        crowd.close()

    semaphore, keys = await behind_permits(harness, 4)
    await harness.data("x/permits")
    await harness.competitor("x/permits")
    with ExitStack() as crowd:
        # With many waiters on its client, the contender joins the queue without checking for data keys.
        crowd.enter_context(harness.crowd("x/permits"))
        harness.script(after(disperse))
        await harness.waiting(semaphore.acquire())
    assert harness.watched == [key_watch(harness, keys[-1], puts=True)]


async def test_permit_holder_rewrites_its_key_only_if_it_has_waited(harness: Harness) -> None:
    semaphore, (holder,) = await behind_permits(harness, 1)
    first = await semaphore.acquire()
    task = await harness.waiting(semaphore.acquire())
    await harness.delete(holder)
    second = await result(task)
    assert [(await harness.other.get(held.key)).version for held in (first, second)] == [1, 2]
