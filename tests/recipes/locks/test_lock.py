from __future__ import annotations

import asyncio
import gc
import subprocess

import pytest

from recipes import (
    AcquireTimeoutError,
    Client,
    Lock,
    NotHeldError,
    Put,
    Session,
    SessionLostError,
)
from recipes.locks import contender
from recipes.testing import FaultProxy, compact, drop_connection, expire_session
from tests.recipes.conftest import Connect
from tests.recipes.leases import in_use, revoke_unannounced
from tests.support.platforms import needs_signals
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

SECONDS = 15
NAME = "jobs/nightly"


async def queue(kv: Client) -> list[str]:
    return [item.key for item in await kv.range(NAME, prefix=True, sort_by="create")]


async def queue_length(kv: Client, length: int) -> None:
    """Wait until so many contenders are queued."""
    async with asyncio.timeout(SECONDS), kv.watch(NAME, prefix=True) as events:
        while len(await queue(kv)) != length:
            await events.next()


async def test_guard_is_valid_only_while_the_lock_is_held(kv: Client) -> None:
    async with Lock(kv, NAME, ttl=10) as held:
        assert await kv.txn(when=[held.guard()], then=[Put("result", "...")])
        assert not held.lost.is_set()
        item = await kv.get(held.key)
        assert item is not None
        assert held.fencing_token == item.create_revision
        assert item.lease_id == held.session.lease_id
        assert held.key.startswith(f"{NAME}/{held.session.lease_id:x}-")
    assert held.lost.is_set()
    assert await queue(kv) == []
    assert not await kv.txn(when=[held.guard()], then=[Put("result", "too late")])


async def test_lock_is_exclusive_and_granted_in_fifo_order(kv: Client, connect: Connect) -> None:
    order: list[int] = []
    tokens: list[int] = []
    inside = 0

    async def work(number: int, lock: Lock) -> None:
        nonlocal inside
        async with lock as held:
            inside += 1
            assert inside == 1
            order.append(number)
            tokens.append(held.fencing_token)
            await kv.get("a round trip")
            inside -= 1

    tasks = []
    async with Lock(kv, NAME) as held:
        tokens.append(held.fencing_token)
        for number in range(8):
            client = await connect()
            tasks.append(asyncio.ensure_future(work(number, Lock(client, NAME))))
            await queue_length(kv, number + 2)
    await asyncio.gather(*tasks)
    assert order == list(range(8))
    assert tokens == sorted(tokens)
    assert len(set(tokens)) == len(tokens)


async def test_lock_excludes_two_tasks_that_share_a_session(kv: Client) -> None:
    async with Session(kv) as session:
        first, second = Lock(kv, NAME, session=session), Lock(kv, NAME, session=session)
        await first.acquire()
        assert await second.try_acquire() is None
        waiter = asyncio.ensure_future(second.acquire())
        await queue_length(kv, 2)
        await first.release()
        await asyncio.wait_for(waiter, SECONDS)
        await second.release()
        assert session.remaining > 0


async def test_lock_try_acquire_returns_none_when_held(kv: Client) -> None:
    lock, other = Lock(kv, NAME), Lock(kv, NAME)
    held = await lock.try_acquire()
    assert held is not None
    assert await other.try_acquire() is None
    assert await queue(kv) == [held.key]
    await lock.release()
    assert await other.try_acquire() is not None
    await other.release()


@pytest.mark.usefixtures("complete_cleanup")
async def test_timed_out_lock_acquire_leaves_no_key(kv: Client) -> None:
    async with Lock(kv, NAME) as held:
        with pytest.raises(AcquireTimeoutError, match=r"'jobs/nightly' was not acquired in 0.1 s") as caught:
            await Lock(kv, NAME).acquire(timeout=0.1)
        assert isinstance(caught.value, TimeoutError)
        with pytest.raises(AcquireTimeoutError):
            async with Lock(kv, NAME, timeout=0.1):
                pytest.fail("entered unheld")
        assert await queue(kv) == [held.key]


@pytest.mark.usefixtures("complete_cleanup")
async def test_lock_holder_and_waiters_report_their_owners(kv: Client) -> None:
    lock = Lock(kv, NAME, owner="me")
    assert await lock.holder() is None
    async with lock as held:
        holder = await lock.holder()
        assert holder is not None
        assert (holder.key, holder.text) == (held.key, "me")
        waiter = asyncio.ensure_future(Lock(kv, NAME, owner="other").acquire())
        await queue_length(kv, 2)
        assert [item.text for item in await lock.waiters()] == ["other"]
        waiter.cancel()
        await asyncio.wait({waiter})
        assert await lock.waiters() == []


