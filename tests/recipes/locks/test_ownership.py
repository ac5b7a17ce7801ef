"""Which task holds an object that several tasks share, who may release it, and how it is entered again."""

from __future__ import annotations

import asyncio
import gc
import weakref
from contextlib import nullcontext

import pytest

from recipes import (
    Client,
    Election,
    Lock,
    MultiLock,
    NotHeldError,
    RWLock,
    Semaphore,
    SessionLostError,
)
from recipes._runtime.arguments import default_owner
from recipes.locks import acquirable
from tests.recipes.locks.harness import TTL, Harness, before, denied, result

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


class Participant(Lock):
    """Like a double barrier's place, it belongs to one task at a time."""

    _SHAREABLE = False


@pytest.fixture
def semaphore(harness: Harness) -> Semaphore:
    return Semaphore(harness.kv, "x", 3, session=harness.session)


async def hold_in_task(harness: Harness, lock):
    """Return a task that is in a ``with`` block until it is cancelled, and its handle."""
    entered = asyncio.get_running_loop().create_future()

    async def hold() -> None:
        async with lock as held:
            entered.set_result(held)
            await asyncio.Future()

    return harness.start(hold()), await result(entered)


async def lose(harness: Harness, held) -> None:
    harness.fire_timers()
    await harness.delete(held.key)
    await result(held.lost.wait())


async def test_held_is_the_callers_own_handle_or_else_the_newest(harness: Harness, semaphore: Semaphore) -> None:
    async def read_held():
        return semaphore.held

    mine = await semaphore.acquire()
    _, newest = await hold_in_task(harness, semaphore)
    assert semaphore.held is mine
    assert await harness.start(read_held()) is newest
    await semaphore.release()
    assert await harness.own_keys() == [newest.key]


async def test_second_release_does_not_take_another_tasks_permit(harness: Harness, semaphore: Semaphore) -> None:
    await semaphore.acquire()
    _, other = await hold_in_task(harness, semaphore)
    await semaphore.release()
    with pytest.raises(NotHeldError, match="another task"):
        await semaphore.release()
    other.check()


async def test_task_that_never_acquired_may_release_for_another(harness: Harness, semaphore: Semaphore) -> None:
    await semaphore.acquire()
    assert await harness.start(semaphore.release())


async def test_former_holder_may_release_for_a_task_that_has_ended(harness: Harness, semaphore: Semaphore) -> None:
    async with semaphore:
        await harness.start(semaphore.acquire())
    assert await semaphore.release()


async def test_blocks_of_a_shared_object_release_their_own_permits(harness: Harness, semaphore: Semaphore) -> None:
    blocks = [await hold_in_task(harness, semaphore) for _ in range(3)]
    for index in (1, 0, 0):
        task, _ = blocks.pop(index)
        task.cancel()
        await asyncio.wait({task})
        await harness.cleaned_up()
        assert await harness.own_keys() == [held.key for _, held in blocks]


async def test_block_that_another_task_leaves_is_the_last_one_whose_owner_has_ended(harness: Harness) -> None:
    semaphore = Semaphore(harness.kv, "x", 3, session=harness.session)
    orphans = [await harness.start(semaphore.__aenter__()) for _ in range(2)]
    _, running = await hold_in_task(harness, semaphore)
    await semaphore.__aexit__(None, None, None)
    assert await harness.own_keys() == [orphans[0].key, running.key]


async def test_undoing_an_acquire_releases_only_its_own_permit(harness: Harness, semaphore: Semaphore) -> None:
    permits = [await harness.start(semaphore.acquire()) for _ in range(3)]
    for _ in range(2):
        await semaphore._give_back(permits[1])
    assert await harness.own_keys() == [permits[0].key, permits[2].key]


# Tests of reentrant locks.


async def test_only_the_outermost_release_frees_a_reentrant_lock(harness: Harness) -> None:
    lock = Lock(harness.kv, "x", session=harness.session, reentrant=True)
    held = await lock.acquire()
    assert await lock.acquire() is held
    assert await lock.try_acquire() is held
    assert [await lock.release() for _ in range(3)] == [True] * 3
    assert harness.requests == ["put", "delete"]
    assert lock.held is None


