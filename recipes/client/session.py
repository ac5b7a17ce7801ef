"""A session: a lease kept alive, and honest about being lost.

What a session keeps (a lock, a leadership, a registration) lives exactly as long as it does. The states and the
deadline are those of :mod:`recipes.client.lease_clock`; the holder learns of a loss before the server can give
its keys to somebody else, also when the whole process was stopped: a look at ``state``, ``lost.is_set()`` or
``check()`` compares the clock, not a message.

The lease is renewed on a thread of its own, so an application whose loop is blocked keeps its session. With
``tied_to_loop=True`` it is renewed on the application's loop: then a loop that hangs loses it, which is the better
choice where "alive" is to mean "able to work".

``Attempts`` are the repeated attempts of the recipes at something that makes sense only while a session lives.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Self

from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from recipes._base.arguments import check_client, duration, whole_seconds
from recipes._base.callables import check_function, tell
from recipes._base.lifecycle import Openable, any_thread
from recipes.client.cancellation import closing, opening
from recipes.client.client import Client
from recipes.client.forking import tell_after_fork
from recipes.client.idempotent_writes import shielded
from recipes.client.keepalive import KeepaliveHub, LeaseKeeper, revoke_quietly
from recipes.client.lease_clock import LeaseClock, SessionState, now
from recipes.client.retry import Retry, is_transient
from recipes.client.types import unnamed_leases
from recipes.errors import (
    ClientError,
    DeadlineExceededError,
    OutcomeUnknownError,
    SessionLostError,
    UnavailableError,
)

logger = logging.getLogger("recipes.session")

Listener = Callable[[SessionState], object]

TTL_SECONDS_MIN = 2
"""The shortest TTL that servers grant; they raise shorter ones to their minimum."""

TTL_SECONDS_MAX = 9_000_000_000
"""The longest TTL that servers grant."""

ATTEMPT_SECONDS_MIN = 0.05
"""An attempt gets so long at least: one that begins as its session ends is to fail for that reason."""


def check_ttl(ttl: int | timedelta) -> int:
    """Return a time to live in seconds if it is one.

    Raises:
        TypeError: it is no whole number.
        ValueError: servers grant no such lease.
    """
    return whole_seconds("ttl", ttl, least=TTL_SECONDS_MIN, most=TTL_SECONDS_MAX)


def _surely() -> bool:
    return True


class LostEvent(asyncio.Event):
    """An event that is set when something is lost; asking it looks at the clock. It is true when it is set.

    Args:
        probe: Returns whether the thing is lost now.
    """

    def __init__(self, probe: Callable[[], bool]) -> None:
        super().__init__()
        self._probe = probe
        self._thread = threading.get_ident()
        self._callbacks: list[Callable[[], None]] = []

    def belongs_here(self) -> None:
        """Take note that those that wait do so on this thread, if it was made on another."""
        self._thread = threading.get_ident()

    def add_callback(self, callback: Callable[[], None]) -> None:
        """Have ``callback()`` called once, when it is set."""
        self._callbacks.append(callback)

    def remove_callback(self, callback: Callable[[], None]) -> None:
        """Forget a callback, unless it was called already."""
        if callback in self._callbacks:
            self._callbacks.remove(callback)

    def set(self) -> None:
        """Set it, and call the callbacks."""
        super().set()
        self._probe = _surely  # it refers to the event's owner: a cycle that would be left to the collector
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            callback()

    def is_set(self) -> bool:
        """Return whether it is lost; right even on the first step after the process was stopped for long.

        May be asked on any thread. Those that wait are woken if it is asked on theirs; otherwise they are told soon.
        """
        if super().is_set():
            return True
        lost = self._probe()
        if lost and threading.get_ident() == self._thread:
            self.set()
        return lost

    def __bool__(self) -> bool:
        return self.is_set()


class Session(Openable):
    """A lease that is kept alive until it is closed or lost.

    Args:
        client: The client.
        ttl: Seconds the lease outlives its last renewal; whole seconds, 2 at least.
        tied_to_loop: Renew on the application's loop instead of a thread.

    Attributes:
        lost: Set when the session is lost or closed.

    ::

        async with Session(kv, ttl=10) as session:
            await kv.put("workers/7", "here", lease=session)
    """

    def __init__(self, client: Client, *, ttl: int | timedelta = 10, tied_to_loop: bool = False) -> None:
        check_client(client)
        self.client = client
        self.ttl = check_ttl(ttl)
        self.lost = LostEvent(lambda: self.state is SessionState.LOST)
        self._tied = tied_to_loop
        self._lease_id = 0
        self._is_wanted = True  # no more once its opening was given up; an attempt may still be under way
        self._clock: LeaseClock | None = None
        self._keeper: LeaseKeeper | None = None
        self._listeners: list[Listener] = []
        self._told = SessionState.CONNECTED
        self._advice = "open a new one"  # a recipe with a session of its own has another
        self._loop: asyncio.AbstractEventLoop | None = None
        tell_after_fork(self)

    def after_fork(self) -> None:
        """Be lost in a forked child: the lease is the parent's, and goes on there."""
        if self._clock is not None:
            self._clock = LeaseClock(self._clock.ttl, self._clock.acknowledged_at)
            self._clock.lose("it belongs to the process from which this one was forked")
            self._keeper = None

    # what it is

    @property
    @any_thread
    def lease_id(self) -> int:
        """The lease's id.

        Raises:
            RuntimeError: the session was not opened.
        """
        unnamed_leases.discard(self._lease_id)
        return self._unnamed_lease_id()

    def _unnamed_lease_id(self) -> int:
        """Return the lease's id, for a key that the caller will see deleted."""
        if self._clock is None:
            raise RuntimeError("the session is not open: enter it as a context manager, or call open() first")
        return self._lease_id

    @property
    @any_thread
    def state(self) -> SessionState:
        """The state at this moment."""
        return SessionState.LOST if self._clock is None else self._clock.state(now())

    @property
    @any_thread
    def remaining(self) -> float:
        """Seconds for which the session surely lives if no renewal comes; 0 when lost."""
        clock = self._clock
        if clock is None or clock.reason is not None:
            return 0.0
        return max(0.0, clock.deadline - now())

    @any_thread
    def check(self) -> None:
        """Raise if the session is lost.

        Raises:
            SessionLostError: it is.
        """
        if self.state is SessionState.LOST:
            raise self.lost_error()

    def probe(self) -> None:
        """Renew at once, and so learn soon whether the lease still lives; for when something casts doubt on it."""
        if self._keeper is not None:
            self._hub().poke(self._keeper)

    @property
    @any_thread
    def loss(self) -> str:
        """Why the session is lost, as a part of a sentence; for messages."""
        if self._clock is None:
            return "its session was never opened"
        self._clock.state(now())  # notices that the time is over
        return f"session {self._lease_id:x} is lost: {self._clock.reason}"

    @any_thread
    def lost_error(self) -> SessionLostError:
        """Return an error that says why the session is lost."""
        if self._clock is None:
            return SessionLostError("the session was never opened")
        return SessionLostError(f"{self.loss}; {self._advice}")

    def add_listener(self, listener: Listener) -> None:
        """Have ``listener(state)`` called on the loop at each change of state.

        It must not block; an ``async def`` is run as a task.
        """
        check_function("listener", listener)
        self._listeners.append(listener)

    def remove_listener(self, listener: Listener) -> None:
        """Stop calling a listener."""
        if listener in self._listeners:
            self._listeners.remove(listener)

    # life

    async def open(self, *, timeout: float | timedelta | None = None) -> Self:
        """Grant the lease and begin to keep it alive. Cancelling leaves no lease behind.

        Args:
            timeout: Seconds to try; the client's default when None.

        Raises:
            ClientError: no lease could be had.
        """
        if self._lease_id:
            raise RuntimeError("a session is opened once: make a new Session")
        self._loop = asyncio.get_running_loop()
        self.lost.belongs_here()
        self._lease_id = new_lease_id()
        seconds = self.client._core.config.timeout_seconds if timeout is None else duration("timeout", timeout)
        try:
            await opening(self.client, self._open(seconds), lambda _: self.close())
        except asyncio.CancelledError:
            self._is_wanted = False
            raise
        return self

    async def _open(self, timeout: float) -> None:
        try:
            await shielded(self._grant(timeout))
        except BaseException:
            await self.close()
            raise

    async def _grant(self, timeout: float) -> None:
        """Grant the lease, under an id chosen here: a repeated attempt recognises an earlier one, or takes it back."""
        deadline = now() + timeout
        retry = Retry(logger, "lease grant", seconds=timeout)
        first_sent_at = 0.0
        while True:
            sent_at = now()
            request = rpc_pb2.LeaseGrantRequest(TTL=self.ttl, ID=self._lease_id)
            # Short attempts: the lease counts from the sending, and a long wait for a connection would use it up.
            seconds = max(ATTEMPT_SECONDS_MIN, min(deadline - sent_at, self.ttl / 2))
            try:
                ttl = (await self.client.rpc.lease.grant(request, timeout=seconds)).TTL
                break
            except OutcomeUnknownError:
                if now() >= deadline or not self._is_wanted:
                    self._hub().revoke_soon(self._lease_id, self.ttl)
                    raise
                first_sent_at = first_sent_at or sent_at
            except (UnavailableError, DeadlineExceededError):
                if now() + ATTEMPT_SECONDS_MIN >= deadline or not self._is_wanted:
                    if first_sent_at:
                        self._hub().revoke_soon(self._lease_id, self.ttl)
                    raise
            except ClientError as error:
                if not (first_sent_at and error.code == Code.FAILED_PRECONDITION):
                    raise
                # It exists: an earlier attempt made it, not before the first was sent.
                if now() - first_sent_at < self.ttl / 2:
                    ttl, sent_at = self.ttl, first_sent_at
                    break
                self._hub().revoke_soon(self._lease_id, self.ttl)  # too old to be kept alive in time
                self._lease_id = new_lease_id()
                first_sent_at = 0.0
            await retry.backoff()
        self._clock = LeaseClock(ttl, sent_at)
        self._keeper = LeaseKeeper(self._lease_id, self._clock, self._notify)
        self._hub().add(self._keeper)

    async def close(self) -> None:
        """Revoke the lease: everything it keeps is deleted at once. May be called again; survives cancellation.

        While the servers are away this returns after the client's timeout, or soon after a cancellation. The lease is
        then revoked in the background for as long as the client is open, and ends with its ttl otherwise.
        """
        clock, keeper = self._clock, self._keeper
        if clock is None or keeper is None:
            return
        self._keeper = None
        hub = self._hub()
        hub.remove(keeper)
        ended = clock.lose("it was closed")
        self._changed(SessionState.LOST)
        if ended:
            await closing(self.client, revoke_quietly(self.client._core.channel, self._lease_id, self.ttl))
        else:
            hub.revoke_soon(self._lease_id, self.ttl)  # lost before; the server may not have noticed yet

    def _hub(self) -> KeepaliveHub:
        return self.client._core.keepalives(own_thread=not self._tied)

    def _notify(self, state: SessionState) -> None:
        """Called by the keeper on its loop."""
        loop = self._loop
        if loop is None:
            return
        try:
            loop.call_soon_threadsafe(self._changed, state)
        except RuntimeError:
            logger.debug("session %x: its loop is closed", self._lease_id)

    def _changed(self, state: SessionState) -> None:
        if self._told is SessionState.LOST or self._told is state:
            return
        self._told = state
        if state is SessionState.LOST:
            unnamed_leases.discard(self._lease_id)
            self.lost.set()
        for listener in list(self._listeners):
            tell(f"session {self._lease_id:x}: a listener", listener, state)

    def __repr__(self) -> str:
        if self._clock is None:
            return f"Session(ttl={self.ttl}, not open)"
        return f"Session({self._lease_id:x}, ttl={self.ttl}, {self.state.value})"


