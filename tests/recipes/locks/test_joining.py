"""Joining a queue when a response is lost, a request arrives late, or the cluster stays unreachable."""

from __future__ import annotations

import asyncio

import pytest

from recipes import (
    ClientError,
    Election,
    Lock,
    MultiLock,
    OutcomeUnknownError,
    RWLock,
    Semaphore,
    SessionLostError,
    UnavailableError,
)
from recipes.client.types import unnamed_leases
from recipes.locks.contender import Contender
from recipes.locks.wait_rules import Exclusive, JoinTxn, Permits, take_uncontended
from tests.recipes.locks.harness import (
    HOLDER_WATCH,
    TTL,
    WAITER_WATCH,
    Harness,
    after,
    before,
    delayed,
    delivered,
    denied,
    exceeds_quota,
    lost_request,
    lost_response,
    result,
    unavailable,
)
from tests.recipes.timeouts import short_timeout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

both_modes = pytest.mark.parametrize("blocking", [True, False], ids=["acquire", "try_acquire"])


@pytest.fixture
def lock(harness: Harness) -> Lock:
    return Lock(harness.kv, "x", session=harness.session)


@pytest.fixture
def place(harness: Harness) -> Contender:
    return Contender(harness.kv, "x", harness.session, "")


async def has_no_key(harness: Harness) -> None:
    async def is_gone() -> bool:
        return not await harness.own_keys()

    await result(eventually(is_gone))


@both_modes
async def test_join_recognises_its_key_after_a_lost_response_and_releases_with_one_request(
    harness: Harness, lock: Lock, blocking: bool
) -> None:
    harness.script(lost_response, before(lambda: harness.competitor("x")))
    held = await result(lock.acquire(blocking))
    assert held.fencing_token == (await harness.other.get(held.key)).create_revision
    assert harness.timers == [HOLDER_WATCH]
    harness.script()
    assert await lock.release()
    assert harness.requests == ["delete"]


async def test_waiter_keeps_its_place_after_a_lost_response(harness: Harness, lock: Lock) -> None:
    holder = await harness.competitor("x")
    harness.script(lost_response, before(lambda: harness.competitor("x")))
    task = await harness.waiting(lock.acquire())
    await harness.delete(holder)
    await result(task)


@both_modes
@pytest.mark.parametrize("responses_lost", [0, 1])
async def test_join_that_arrives_after_the_release_is_undone(
    harness: Harness, lock: Lock, blocking: bool, responses_lost: int
) -> None:
    late = []
    harness.script(delayed(late), *[lost_response] * responses_lost)
    await result(lock.acquire(blocking))
    assert await lock.release()
    await late[0]()
    await has_no_key(harness)
    assert not harness.session.lost


@pytest.mark.parametrize("arrives", ["before it returns", "afterwards"])
async def test_late_join_cannot_take_the_lock_after_try_acquire_has_failed(
    harness: Harness, lock: Lock, arrives: str
) -> None:
    async def deliver_late() -> None:
        await harness.other.delete("x/", prefix=True)
        await late[0]()

    late = []
    retry = after(deliver_late) if arrives == "before it returns" else delivered
    harness.script(delayed(late), before(lambda: harness.competitor("x"), retry))
    assert await result(lock.try_acquire()) is None
    if arrives == "afterwards":
        await deliver_late()
        await has_no_key(harness)
    assert await harness.own_keys() == []


async def test_failed_try_acquire_revokes_a_lease_that_a_late_join_could_use(harness: Harness) -> None:
    await harness.competitor("x")
    leases = set(await harness.other.leases())
    harness.script(delivered, lost_request)
    assert await result(Lock(harness.kv, "x", ttl=TTL).try_acquire()) is None
    assert set(await harness.other.leases()) <= leases


async def test_failed_try_acquire_takes_one_request_and_keeps_its_lease_for_the_next(harness: Harness) -> None:
    await harness.competitor("x")
    for _ in range(2):
        assert await Lock(harness.kv, "x", ttl=TTL).try_acquire() is None
    assert harness.requests == ["grant", "put", "put"]


@both_modes
@pytest.mark.parametrize("faults", [[exceeds_quota], [lost_response, denied]], ids=["quota", "lost response"])
async def test_failed_join_that_was_applied_is_undone(harness: Harness, lock: Lock, blocking: bool, faults) -> None:
    harness.script(*faults)
    with pytest.raises(ClientError, match=r"space exceeded|permission denied"):
        await result(lock.acquire(blocking))
    assert await harness.own_keys() == []
    assert not harness.session.lost