async def test_lost_reentrant_lock_cannot_be_entered_again(harness: Harness) -> None:
    lock = Lock(harness.kv, "x", session=harness.session, reentrant=True)
    held = await lock.acquire()
    await lock.acquire()
    await lose(harness, held)
    with pytest.raises(SessionLostError):
        await lock.acquire()
    assert [await lock.release() for _ in range(2)] == [False] * 2
    assert lock.held is None


async def test_inner_block_of_a_deposed_holder_does_not_release_its_successor(harness: Harness) -> None:
    lock = Lock(harness.kv, "x", session=harness.session, reentrant=True)
    await harness.delete((await lock.acquire()).key)
    _, successor = await hold_in_task(harness, lock)
    async with lock:
        pass
    assert await harness.own_keys() == [successor.key]


async def test_acquire_after_a_loss_cleans_up_what_was_not_released(harness: Harness) -> None:
    locks = MultiLock(harness.kv, ["x", "y"], ttl=TTL)
    first = await locks.acquire()
    await lose(harness, first["x"])
    second = await result(locks.acquire())
    await harness.cleaned_up()
    assert await harness.own_keys() == [lock.key for lock in second]
    assert first["y"].lost
    assert "it was released" in str(first["y"].lost_error())
    assert first.session.lost
    assert await locks.release()
    assert locks.held is None


async def test_client_owns_the_cleanup_of_a_lost_lock_that_is_acquired_again(harness: Harness) -> None:
    lock = Lock(harness.kv, "x", session=harness.session)
    await lose(harness, await lock.acquire())

    async def count_cleanups() -> None:
        cleanups.append(len(harness.kv._core.unfinished))

    cleanups = []
    harness.script(before(count_cleanups))
    await lock.acquire()
    assert cleanups == [1]


async def test_lost_lock_cannot_be_acquired_again_inside_its_block(harness: Harness) -> None:
    lock = Lock(harness.kv, "x", session=harness.session, on_lost="event")
    async with lock as held:
        await lose(harness, held)
        with pytest.raises(RuntimeError, match="would deadlock"):
            await lock.acquire()