def new_lease_id() -> int:
    """Return an id that no lease has."""
    return (int.from_bytes(os.urandom(8)) >> 2) + 1


def attempt_seconds(left: float) -> float:
    """Return the timeout of a request for which so many seconds are left.

    It is a header of the request, and client and node are faster with headers that they have seen. So it is rounded.

    >>> attempt_seconds(4.9993), attempt_seconds(0.3), attempt_seconds(-1)
    (4.75, 0.3, 0.05)
    """
    return left - left % 0.25 if left > 1 else max(ATTEMPT_SECONDS_MIN, left)


class Attempts(Retry):
    """Retries of something that makes sense only while a session lives: no backoff or request outlasts it.

    The loop has to check the session before each attempt.

    Args:
        session: The session.
        what: The subject of log messages; defaults to the session.
        on: Which errors are retried.
        seconds: How long to keep retrying; defaults to as long as the session lives.
    """

    __slots__ = ("_session",)

    def __init__(
        self,
        session: Session,
        what: object = None,
        *,
        on: Callable[[BaseException], bool] = is_transient,
        seconds: float | None = None,
    ) -> None:
        super().__init__(logger, session if what is None else what, on=on, seconds=seconds)
        self._session = session

    @property
    def remaining(self) -> float:
        """Seconds until the session or the time allowed ends."""
        return min(self._session.remaining, self._deadline - now())

    @property
    def over(self) -> bool:
        """Whether there is no time for another attempt."""
        return self._deadline - now() <= ATTEMPT_SECONDS_MIN

    @property
    def timeout(self) -> float:
        """How many seconds the next attempt may take."""
        return attempt_seconds(min(self._session.client._core.config.timeout_seconds, self.remaining))