@pytest.mark.parametrize(("fault", "error"), [(unavailable, UnavailableError), (denied, ClientError)])
async def test_try_acquire_neither_repeats_nor_undoes_a_request_that_had_no_effect(
    harness: Harness, lock: Lock, fault, error: type[Exception]
) -> None:
    harness.script(fault)
    with pytest.raises(error):
        await result(lock.try_acquire())
    assert harness.requests == ["put"]


async def test_try_acquire_resolves_a_lost_response_through_an_outage(harness: Harness, lock: Lock) -> None:
    harness.script(lost_response, unavailable)
    assert await result(lock.try_acquire())
    assert harness.requests == ["put", "backoff", "put", "backoff", "put"]


@both_modes
async def test_join_gives_up_at_the_client_timeout_and_removes_its_key(
    harness: Harness, lock: Lock, blocking: bool
) -> None:
    harness.script(lost_response)
    with short_timeout(harness.kv, 0.01), pytest.raises(OutcomeUnknownError):
        await result(lock.acquire(blocking))
    await has_no_key(harness)


async def test_multilock_that_has_waited_retries_beyond_the_client_timeout(harness: Harness) -> None:
    holder = await harness.competitor("x")
    with short_timeout(harness.kv, 0.01):
        task = await harness.waiting(MultiLock(harness.kv, ["x", "y"], session=harness.session).acquire())
        harness.script(delivered, unavailable)
        await harness.delete(holder)
        await result(task)


async def test_try_acquire_stops_when_its_session_is_lost(harness: Harness, lock: Lock) -> None:
    harness.script(before(harness.lose_session, lost_request))
    with pytest.raises(SessionLostError, match="the process was paused"):
        await result(lock.try_acquire())
    assert harness.requests == ["put", "backoff"]


@both_modes
async def test_join_with_a_revoked_lease_ends_the_session(harness: Harness, lock: Lock, blocking: bool) -> None:
    await harness.other.revoke_lease(harness.session)
    with pytest.raises(SessionLostError):
        await lock.acquire(blocking)
    await result(harness.session.lost.wait())


@pytest.mark.parametrize("outcome", [delivered, exceeds_quota])
async def test_cancelled_join_on_a_shared_session_is_undone_only_after_its_response(
    harness: Harness, lock: Lock, outcome
) -> None:
    may_arrive = asyncio.Event()
    harness.script(before(may_arrive.wait, outcome))
    task = harness.start(lock.acquire())
    await eventually(lambda: harness.requests)
    task.cancel()
    await harness.other.get("a round trip")
    assert harness.requests == ["put"]
    may_arrive.set()
    await asyncio.wait({task})
    await harness.cleaned_up()
    assert harness.requests == ["put", "guarded delete"]
    assert await harness.own_keys() == []


async def test_cancelled_join_on_an_own_session_is_cancelled_and_its_lease_revoked(harness: Harness) -> None:
    response = asyncio.get_running_loop().create_future()
    harness.script(delivered, lambda _: response)
    task = harness.start(Lock(harness.kv, "x", ttl=TTL).acquire())
    await eventually(lambda: "put" in harness.requests)
    task.cancel()
    await asyncio.wait({task})
    await harness.cleaned_up()
    assert response.cancelled()
    assert harness.requests == ["grant", "put", "revoke"]


# Tests of joining a semaphore's queue.


@pytest.mark.parametrize("fault", [delivered, lost_response])
@both_modes
async def test_first_contender_stores_the_size_of_a_semaphore(harness: Harness, blocking: bool, fault) -> None:
    harness.script(delivered, delivered, fault)
    semaphore = Semaphore(harness.kv, "x", 2, session=harness.session)
    assert await result(semaphore.acquire(blocking))
    assert await semaphore.release()
    assert harness.requests == ["put", "put", "put data", "put", "delete"]
    assert (await harness.other.get("x/size")).text == "2"


async def test_try_acquire_does_not_take_a_permit_that_was_taken_after_its_read(harness: Harness) -> None:
    await harness.other.put("x/size", "2")
    await harness.competitor("x/permits")
    harness.script(after(lambda: harness.competitor("x/permits")))
    assert await result(Semaphore(harness.kv, "x", 2, session=harness.session).try_acquire()) is None
    assert await harness.own_keys() == []


