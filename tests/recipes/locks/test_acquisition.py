"""The deadline of an acquisition, its use of a spare lease, and the cause that its timeout names."""

from __future__ import annotations

import asyncio

import pytest

from recipes import (
    AcquireTimeoutError,
    AcquireUnavailableError,
    ClientError,
    DeadlineExceededError,
    Lock,
    MultiLock,
    RWLock,
    Semaphore,
    Session,
    SessionLostError,
    UnavailableError,
)
from recipes.client import cancellation
from recipes.locks import acquisition, contender
from recipes.locks.contender import Contender
from tests.recipes.locks.harness import (
    CLIENT_TIMEOUT,
    TTL,
    Fault,
    Harness,
    before,
    delivered,
    denied,
    lost_request,
    lost_response,
    raising,
    result,
    unavailable,
)
from tests.recipes.timeouts import short_timeout
from tests.recipes.unreliable import Deliver
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


class Clock:
    """The clock by which an acquisition measures its deadline. Only the test advances it."""

    def __init__(self) -> None:
        self.seconds = 1000.0

    async def advance(self, seconds: float) -> None:
        self.seconds += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(acquisition, "now", lambda: made.seconds)
    return made


async def leave_spare_lease(harness: Harness) -> int:
    async with Lock(harness.kv, "earlier", ttl=TTL) as held:
        lease = held.session._lease_id
    harness.script()
    return lease


# Tests of deadlines.


@pytest.mark.parametrize(("timeout", "seconds"), [(None, CLIENT_TIMEOUT), (50, 50 + cancellation.CLEANUP_SECONDS)])
async def test_steps_of_an_acquisition_share_one_deadline(
    harness: Harness, clock: Clock, monkeypatch: pytest.MonkeyPatch, timeout: float | None, seconds: float
) -> None:
    limits = []
    enter = Contender.enter
    open_session = Session.open

    async def noted_enter(place: Contender, seconds: float) -> bool:
        limits.append(seconds)
        await clock.advance(10)
        return await enter(place, seconds)

    async def noted_open(session: Session, *, timeout: float) -> Session:
        limits.append(timeout)
        await clock.advance(10)
        return await open_session(session, timeout=timeout)

    await harness.other.revoke_lease(await leave_spare_lease(harness))
    monkeypatch.setattr(Contender, "enter", noted_enter)
    monkeypatch.setattr(Session, "open", noted_open)
    await Lock(harness.kv, "x", ttl=TTL).acquire(timeout=timeout)
    assert limits == pytest.approx([seconds, seconds - 10, seconds - 20])


@pytest.mark.parametrize("timeout", [None, 50])
async def test_names_share_the_callers_timeout_but_not_the_clients(
    harness: Harness, clock: Clock, monkeypatch: pytest.MonkeyPatch, timeout: float | None
) -> None:
    limits = []
    enter = Contender.enter

    async def noted_enter(place: Contender, seconds: float) -> bool:
        limits.append(seconds)
        await clock.advance(10)
        return await enter(place, seconds)

    monkeypatch.setattr(Contender, "enter", noted_enter)
    await MultiLock(harness.kv, ["x", "y", "z"], session=harness.session).acquire(timeout=timeout)
    shared = [seconds + cancellation.CLEANUP_SECONDS for seconds in (50, 40, 30)]
    assert limits == pytest.approx(shared if timeout else [CLIENT_TIMEOUT] * 3)


async def test_acquire_that_fails_at_its_deadline_does_not_wait_for_the_cleanup(
    harness: Harness, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancellation, "CLEANUP_SECONDS", 0)
    is_reachable = asyncio.Event()
    last_attempt = before(lambda: clock.advance(CLIENT_TIMEOUT - 0.01), denied)
    harness.script(lost_response, last_attempt, then=before(is_reachable.wait))
    with pytest.raises(ClientError):
        await result(Lock(harness.kv, "x", session=harness.session).acquire())
    is_reachable.set()
    await harness.cleaned_up()
    assert await harness.own_keys() == []


async def test_waiter_that_fails_after_a_long_wait_waits_for_the_cleanup(
    harness: Harness, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancellation, "CLEANUP_SECONDS", 0)
    await harness.competitor("x")
    task = await harness.waiting(Lock(harness.kv, "x", session=harness.session).acquire())
    await clock.advance(2 * CLIENT_TIMEOUT)
    harness.script(denied, before(lambda: harness.other.get("a round trip")))
    harness.poll()
    with pytest.raises(ClientError):
        await result(task)
    assert not harness.kv._core.unfinished