async def test_lock_is_reentrant_only_with_reentrant_true(kv: Client) -> None:
    lock = Lock(kv, NAME, reentrant=True)
    async with lock as outer:
        async with lock as inner:
            assert inner is outer
        assert await queue(kv) == [outer.key]
        with pytest.raises(AcquireTimeoutError):
            # The lock is reentrant only for its holder, so another task has to wait.
            await asyncio.ensure_future(lock.acquire(timeout=0.1))
    plain = Lock(kv, NAME)
    async with plain:
        with pytest.raises(RuntimeError, match="reentrant=True"):
            await plain.acquire()
    # A lock that is not reentrant can be acquired again after its release.
    async with plain:
        pass
    with pytest.raises(NotHeldError):
        await plain.release()


async def test_locks_whose_names_share_a_prefix_do_not_block_each_other(kv: Client) -> None:
    async with Lock(kv, "q"), Lock(kv, "q2"), Lock(kv, "q/x"):
        pass


# Tests of outages.


async def test_lock_waiter_cancelled_during_an_outage_removes_its_key_afterwards(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    observer = await connect()
    async with (
        Lock(observer, NAME) as held,
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
    ):
        waiter = asyncio.ensure_future(Lock(kv, NAME, ttl=30).acquire())
        await queue_length(observer, 2)
        proxy.cut()
        waiter.cancel()
        await asyncio.wait({waiter}, timeout=SECONDS)
        assert waiter.cancelled()
        # The waiter's key cannot be deleted while the store is unreachable.
        assert len(await queue(observer)) == 2
        proxy.restore()
        await queue_length(observer, 1)
        assert await queue(observer) == [held.key]


async def test_lock_acquire_succeeds_despite_a_lost_response(endpoint: str, namespace: str, connect: Connect) -> None:
    observer = await connect()
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        Session(kv, ttl=30) as session,
    ):
        lock = Lock(kv, NAME, session=session)
        async with observer.watch(NAME, prefix=True) as events:
            proxy.hold_answers()
            acquiring = asyncio.ensure_future(lock.acquire())
            queued = await events.next(SECONDS)
            proxy.drop()
            proxy.restore()
            held = await asyncio.wait_for(acquiring, SECONDS)
        assert (held.key, held.fencing_token) == (queued.key, queued.item.create_revision)
        assert await queue(observer) == [held.key]
        await lock.release()
        assert await queue(observer) == []