async def test_call_in_another_context_of_the_same_thread_does_not_enter_its_block_again(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = Lock(harness.kv, "x", session=harness.session, reentrant=True)
    async with lock:
        monkeypatch.setattr(acquirable, "context_mark", lambda _: object())
        with pytest.raises(RuntimeError, match="an earlier call on this thread"):
            await lock.acquire()
    assert await lock.acquire() is await lock.acquire()


async def test_side_of_a_read_write_lock_can_be_acquired_again_after_a_loss(harness: Harness) -> None:
    side = RWLock(harness.kv, "x", session=harness.session).write_lock()
    await lose(harness, await side.acquire())
    assert not (await side.acquire()).lost


@pytest.mark.parametrize("blocking", [True, False])
async def test_unshareable_object_is_in_use_from_the_start_of_an_acquire_until_its_release(
    harness: Harness, blocking: bool
) -> None:
    lock = Participant(harness.kv, "x", session=harness.session)
    harness.script(denied)
    with pytest.raises(Exception, match="permission denied"):
        await lock.acquire(blocking)
    holder = await harness.competitor("x")
    task = await harness.waiting(lock.acquire())
    with pytest.raises(RuntimeError, match="one object per participant"):
        await lock.try_acquire()
    await harness.delete(holder)
    await result(task)
    with pytest.raises(RuntimeError, match="one object per participant"):
        await lock.try_acquire()
    await lock.release()
    assert await lock.acquire(blocking)


# Tests of locks in a forked child.


async def test_forked_child_neither_holds_nor_releases_the_lock_of_its_parent(harness: Harness) -> None:
    lock = Participant(harness.kv, "x", session=harness.session)
    held = weakref.ref(await lock.acquire())
    lock.after_fork()
    assert lock.held is None
    assert await lock.release() is False
    assert await lock.try_acquire() is None
    gc.collect()
    assert await harness.own_keys() == [held().key]


async def test_forked_child_forgets_the_waiters_of_its_parent(harness: Harness) -> None:
    await harness.competitor("x")
    lock = Participant(harness.kv, "x", session=harness.session)
    await harness.waiting(lock.acquire())
    lock.after_fork()
    assert await lock.try_acquire() is None
    with pytest.raises(NotHeldError):
        await lock.release()


async def test_holder_at_a_fork_may_release_for_another_task_in_the_child(harness: Harness) -> None:
    lock = Semaphore(harness.kv, "x", 2, session=harness.session)
    await lock.acquire()
    lock.after_fork()
    acquired = asyncio.Event()

    async def hold() -> None:
        await lock.acquire()
        acquired.set()
        await asyncio.Future()

    harness.start(hold())
    await result(acquired.wait())
    assert await lock.release() is True


async def test_lock_is_registered_for_forks(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    registered = []
    monkeypatch.setattr(acquirable, "register_after_fork", registered.append)
    assert [Lock(harness.kv, "x")] == registered


# Tests of arguments, and of how a lock describes itself.


async def test_acquire_with_none_as_its_argument_waits(harness: Harness) -> None:
    await harness.competitor("x")
    await harness.waiting(Lock(harness.kv, "x", session=harness.session).acquire(None))
    await harness.waiting(Lock(harness.kv, "x", session=harness.session).acquire(None, TTL))


async def test_owner_defaults_to_the_host_and_process(harness: Harness) -> None:
    async with Lock(harness.kv, "x") as held, Election(harness.kv, "y").lead() as leadership:
        for key in (held.key, leadership.key):
            assert (await harness.other.get(key)).text == default_owner()


async def test_wait_is_traced_with_the_kind_and_name_of_the_lock(harness: Harness, monkeypatch) -> None:
    traced = []
    monkeypatch.setattr(acquirable, "LockWait", lambda *labels: nullcontext(traced.append(labels)))
    kv = harness.kv
    table = RWLock(kv, "x")
    locks = [Lock(kv, "x"), Semaphore(kv, "x", 1), MultiLock(kv, ["y", "x"]), table.read_lock(), table.write_lock()]
    for lock in [*locks, Election(kv, "x").lead()]:
        async with lock:
            pass
    assert traced == [("lock", "x"), ("semaphore", "x"), ("locks", "x, y"), ("read lock", "x"), ("write lock", "x")]


async def test_repr_names_the_lock_and_its_state(harness: Harness) -> None:
    lock = Lock(harness.kv, "x")
    assert repr(lock) == "Lock(lock 'x', not held)"
    async with lock as held, MultiLock(harness.kv, ["y", "z"]) as several:
        assert repr(lock) == "Lock(lock 'x', held)"
        assert repr(held) == f"HeldLock(lock 'x', fencing_token={held.fencing_token}, lost=False)"
        assert repr(several) == "HeldLocks('y', 'z', lost=False)"
    assert repr(RWLock(harness.kv, b"x")) == "RWLock('x')"
    assert repr(Election(harness.kv, b"x")) == "Election('x')"


@pytest.mark.parametrize(
    "make",
    [Lock, RWLock, Election, lambda kv, name, **options: Semaphore(kv, name, 10_000, **options)],
    ids=["lock", "rwlock", "election", "semaphore"],
)
async def test_constructor_validates_its_arguments(make) -> None:
    client = Client("127.0.0.1:1")
    make(client, "x")
    with pytest.raises(ValueError, match="the name is empty"):
        make(client, "")
    with pytest.raises(ValueError, match="ttl=0"):
        make(client, "x", ttl=0)
    with pytest.raises(TypeError, match="pass the client first"):
        make("x", client)


async def test_multilock_rejects_swapped_arguments() -> None:
    with pytest.raises(TypeError, match="client"):
        MultiLock("x", ["y"])


async def test_ttl_defaults_to_ten_seconds(harness: Harness) -> None:
    kv = harness.kv
    locks = [Lock(kv, "x"), Semaphore(kv, "x", 1), MultiLock(kv, ["x"]), RWLock(kv, "x").read_lock()]
    for lock in [*locks, Election(kv, "x").lead()]:
        async with lock as held:
            assert held.session.ttl == 10