async def test_release_that_has_used_up_the_client_timeout_does_not_wait_again(harness: Harness, clock: Clock) -> None:
    locks = MultiLock(harness.kv, ["x", "y"], session=harness.session)
    await locks.acquire()
    is_reachable = asyncio.Event()
    harness.script(before(lambda: clock.advance(CLIENT_TIMEOUT)), then=before(is_reachable.wait))
    assert await result(locks.release())
    is_reachable.set()
    await harness.cleaned_up()
    assert harness.requests == ["delete", "guarded delete"]


async def test_release_with_little_time_left_still_sends_its_delete(harness: Harness, clock: Clock) -> None:
    lock = Lock(harness.kv, "x", session=harness.session)
    await lock.acquire()
    with short_timeout(harness.kv, 0.5):
        assert await lock.release()
    assert (harness.requests[-1], harness.timeouts[-1]) == ("delete", 0.5)


# Tests of acquiring many locks together.

MANY_NAMES = [f"rows/{row:02}" for row in range(30)]


@pytest.fixture
def in_batches(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> Fault:
    """A network that delivers deletes only when 15 of them are in flight, and fails the test if more are."""
    monkeypatch.setattr(acquisition, "CONCURRENT_KEYS_MAX", 15)
    batch = asyncio.Barrier(15)
    in_flight = asyncio.Semaphore(15)

    async def fault(deliver: Deliver) -> bytes:
        if not harness.requests[-1].endswith("delete"):
            return await deliver()
        assert not in_flight.locked()
        async with in_flight, batch:
            return await deliver()

    return fault


@pytest.mark.parametrize("is_shared", [False, True], ids=["own session", "shared session"])
@pytest.mark.parametrize("is_lost", [False, True], ids=["held", "one name lost"])
async def test_many_names_are_released_concurrently(
    harness: Harness, in_batches: Fault, is_shared: bool, is_lost: bool
) -> None:
    locks = MultiLock(harness.kv, MANY_NAMES, ttl=TTL, session=harness.session if is_shared else None)
    held = await locks.acquire()
    if is_lost:
        await harness.delete(held["rows/20"].key)
    harness.script(then=in_batches)
    assert await result(locks.release()) is not is_lost
    assert await harness.own_keys() == []


async def test_release_of_many_names_survives_lost_requests_and_responses(harness: Harness) -> None:
    locks = MultiLock(harness.kv, MANY_NAMES, session=harness.session)
    await locks.acquire()
    harness.script(delivered, lost_response, unavailable, lost_request)
    assert await result(locks.release())
    assert await harness.own_keys() == []


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["timeout", "cancellation"])
async def test_failed_wait_for_the_last_of_many_names_leaves_no_key(
    harness: Harness, in_batches: Fault, is_cancelled: bool
) -> None:
    await harness.competitor(MANY_NAMES[-1])
    task = await harness.waiting(MultiLock(harness.kv, MANY_NAMES, session=harness.session).acquire(timeout=TTL))
    harness.script(then=in_batches)
    if is_cancelled:
        task.cancel()
    else:
        harness.time_out()
    with pytest.raises(asyncio.CancelledError if is_cancelled else AcquireTimeoutError):
        await result(task)
    await harness.cleaned_up()
    assert await harness.own_keys() == []


async def test_outage_after_some_names_fails_the_acquire_after_the_client_timeout(harness: Harness) -> None:
    locks = MultiLock(harness.kv, MANY_NAMES, ttl=TTL)
    harness.script_at(20, unavailable, then=unavailable)
    with short_timeout(harness.kv, 0.2), pytest.raises(UnavailableError):
        await result(locks.acquire())


# Tests of leases that are kept for reuse after a release.


@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.usefixtures("complete_cleanup")
async def test_spare_lease_whose_renewal_is_overdue_is_replaced(harness: Harness, blocking: bool) -> None:
    spare = await leave_spare_lease(harness)
    await harness.delay_renewals()
    held = await Lock(harness.kv, "x", ttl=TTL).acquire(blocking)
    await harness.cleaned_up()
    assert await harness.own_keys() == [held.key]
    assert held.session.lease_id != spare
    assert spare not in await harness.other.leases()


async def test_wait_does_not_begin_on_an_overdue_spare_lease(harness: Harness) -> None:
    spare = await leave_spare_lease(harness)
    await harness.competitor("x")
    await harness.delay_renewals()
    await harness.waiting(Lock(harness.kv, "x", ttl=TTL).acquire())
    await harness.cleaned_up()
    assert spare not in await harness.other.leases()


