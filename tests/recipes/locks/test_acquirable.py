"""What holds for everything that is acquired: locks of each kind and semaphores."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

import pytest

from recipes import (
    AcquireTimeoutError,
    Client,
    HeldLocks,
    Lock,
    MultiLock,
    NotHeldError,
    Put,
    RWLock,
    Semaphore,
    Session,
    SessionLostError,
)
from recipes.client.transport.channel import Channel
from recipes.client.txn import Compare
from recipes.locks.acquirable import Acquirable
from recipes.locks.contender import Contender
from recipes.locks.fencing import Held, HeldObject
from recipes.testing import expire_session
from tests.recipes.cancellation import CancelAt, Moment, at_every_await
from tests.recipes.conftest import Connect
from tests.recipes.leases import in_use

pytestmark = pytest.mark.asyncio

SECONDS = 30
AnyLock = Acquirable[Any]


@dataclass(frozen=True)
class Kind:
    """One kind of lock: how to make it, and how to make one that keeps it waiting."""

    make: Callable[..., AnyLock]
    competitor: Callable[..., AnyLock]


def lock(kv: Client, **options: Any) -> AnyLock:
    return Lock(kv, "x", **options)


def reading(kv: Client, **options: Any) -> AnyLock:
    return RWLock(kv, "x", **options).read_lock()


def writing(kv: Client, **options: Any) -> AnyLock:
    return RWLock(kv, "x", **options).write_lock()


def semaphore(kv: Client, **options: Any) -> AnyLock:
    return Semaphore(kv, "x", 1, **options)


def several(kv: Client, **options: Any) -> AnyLock:
    return MultiLock(kv, ["b", "a"], **options)


def one_of_them(kv: Client, **options: Any) -> AnyLock:
    return Lock(kv, "b", **options)


KINDS = {
    "lock": Kind(lock, lock),
    "read": Kind(reading, writing),
    "write": Kind(writing, reading),
    "semaphore": Kind(semaphore, semaphore),
    "multilock": Kind(several, one_of_them),
}


@pytest.fixture(params=KINDS.values(), ids=KINDS)
def kind(request: pytest.FixtureRequest) -> Kind:
    found: Kind = request.param
    return found


def guards(held: HeldObject) -> list[Compare]:
    if isinstance(held, HeldLocks):
        return held.guards()
    assert isinstance(held, Held)
    return [held.guard()]


async def keys(kv: Client) -> list[str]:
    """The keys of contenders; a semaphore's size stays."""
    return [item.key for item in await kv.range("", prefix=True) if item.key != "x/size"]


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Set whenever a contender begins to wait for another."""
    event = asyncio.Event()
    sleep = Contender._sleep

    async def note(self: Contender) -> None:
        event.set()
        await sleep(self)

    monkeypatch.setattr(Contender, "_sleep", note)
    return event


@pytest.mark.usefixtures("complete_cleanup")
async def test_acquire_with_zero_timeout_makes_one_attempt(kv: Client, kind: Kind) -> None:
    async with kind.make(kv, timeout=0):
        before = await keys(kv)
        with pytest.raises(AcquireTimeoutError, match=r"not acquired in 0 s; .* another client"):
            await kind.competitor(kv).acquire(timeout=0)
        assert await keys(kv) == before


class Competitor:
    """Holds what another wants, and lets go as soon as the other waits."""

    def __init__(self, lock: AnyLock, waits: asyncio.Event) -> None:
        self._lock = lock
        self._waits = waits
        self._letting_go: asyncio.Task[None] | None = None

    async def hold(self) -> None:
        self._waits.clear()
        await self._lock.acquire()
        self._letting_go = asyncio.ensure_future(self._let_go())

    async def _let_go(self) -> None:
        await self._waits.wait()
        await self._lock.release()

    async def end(self) -> None:
        assert self._letting_go is not None
        self._waits.set()
        await self._letting_go


async def test_lost_lock_closes_its_key_watch_even_if_release_is_never_called(kv: Client, kind: Kind) -> None:
    held = await kind.make(kv, ttl=60).acquire()
    for key in await keys(kv):
        await kv.delete(key)
    for each in held if isinstance(held, HeldLocks) else [held]:
        await asyncio.wait_for(each.lost.wait(), SECONDS)
    assert not kv._core.watches._subscriptions
    await held.session.close()


async def test_reacquiring_a_lock_inside_wait_for_raises_instead_of_deadlocking(kv: Client, kind: Kind) -> None:
    lock = kind.make(kv)
    held = await asyncio.wait_for(lock.acquire(), SECONDS)
    assert lock.is_held_by(asyncio.current_task())
    with pytest.raises(RuntimeError, match="would deadlock"):
        await asyncio.wait_for(asyncio.wait_for(lock.acquire(), SECONDS), SECONDS)
    # Another task does not get the deadlock error, but waits for the release.
    other = asyncio.create_task(lock.acquire())
    assert await lock.release()
    assert held.lost.is_set()
    await asyncio.wait_for(other, SECONDS)
    assert await lock.release()


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["early", "late"])
@pytest.mark.parametrize("contended", [False, True], ids=["free", "contended"])
@pytest.mark.parametrize("shared", [False, True], ids=["own-session", "shared-session"])
async def test_cancelled_lock_acquire_leaves_no_key_or_lease(
    kv: Client, kind: Kind, moment: Moment, contended: bool, shared: bool, waits: asyncio.Event
) -> None:
    base = in_use(await kv.leases())
    session = await Session(kv, ttl=60).open() if shared else None
    if session is not None:
        base.add(session.lease_id)
    competitor = Competitor(kind.competitor(kv, ttl=60), waits)
    locks: list[AnyLock] = []

    def make() -> Coroutine[Any, Any, HeldObject]:
        locks.append(kind.make(kv, ttl=60, session=session))
        return locks[-1].acquire()

    async def check(number: int, outcome: str) -> None:
        if contended:
            await competitor.end()
        assert await keys(kv) == [], f"await {number}: {outcome}"
        assert in_use(await kv.leases()) == base, f"await {number}: {outcome}"
        assert not kv._core.watches._subscriptions
        if contended:
            await competitor.hold()

    async def release(held: HeldObject) -> None:
        await locks[-1].release()

    if contended:
        await competitor.hold()
    count = await at_every_await(make, check, moment=moment, unless_done=release)
    assert count >= (1 if shared or contended else 2) + (2 if contended else 0)
    if contended:
        await competitor.end()
    if session is not None:
        assert session.remaining > 0
        await session.close()


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["early", "late"])
@pytest.mark.parametrize("shared", [False, True], ids=["own-session", "shared-session"])
async def test_cancelled_lock_release_leaves_no_key_or_lease(
    kv: Client, kind: Kind, moment: Moment, shared: bool
) -> None:
    session = await Session(kv, ttl=60).open() if shared else None
    base = in_use(await kv.leases())
    number = 0
    while True:
        number += 1
        lock = kind.make(kv, ttl=60, session=session)
        await lock.acquire()
        cancelling: CancelAt[bool] = CancelAt(lock.release(), number, moment)

        async def run(awaitable: CancelAt[bool] = cancelling) -> bool:
            return await awaitable

        await asyncio.wait({asyncio.ensure_future(run())})
        assert await keys(kv) == [], f"await {number}"
        assert in_use(await kv.leases()) == base, f"await {number}"
        if not cancelling.hit:
            break
    assert number > 1
    if session is not None:
        await session.close()


class Interloper:
    """Does something just before, or just after, the n-th request of a client."""

    def __init__(self, kv: Client, monkeypatch: pytest.MonkeyPatch, act: Callable[[], Awaitable[None]]) -> None:
        self._act = act
        self._left = 0
        self._after = False
        unary = Channel.unary

        async def interrupted(channel: Channel, *args: Any, **kwargs: Any) -> bytes:
            if channel is not kv._channel or not self._left:
                return await unary(channel, *args, **kwargs)
            self._left -= 1
            if self._left:
                return await unary(channel, *args, **kwargs)
            if not self._after:
                await self._act()
            answer = await unary(channel, *args, **kwargs)
            if self._after:
                await self._act()
            return answer

        monkeypatch.setattr(Channel, "unary", interrupted)

    def arm(self, number: int, *, after: bool) -> None:
        """Act at the ``number``-th request from now on."""
        self._left, self._after = number, after

    def disarm(self) -> bool:
        """Stop; answer whether it acted."""
        acted, self._left = self._left == 0, 0
        return acted


@pytest.mark.guarantee
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("contended", [False, True], ids=["free", "contended"])
async def test_session_expiry_at_any_acquire_request_invalidates_the_lock_guard(
    kv: Client,
    connect: Connect,
    kind: Kind,
    after: bool,
    contended: bool,
    waits: asyncio.Event,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    observer = await connect()
    sessions: list[Session] = []

    async def expire() -> None:
        await observer.revoke_lease(sessions[-1])

    interloper = Interloper(kv, monkeypatch, expire)
    competitor = Competitor(kind.competitor(observer, ttl=60), waits)
    number = lost = 0
    acted = True
    while acted:
        number += 1
        async with Session(kv, ttl=60) as session:
            sessions.append(session)
            if contended:
                await competitor.hold()
            lock = kind.make(kv, session=session, on_lost="event")
            interloper.arm(number, after=after)
            try:
                held = await asyncio.wait_for(lock.acquire(), SECONDS)
            except SessionLostError:
                acted = interloper.disarm()
                assert acted
                lost += 1
            else:
                acted = interloper.disarm()
                if acted:
                    await asyncio.wait_for(held.lost.wait(), SECONDS)
                assert (await kv.txn(when=guards(held), then=[Put("result", "")])).succeeded is not acted
                await observer.delete("result")
                assert await lock.release() is not acted
            if contended:
                await competitor.end()
        assert await keys(observer) == [], f"request {number}"
    assert number > 1
    assert lost or (after and not contended)


async def test_session_loss_cancels_the_body_and_raises_for_every_lock_kind(kv: Client, kind: Kind) -> None:
    async with Session(kv, ttl=60) as session:
        with pytest.raises(SessionLostError, match="is no longer held"):
            async with kind.make(kv, session=session):
                await expire_session(session)
                await asyncio.Event().wait()
    await kv.get("the task goes on")


@pytest.mark.usefixtures("complete_cleanup")
async def test_timed_out_acquire_leaves_no_key_for_every_lock_kind(kv: Client, kind: Kind) -> None:
    async with kind.competitor(kv):
        before = await keys(kv)
        with pytest.raises(AcquireTimeoutError, match=r"was not acquired in 0\.05 s"):
            await kind.make(kv).acquire(timeout=0.05)
        with pytest.raises(AcquireTimeoutError):
            async with kind.make(kv, timeout=0.05):
                pytest.fail("entered unheld")
        assert await kind.make(kv).try_acquire() is None
        assert await keys(kv) == before


async def test_every_lock_kind_can_be_acquired_again_after_release(kv: Client, kind: Kind) -> None:
    mine = kind.make(kv)
    for _ in range(2):
        held = await mine.try_acquire()
        assert held is not None
        with pytest.raises(RuntimeError, match="in use"):
            await mine.acquire()
        assert await mine.release()
        assert held.lost.is_set()
        async with kind.competitor(kv):
            pass
    with pytest.raises(NotHeldError):
        await mine.release()


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"ttl": 0}, ValueError, "ttl=0: expected an integer from 2"),
        ({"ttl": -5}, ValueError, "ttl=-5"),
        ({"ttl": math.nan}, TypeError, "ttl=nan"),
        ({"ttl": 2.5}, TypeError, "ttl=2.5"),
        ({"ttl": "10"}, TypeError, "ttl='10'"),
        ({"timeout": -1.0}, ValueError, "timeout=-1.0: expected seconds, 0 or more"),
        ({"timeout": math.nan}, ValueError, "timeout=nan"),
        ({"timeout": math.inf}, ValueError, "timeout=inf"),
        ({"timeout": "1"}, TypeError, "timeout='1'"),
        ({"on_lost": "explode"}, ValueError, "on_lost='explode'"),
    ],
)
async def test_every_lock_kind_rejects_invalid_arguments(
    kind: Kind, options: dict[str, Any], error: type[Exception], message: str
) -> None:
    client = Client("127.0.0.1:1")
    with pytest.raises(error, match=message):
        kind.make(client, **options)
    if "timeout" in options:
        with pytest.raises(error, match=message):
            await kind.make(client).acquire(**options)