async def test_last_permit_is_taken_with_two_requests_and_released_despite_an_outage(harness: Harness) -> None:
    await harness.other.put("x/size", "2")
    await harness.competitor("x/permits")
    semaphore = Semaphore(harness.kv, "x", 2, session=harness.session)
    harness.script(delivered, delivered, unavailable)
    assert await result(semaphore.try_acquire())
    assert await semaphore.release()
    assert harness.requests == ["put", "put", "delete", "guarded delete"]
    assert await harness.own_keys() == []


# Tests of the optimistic txn, which assumes that the lock is free.


@pytest.mark.parametrize("kind", ["lock", "election", "writer"])
async def test_only_a_mutex_that_was_free_is_remembered_as_uncontended(harness: Harness, kind: str) -> None:
    contender, prefix = {
        "lock": (Lock(harness.kv, "x"), b"x/"),
        "election": (Election(harness.kv, "x").lead(), b"x/"),
        "writer": (RWLock(harness.kv, "x").write_lock(), b"x/write/"),
    }[kind]
    async with contender:
        pass
    assert take_uncontended(harness.kv, prefix) == (kind != "writer")


async def test_try_acquire_does_not_mark_a_lock_as_uncontended(harness: Harness, lock: Lock) -> None:
    await lock.try_acquire()
    await lock.release()
    assert not take_uncontended(harness.kv, b"x/")


async def test_contender_whose_optimistic_txn_fails_waits_for_the_holder(harness: Harness, lock: Lock) -> None:
    async with lock:
        pass
    await harness.competitor("x")
    harness.script()
    await harness.waiting(lock.acquire())
    assert harness.requests == ["put", "put"]


# Tests of the parts of Contender that other recipes use.


async def test_contender_reports_whether_it_had_to_wait(harness: Harness, place: Contender) -> None:
    async def note_wait() -> None:
        timers.append(harness.timers)

    timers = []
    assert await place.acquire(before_waiting=note_wait) is True
    task = await harness.waiting(Contender(harness.kv, "x", harness.session, "").acquire(before_waiting=note_wait))
    assert await place.leave()
    assert await result(task) is False
    assert timers == [[HOLDER_WATCH, WAITER_WATCH]]
    assert harness.timers == [HOLDER_WATCH]


async def test_contender_that_has_not_joined_is_abandoned_without_a_request(harness: Harness, place: Contender) -> None:
    await place.abandon(end_session=False)
    await harness.competitor("x")
    assert not await place.enter_if_free()
    await place.abandon(end_session=False)
    assert harness.requests == ["put"]


@pytest.mark.parametrize("end_session", [False, True])
async def test_abandoned_contender_leaves_no_key_or_timer(
    harness: Harness, place: Contender, end_session: bool
) -> None:
    await place.acquire()
    await place.abandon(end_session=end_session)
    assert (await harness.own_keys(), harness.timers) == ([], [])
    assert harness.session.lost.is_set() == end_session


@pytest.mark.parametrize("name", ["jobs/x", b"jobs/x"])
async def test_contender_has_the_name_of_its_lock_as_text(harness: Harness, name: str | bytes) -> None:
    assert Contender(harness.kv, name, harness.session, "").lock_name == "jobs/x"


async def test_lease_of_a_holder_cannot_be_passed_on_once_another_lock_has_used_it(harness: Harness) -> None:
    async with Lock(harness.kv, "outer", ttl=TTL) as held:
        (lease_id,) = {item.lease_id for item in await harness.other.range("outer/", prefix=True)}
        assert lease_id in unnamed_leases
        async with Lock(harness.kv, "x", session=held.session):
            assert lease_id not in unnamed_leases


@pytest.mark.parametrize(
    ("rule", "is_mutex", "only_counts"),
    [(Exclusive(b"x/"), True, True), (Permits(b"x/", 1), False, True), (Exclusive(b"x/"), False, False)],
    ids=["mutex", "single permit", "reader"],
)
async def test_join_of_a_crowded_queue_only_counts_it_unless_the_order_of_its_keys_matters(
    harness: Harness, rule: Exclusive, is_mutex: bool, only_counts: bool
) -> None:
    with harness.crowd("x"):
        join = JoinTxn(harness.kv, b"x/", b"x/1", rule, lambda request: request, is_mutex=is_mutex)
    assert [read.request_range.count_only for read in join.request.success] == [only_counts]
