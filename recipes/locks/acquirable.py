"""What locks, semaphores and elections share: they are acquired, held under a session, and released.

A subclass of :class:`Acquirable` says which places in which queues it takes and what the holder gets. Here is the rest,
once for all of them: who holds, limits of time, re-entry, and the body of ``async with`` that ends with the loss.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from types import TracebackType
from typing import Generic, Literal, TypedDict, TypeVar, overload
from weakref import WeakSet

from recipes._base.arguments import TimeLimit, check_timeout, default_owner
from recipes._base.lifecycle import any_thread
from recipes.client.client import Client
from recipes.client.forking import keep, tell_after_fork
from recipes.client.key_ranges import to_text
from recipes.client.session import Session, check_ttl
from recipes.client.types import KeyValue
from recipes.errors import (
    AcquireTimeoutError,
    AcquireUnavailableError,
    ClientError,
    NotHeldError,
    SessionLostError,
    UnavailableError,
)
from recipes.locks.acquisition import Acquisition
from recipes.locks.contender import Contender
from recipes.locks.lock_loss import Body, HeldObject, OnLost, check_on_lost
from recipes.locks.owner import current_caller, may_come_back

OWNERS_MAX = 3
"""How many holders an error names."""


H = TypeVar("H", bound=HeldObject)


class HoldOptions(TypedDict):
    """What all that can be acquired is told about holding it; see :class:`~recipes.locks.lock.Lock`."""

    ttl: int | timedelta
    session: Session | None
    on_lost: OnLost
    owner: str | bytes | None
    timeout: float | timedelta | None


@dataclass(slots=True, eq=False)
class Holding(Generic[H]):
    """One acquisition of an :class:`Acquirable`.

    Attributes:
        held: What the holder got.
        acquisition: Its places and its session.
        caller: Who acquired it.
        depth: How many times the caller has it.
    """

    held: H
    acquisition: Acquisition
    caller: object
    depth: int = 1


class Acquirable(Generic[H]):
    """What :class:`~recipes.locks.lock.Lock`, the sides of :class:`~recipes.locks.rwlock.RWLock`,
    :class:`~recipes.locks.semaphore.Semaphore` and :class:`~recipes.locks.multilock.MultiLock` have in common.

    Tasks may share an object: each acquires for itself, and waits for the others. A task that has acquired it must
    release it before it acquires it again, at the end of the queue, with a new token.
    """

    _IN_USE_HINT = ""
    _WAITED_FOR = "it is held by {}"
    _SHAREABLE = True
    _TAKES_SPARE_LEASES = True

    def __init__(
        self,
        client: Client,
        what: str,
        *,
        ttl: int | timedelta,
        session: Session | None,
        on_lost: OnLost,
        owner: str | bytes | None,
        timeout: float | timedelta | None,
        reentrant: bool = False,
    ) -> None:
        self._client = client
        self._what = what
        self._ttl = check_ttl(ttl)
        self._shared = session
        self._on_lost = check_on_lost(on_lost)
        self._given_owner = owner
        self._timeout = check_timeout(timeout)
        self._reentrant = reentrant
        self._acquiring = 0
        self._inherited = False  # whether the process from which this one was forked held it
        self._holdings: list[Holding[H]] = []
        self._bodies: list[tuple[Holding[H], Body | None]] = []
        self._empty_handed: WeakSet[object] = WeakSet()  # who asked for it and has none: they cannot release others'
        tell_after_fork(self)

    def after_fork(self) -> None:
        """Begin anew in a forked child: what is held is the parent's."""
        keep(self._holdings)
        self._inherited = bool(self._holdings)
        self._acquiring = 0
        self._holdings = []

    @property
    def _owner(self) -> str | bytes:
        """The text in the keys."""
        return default_owner() if self._given_owner is None else self._given_owner

    def _contenders(self, session: Session) -> Sequence[Contender]:
        """Return the places to take, in the order in which they are taken."""
        raise NotImplementedError

    def _hold(self, places: Sequence[Contender], session: Session) -> H:
        """Return what the holder gets."""
        raise NotImplementedError

    def _check_caller(self, who: object) -> None:
        """Raise if ``who``, which is about to wait, would wait for itself."""

    @property
    @any_thread
    def held(self) -> H | None:
        """What is held now: by the calling task, else by the last that acquired it; None when nothing is."""
        holding = self._holding_of(current_caller())
        return None if holding is None else holding.held

    def _holding_of(self, who: object) -> Holding[H] | None:
        own = (holding for holding in self._holdings if holding.caller is who)
        return next(own, self._holdings[-1] if self._holdings else None)

    def is_held_by(self, who: object) -> bool:
        """Return whether ``who``, as a rule a task, has acquired this object and not released it."""
        return any(holding.caller is who for holding in self._holdings)

    @overload
    async def acquire(self, blocking: Literal[False, 0]) -> H | None: ...  # type: ignore[overload-overlap]

    @overload
    async def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> H: ...

    async def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> H | None:
        """Acquire, first come, first served: wait in line until it is the caller's turn.

        Args:
            blocking: False, or 0, not to wait at all, as :meth:`try_acquire`: the result is None when it is not free.
                Another number is taken for ``timeout``.
            timeout: Seconds to wait, also while the servers are away; for ever when None, also if the object has a
                timeout, which is for ``async with``. Then only the first contact is limited, by the client's timeout.

        Raises:
            AcquireTimeoutError: the time passed. Its place in the queue is given up, at once or, if the servers do not
                answer, in the background.
            AcquireUnavailableError: its subclass, if the cause was an outage and not contention.
            SessionLostError: the session ended while waiting.
            ClientError: the servers refused, or could not be reached.
            RuntimeError: the calling task has it already.
        """
        if blocking is not None and not blocking:
            if timeout is not None:
                raise ValueError(f"timeout={timeout}: without blocking there is nothing to wait for")
            return await self.try_acquire()
        if blocking is not True and blocking is not None:
            if timeout is not None:
                raise TypeError(f"acquire({blocking}, {timeout}): give one timeout")
            timeout = blocking
        who = current_caller()
        self._check_caller(who)
        timeout = check_timeout(timeout)
        if (again := self._enter_again(who)) is not None:
            return again
        acquisition = Acquisition(self._client, self._shared, self._ttl, waits=True)
        try:
            if timeout is None:
                return await self._acquire(who, acquisition, None)
            async with TimeLimit(timeout, lambda time: f"{self._what} was not acquired in {time}", AcquireTimeoutError):
                return await self._acquire(who, acquisition, timeout)
        except AcquireTimeoutError as error:
            raise await self._explain(error, acquisition, timeout) from None
        finally:
            self._acquiring -= 1

    async def _explain(
        self, error: AcquireTimeoutError, acquisition: Acquisition, timeout: float | None
    ) -> AcquireTimeoutError:
        """Return the timeout with its cause: contention or an outage."""
        outage = f"{error}; the servers did not answer in time"
        if acquisition.behind is None:
            return AcquireUnavailableError(outage) if timeout else AcquireTimeoutError(outage)
        try:
            owners = [_owner_of(item) for item in await acquisition.behind.holders(OWNERS_MAX + 1)]
        except ClientError as failure:
            # That read has little time, so a busy server may miss its deadline: alone, this is no outage.
            if isinstance(failure, UnavailableError) or acquisition.was_overdue:
                return AcquireUnavailableError(outage)
            owners = []
        more = " and others" if len(owners) > OWNERS_MAX else ""
        holders = (", ".join(owners[:OWNERS_MAX]) or "somebody else") + more
        return AcquireTimeoutError(f"{error}; {self._WAITED_FOR.format(holders)}")

    async def try_acquire(self) -> H | None:
        """Acquire if that needs no waiting; return None if it does.

        Raises:
            OutcomeUnknownError: the answer was lost; nothing is left in the queue.
            ClientError: the servers refused, or could not be reached.
        """
        who = current_caller()
        if (again := self._enter_again(who)) is not None:
            return again
        try:
            return await self._acquire(who, Acquisition(self._client, self._shared, self._ttl, waits=False), None)
        finally:
            self._acquiring -= 1

    def _enter_again(self, who: object) -> H | None:
        """Return what is held if the caller may have it once more, else take note that it is being acquired."""
        mine = next((holding for holding in self._holdings if holding.caller is who), None)
        if mine is not None and self._reentrant:
            mine.held.check()
            mine.depth += 1
            return mine.held
        if mine is not None and mine.held.lost.is_set() and all(holding is not mine for holding, _ in self._bodies):
            # It was lost and not released: a loop that goes on after a loss may acquire it again.
            self._holdings.remove(mine)
            mine.held._dismiss()
            ending = asyncio.get_running_loop().create_task(mine.acquisition.leave(), name="recipes-closing a lost one")
            self._client._core.unfinished.adopt(ending)
            mine = None
        in_use = f"this {type(self).__name__} object for {self._what} is in use"
        if mine is not None:
            raise RuntimeError(f"{in_use}: the caller has acquired it, and would wait for itself{self._IN_USE_HINT}")
        if not self._SHAREABLE and (self._acquiring or self._holdings):
            raise RuntimeError(f"{in_use}: make one object for each that takes part")
        self._acquiring += 1
        self._empty_handed.add(who)
        return None

    async def _acquire(self, who: object, acquisition: Acquisition, timeout: float | None) -> H | None:
        """Take every place, or leave none behind; return what is held, None if the acquisition would have to wait."""
        held: H | None = None
        try:
            if not await acquisition.take(self._contenders, timeout, spare=self._TAKES_SPARE_LEASES):
                return None
            held = self._hold(acquisition.places, acquisition.session)
            held.check()
        except BaseException:
            if held is not None:
                held._dismiss()
            await acquisition.abandon()
            raise
        self._holdings.append(Holding(held, acquisition, who))
        self._empty_handed.discard(who)
        return held

    async def release(self) -> bool:
        """Release what is held.

        A cancelled call releases too. The call takes no longer than the client's timeout: while the servers are away,
        releasing goes on in the background for as long as the client is open; otherwise the hold ends with its ttl.

        Returns:
            Whether it was held until now; False when it had been lost.

        Raises:
            NotHeldError: it is not held.
        """
        who = current_caller()
        holding = self._holding_of(who)
        if holding is None:
            if self._inherited:  # lost with the fork
                return False
            raise NotHeldError(f"{self._what} is not held by this object")
        if holding.caller is not who and who in self._empty_handed and may_come_back(holding.caller):
            raise NotHeldError(f"{self._what} is held by another user of this object, which is to release it")
        return await self._release(holding)

    async def _release(self, holding: Holding[H]) -> bool:
        held = holding.held
        holding.depth -= 1
        if holding.depth:
            return not held.lost.is_set()
        self._holdings.remove(holding)
        self._empty_handed.add(holding.caller)
        had_it = not held.lost.is_set()
        held._dismiss()
        try:
            existed = await holding.acquisition.release()
        finally:
            held.lost.set()
        return had_it if existed is None else existed

    async def __aenter__(self) -> H:
        held = await self.acquire(timeout=self._timeout)
        holding = self._holdings[-1]
        if holding.held is not held:  # entered again
            holding = next(holding for holding in self._holdings if holding.held is held)
        self._bodies.append((holding, Body(held) if self._on_lost == "cancel" else None))
        return held

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        holding, body = self._bodies.pop(0 if len(self._bodies) == 1 else self._body_of(current_caller()))
        unreleased = holding in self._holdings
        try:
            if body is not None:
                await body.leave(kind)
        finally:
            if holding in self._holdings:
                await self._release(holding)
        if kind is None and body is not None and unreleased:
            for place in holding.acquisition.places:
                if place.deleted:  # the body was over before a watch could tell
                    raise SessionLostError(
                        f"{self._what} is no longer held: somebody deleted its key {to_text(place.key)!r}"
                    )

    def _body_of(self, who: object) -> int:
        """Return the index of the caller's body, else the last: one task may enter a generator and another leave it."""
        return next((index for index in reversed(range(len(self._bodies))) if self._bodies[index][0].caller is who), -1)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._what}, {'held' if self._holdings else 'not held'})"


def _owner_of(item: KeyValue) -> str:
    """Return a holder's name for a message. A contender's key names its lease; any other is there by mistake."""
    if item.raw_key.rpartition(b"/")[2].partition(b"-")[0] == b"%x" % item.lease_id:
        return item.value.decode(errors="replace")
    return f"the leased key {to_text(item.raw_key)!r}"