async def test_replacement_of_a_spare_lease_does_not_wait_for_its_revocation(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancellation, "CLEANUP_SECONDS", 0.001)
    await leave_spare_lease(harness)
    await harness.delay_renewals()
    may_revoke = asyncio.Event()
    harness.script(delivered, before(may_revoke.wait))
    task = await harness.waiting(Lock(harness.kv, "x", ttl=TTL).acquire())
    assert harness.requests == ["put", "revoke", "grant", "put"]
    may_revoke.set()
    await result(task)


async def test_waiter_keeps_a_spare_lease_that_becomes_overdue_while_it_waits(harness: Harness) -> None:
    spare = await leave_spare_lease(harness)
    holder = await harness.competitor("x")
    task = await harness.waiting(Lock(harness.kv, "x", ttl=TTL).acquire())
    await harness.delay_renewals()
    await harness.delete(holder)
    assert (await result(task)).session.lease_id == spare


async def test_waiter_does_not_start_over_if_it_loses_a_spare_lease(harness: Harness) -> None:
    spare = await leave_spare_lease(harness)
    await harness.competitor("x")
    task = await harness.waiting(Lock(harness.kv, "x", ttl=TTL).acquire())
    await harness.other.revoke_lease(spare)
    harness.poll()
    assert not await harness.is_waiting(task)
    with pytest.raises(SessionLostError):
        await task


async def test_overdue_shared_session_can_acquire(harness: Harness) -> None:
    await harness.delay_renewals()
    assert await Lock(harness.kv, "x", session=harness.session).acquire()


# Tests of the cause that a timeout error reports.


@pytest.fixture
def timeout_error(harness: Harness, monkeypatch: pytest.MonkeyPatch):
    """Return the error of an ``acquire`` whose timeout expires while it waits."""
    monkeypatch.setattr(contender, "HOLDERS_SECONDS", TTL)

    async def time_out(lock, *faults) -> AcquireTimeoutError:
        task = await harness.waiting(lock.acquire(timeout=TTL))
        harness.script(*faults)
        harness.time_out()
        with pytest.raises(AcquireTimeoutError) as raised:
            await result(task)
        return raised.value

    return time_out


@pytest.mark.parametrize(("permits", "owners"), [(2, "a, b"), (3, "a, b, c"), (4, "a, b, c and others")])
async def test_timeout_names_up_to_three_holders(harness: Harness, timeout_error, permits: int, owners: str) -> None:
    for owner in "abcde":
        await harness.competitor("x/permits", owner)
    error = await timeout_error(Semaphore(harness.kv, "x", permits, session=harness.session))
    assert str(error).endswith(f"held by {owners}")


@pytest.mark.parametrize("sides", [("read", "write"), ("write", "read"), ("read", "read")])
async def test_timeout_of_a_writer_names_the_oldest_contender(harness: Harness, timeout_error, sides) -> None:
    await harness.competitor(f"x/{sides[0]}", "first")
    await harness.competitor(f"x/{sides[1]}", "second")
    error = await timeout_error(RWLock(harness.kv, "x", session=harness.session).write_lock())
    assert str(error).endswith("held by first")


async def test_timeout_of_a_lock_reads_only_the_oldest_key(harness: Harness, timeout_error) -> None:
    await harness.competitor("x", "first")
    error = await timeout_error(Lock(harness.kv, "x", session=harness.session))
    assert str(error).endswith("held by first")
    assert harness.requests == ["guarded delete", "range"]


@pytest.mark.parametrize("is_overdue", [False, True])
@pytest.mark.parametrize("fault", [unavailable, raising(DeadlineExceededError("slow"))], ids=["unavailable", "slow"])
async def test_timeout_blames_an_outage_if_the_cluster_is_unreachable_or_a_renewal_is_overdue(
    harness: Harness, timeout_error, fault, is_overdue: bool
) -> None:
    await harness.competitor("x")
    if is_overdue:
        await harness.delay_renewals()
    error = await timeout_error(Lock(harness.kv, "x", session=harness.session), delivered, fault)
    assert isinstance(error, UnavailableError) == (is_overdue or fault is unavailable)


async def test_timeout_before_the_first_response_blames_an_outage(harness: Harness) -> None:
    harness.script(delivered, before(asyncio.Future))
    task = harness.start(Lock(harness.kv, "x", ttl=TTL).acquire(timeout=TTL))
    await eventually(lambda: "put" in harness.requests)
    harness.time_out()
    with pytest.raises(AcquireUnavailableError):
        await result(task)