async def test_lock_acquire_cancelled_with_unknown_outcome_leaves_no_key(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    observer = await connect()
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        async with observer.watch(NAME, prefix=True) as events:
            lock = Lock(kv, NAME, ttl=30)
            acquiring = asyncio.ensure_future(lock.acquire())
            await events.next(SECONDS)
            proxy.drop()
            acquiring.cancel()
            await asyncio.wait({acquiring}, timeout=SECONDS)
        if not acquiring.cancelled():
            await lock.release()
        # A cancelled call waits only briefly for its cleanup, which may continue in the background.
        await eventually(lambda: not kv._core.unfinished)
        assert await queue(observer) == []


# Tests of losing a lock.


async def test_lock_loss_cancels_the_body_and_raises_session_lost(kv: Client) -> None:
    with pytest.raises(SessionLostError, match="lock 'jobs/nightly' is no longer held"):
        async with Lock(kv, NAME) as held:
            await expire_session(held.session)
            await asyncio.Event().wait()
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0
    await kv.get("and the task goes on")


async def test_lock_loss_raises_even_if_the_body_ends_before_it_is_cancelled(kv: Client) -> None:
    with pytest.raises(SessionLostError):
        async with Lock(kv, NAME) as held:
            held.session._clock.lose("a test")  # type: ignore[union-attr]
            assert held.lost.is_set()
    await kv.get("and the task goes on")


async def test_exception_in_the_lock_body_takes_precedence_over_lock_loss(kv: Client) -> None:
    with pytest.raises(ZeroDivisionError):
        async with Lock(kv, NAME) as held:
            held.session._clock.lose("a test")  # type: ignore[union-attr]
            assert held.lost.is_set()
            raise ZeroDivisionError
    await kv.get("and the task goes on")


@pytest.mark.usefixtures("complete_cleanup")
async def test_cancelling_the_holder_task_propagates_and_releases_the_lock(kv: Client) -> None:
    entered = asyncio.Event()

    async def work() -> None:
        async with Lock(kv, NAME):
            entered.set()
            await asyncio.Event().wait()

    task = asyncio.ensure_future(work())
    await entered.wait()
    task.cancel()
    await asyncio.wait({task})
    assert task.cancelled()
    assert await queue(kv) == []


async def test_releasing_a_lock_inside_its_block_raises_no_session_lost(kv: Client) -> None:
    lock = Lock(kv, NAME)
    async with lock:
        assert await lock.release()
        assert await queue(kv) == []
        await kv.get("the body goes on")


async def test_lock_holder_raises_session_lost_when_its_key_is_deleted(kv: Client) -> None:
    with pytest.raises(SessionLostError, match="another client deleted its key"):
        async with Lock(kv, NAME) as held:
            await kv.delete(held.key)
            await asyncio.Event().wait()


async def test_lock_waiter_raises_when_its_session_expires(kv: Client) -> None:
    async with Lock(kv, NAME) as held, Session(kv, ttl=30) as session:
        waiter = asyncio.ensure_future(Lock(kv, NAME, session=session).acquire())
        await queue_length(kv, 2)
        await expire_session(session)
        with pytest.raises(SessionLostError):
            await asyncio.wait_for(waiter, SECONDS)
        assert await queue(kv) == [held.key]


async def test_lock_waiter_raises_when_its_key_is_deleted(kv: Client) -> None:
    async with Lock(kv, NAME):
        waiter = asyncio.ensure_future(Lock(kv, NAME).acquire())
        await queue_length(kv, 2)
        await kv.delete((await queue(kv))[1])
        with pytest.raises(SessionLostError, match="deleted while it waited"):
            await asyncio.wait_for(waiter, SECONDS)


async def test_lock_acquire_on_a_closed_session_raises(kv: Client) -> None:
    session = await Session(kv).open()
    await session.close()
    with pytest.raises(SessionLostError, match="closed"):
        await Lock(kv, NAME, session=session).acquire()


async def test_lock_waiter_acquires_despite_dropped_connections_and_compaction(kv: Client, connect: Connect) -> None:
    other = await connect()
    lock = Lock(kv, NAME)
    await lock.acquire()
    mine = Lock(other, NAME)
    waiter = asyncio.ensure_future(mine.acquire())
    await queue_length(kv, 2)
    for _ in range(3):
        drop_connection(other)
        await other.get("a round trip")
    await kv.put("x", "1")
    await kv.put("x", "2")
    await compact(kv)
    drop_connection(other)
    await lock.release()
    await asyncio.wait_for(waiter, SECONDS)
    await mine.release()


@pytest.mark.parametrize("more_happens", [True, False])
async def test_lock_waiter_notices_a_release_compacted_during_an_outage(
    endpoint: str, namespace: str, connect: Connect, more_happens: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # If the release is the last write, the watch resumes exactly at the compacted revision. etcd 3.5.1 then reports
    # neither the deletion nor an error, so only a poll finds the release.
    monkeypatch.setattr(contender, "POLL_SECONDS", 0.5)
    observer = await connect()
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        holder = Lock(observer, NAME)
        await holder.acquire()
        mine = Lock(kv, NAME, ttl=60)
        waiter = asyncio.ensure_future(mine.acquire())
        await queue_length(observer, 2)
        proxy.cut()
        await holder.release()
        if more_happens:
            await observer.put("x", "")
        await compact(observer)
        proxy.restore()
        held = await asyncio.wait_for(waiter, SECONDS)
        assert not held.lost.is_set()
        await mine.release()


async def test_lock_guard_is_valid_in_a_txn_of_another_namespace(kv: Client) -> None:
    async with Lock(kv.namespaced("locks/"), NAME) as held:
        assert await kv.txn(when=[held.guard()], then=[Put("k", "v")])


# Tests of sharing a lock with etcdctl.


@pytest.mark.slow
@needs_signals
async def test_lock_and_etcdctl_lock_wait_for_each_other(
    kv: Client, endpoint: str, namespace: str, etcdctl: str
) -> None:
    before = in_use(await kv.leases())
    theirs = await asyncio.create_subprocess_exec(
        *(etcdctl, "--endpoints", endpoint, "lock", namespace + NAME), stdout=subprocess.PIPE
    )
    assert theirs.stdout is not None
    key = (await asyncio.wait_for(theirs.stdout.readline(), SECONDS)).decode().strip()
    assert key.startswith(f"{namespace}{NAME}/")
    lock = Lock(kv, NAME)
    assert await lock.try_acquire() is None
    waiting = asyncio.ensure_future(lock.acquire())
    await queue_length(kv, 2)
    second = await asyncio.create_subprocess_exec(
        *(etcdctl, "--endpoints", endpoint, "lock", namespace + NAME), stdout=subprocess.PIPE
    )
    await queue_length(kv, 3)
    # etcdctl releases the lock on SIGTERM.
    theirs.terminate()
    held = await asyncio.wait_for(waiting, SECONDS)
    assert (await queue(kv))[0] == held.key
    assert second.stdout is not None
    await lock.release()
    assert (await asyncio.wait_for(second.stdout.readline(), SECONDS)).strip()
    second.terminate()
    await theirs.wait()
    await second.wait()
    # etcdctl does not revoke all of its leases.
    for lease in in_use(await kv.leases()) - before:
        await revoke_unannounced(kv, lease)
    await queue_length(kv, 0)


async def test_lock_interoperates_with_the_grpc_lock_service(kv: Client, namespace: str) -> None:
    from kvserver.proto import lock_pb2

    lock = Lock(kv, NAME)
    await lock.acquire()
    lease = await kv.grant_lease(60)
    theirs = asyncio.ensure_future(
        kv.rpc.lock.lock(lock_pb2.LockRequest(name=(namespace + NAME).encode(), lease=lease), timeout=SECONDS)
    )
    await queue_length(kv, 2)
    assert not theirs.done()
    await lock.release()
    answer = await theirs
    assert await lock.try_acquire() is None
    await kv.rpc.lock.unlock(lock_pb2.UnlockRequest(key=answer.key))
    assert await lock.try_acquire() is not None
    await lock.release()
    await revoke_unannounced(kv, lease)


async def test_lock_can_be_acquired_again_after_session_loss(kv: Client) -> None:
    lock = Lock(kv, NAME)
    tokens = []
    for _ in range(3):
        held = await lock.acquire()
        tokens.append(held.fencing_token)
        await expire_session(held.session)
        with pytest.raises(SessionLostError):
            held.check()
    assert tokens == sorted(set(tokens))
    assert not await lock.release()


# Tests of one lock object that several tasks share.


async def test_tasks_can_share_a_lock_object(kv: Client) -> None:
    lock = Lock(kv, NAME)
    inside: list[int] = []

    async def work(number: int) -> int:
        async with lock as held:
            assert lock.held is held
            inside.append(number)
            assert inside == [number]
            await kv.get("a round trip")
            inside.remove(number)
            return held.fencing_token

    tokens = await asyncio.gather(*(work(number) for number in range(8)))
    assert len(set(tokens)) == 8
    assert lock.held is None


@pytest.mark.usefixtures("complete_cleanup")
async def test_lock_release_by_a_non_holder_task_raises(kv: Client) -> None:
    lock = Lock(kv, NAME)

    async def try_it() -> None:
        with pytest.raises(AcquireTimeoutError):
            await lock.acquire(timeout=0.05)
        with pytest.raises(NotHeldError, match="another task or thread"):
            await lock.release()

    async with lock as held:
        await asyncio.ensure_future(try_it())
        assert await queue(kv) == [held.key]


async def test_lock_acquire_accepts_threading_lock_arguments(kv: Client) -> None:
    lock, other = Lock(kv, NAME, owner="ada"), Lock(kv, NAME)
    assert await lock.acquire(blocking=False) is not None
    assert await other.acquire(blocking=False) is None
    assert await other.acquire(False) is None
    assert await other.acquire(0) is None
    for arguments in ((0.05,), (True, 0.05)):
        with pytest.raises(AcquireTimeoutError, match=r"not acquired in 0.05 s"):
            await other.acquire(*arguments)
    with pytest.raises(ValueError, match="non-blocking call"):
        await other.acquire(False, 5)  # type: ignore[call-overload]
    with pytest.raises(TypeError, match="pass only one timeout"):
        await other.acquire(5, 5)
    await lock.release()


async def test_lock_with_swapped_client_and_name_raises_type_error(kv: Client) -> None:
    with pytest.raises(TypeError, match="pass the client first, then the name: Lock"):
        Lock(NAME, kv)  # type: ignore[arg-type]


async def test_cancelled_acquire_leaves_no_unretrieved_exception(kv: Client) -> None:
    unread: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unread.append(context))
    async with Session(kv, ttl=60) as session:
        await revoke_unannounced(kv, session)
        place = contender.Contender(kv, NAME, session, "")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await place.enter()
        await asyncio.wait({place._writing})
    del place
    gc.collect()
    assert unread == []
