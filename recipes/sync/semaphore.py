"""The blocking proxies of :mod:`recipes.semaphore`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast, overload

from recipes import semaphore as source
from recipes.sync.bridge import BlockingProxy, Event, enter, inner_client, leave, run

if TYPE_CHECKING:
    from datetime import timedelta
    from types import TracebackType
    from typing import Literal

    from recipes._parts.holding import OnLost
    from recipes.client.txn import Compare
    from recipes.client.types import KeyValue
    from recipes.errors import SessionLostError
    from recipes.sync.client import Client
    from recipes.sync.session import Session


class HeldPermit(BlockingProxy):
    """A permit of a semaphore that is held."""

    _inner: source.HeldPermit

    @property
    def session(self) -> Session:
        """What keeps it."""
        return cast("Session", self._wrap(self._inner.session))

    @property
    def lost(self) -> Event:
        """Set when it is lost: the session ended, or somebody deleted its key."""
        return cast("Event", self._wrap(self._inner.lost))

    @property
    def key(self) -> str:
        """The key, below the client's namespace."""
        return self._inner.key

    @property
    def fencing_token(self) -> int:
        """A number that grows with every holder: the create revision of the key."""
        return self._inner.fencing_token

    def guard(self) -> Compare:
        """Return the condition that this is still held; a txn with it does nothing once it is lost.

        ::

            kv.txn(when=[held.guard()], then=[Put("result", "...")])
        """
        return self._inner.guard()

    def check(self) -> None:
        """Raise if it is lost.

        Raises:
            SessionLostError: it is.
        """
        self._inner.check()

    def lost_error(self) -> SessionLostError:
        """Return an error that says what was lost and why."""
        return self._inner.lost_error()


class Semaphore(BlockingProxy):
    """A semaphore on a name.

    Tasks may share an object: each acquires a permit for itself.

    Args:
        client: The client.
        name: The semaphore's name, below the client's namespace.
        permits: How many hold at a time; the same for all users, who are refused otherwise.
        ttl: Seconds after which a permit is free again when this process dies; for a session of its own.
        session: A session to hold the permit with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What a loss does to the body of ``with``: ``"cancel"`` raises, at its end,
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``held.lost``.
        owner: Text stored in the key for people who look; host and process id by default.
        timeout: Seconds that ``with`` waits for a permit; for ever when None.

    ::

        with Semaphore(kv, "downloads", 3, ttl=10) as permit:
            kv.txn(when=[permit.guard()], then=[Put("result", "...")])
    """

    _inner: source.Semaphore

    def __init__(
        self,
        client: Client,
        name: str | bytes,
        permits: int,
        *,
        ttl: int | timedelta = 10,
        session: Session | None = None,
        on_lost: OnLost = "cancel",
        owner: str | bytes | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        self._inner = source.Semaphore(
            inner_client(client),
            name,
            permits,
            ttl=ttl,
            session=None if session is None else session._inner,
            on_lost=on_lost,
            owner=owner,
            timeout=timeout,
        )

    @property
    def name(self) -> str:
        """The semaphore's name, below the client's namespace."""
        return self._inner.name

    @property
    def permits(self) -> int:
        """How many hold at a time; the same for all users, who are refused otherwise."""
        return self._inner.permits

    def holders(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that hold a permit now; their values are the owners' texts."""
        return run(self._inner.holders(timeout=timeout))

    def waiters(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that wait, in the order in which they will get a permit."""
        return run(self._inner.waiters(timeout=timeout))

    @property
    def held(self) -> HeldPermit | None:
        """What is held now: by the calling thread, else by the last that acquired it; None when nothing is."""
        return cast("HeldPermit | None", self._wrap(self._inner.held))

    @overload
    def acquire(self, blocking: Literal[False, 0]) -> HeldPermit | None: ...  # type: ignore[overload-overlap]

    @overload
    def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> HeldPermit: ...

    def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> HeldPermit | None:
        """Acquire, first come, first served: wait in line until it is the caller's turn.

        Args:
            blocking: False, or 0, not to wait at all, as :meth:`try_acquire`: the result is None when it is not free.
                Another number is taken for ``timeout``.
            timeout: Seconds to wait, also while the servers are away; for ever when None, also if the object has a
                timeout, which is for ``with``. Then only the first contact is limited, by the client's timeout.

        Raises:
            AcquireTimeoutError: the time passed. Its place in the queue is given up, at once or, if the servers do not
                answer, in the background.
            SessionLostError: the session ended while waiting.
            ClientError: the servers refused, or could not be reached.
            RuntimeError: the calling thread has it already.
        """
        return cast("HeldPermit | None", self._wrap(run(self._inner.acquire(blocking, timeout))))

    def try_acquire(self) -> HeldPermit | None:
        """Acquire if that needs no waiting; return None if it does.

        Raises:
            OutcomeUnknownError: the answer was lost; nothing is left in the queue.
            ClientError: the servers refused, or could not be reached.
        """
        return cast("HeldPermit | None", self._wrap(run(self._inner.try_acquire())))

    def release(self) -> bool:
        """Release what is held.

        A cancelled call releases too. The call takes no longer than the client's timeout: while the servers are away,
        releasing goes on in the background for as long as the client is open; otherwise the hold ends with its ttl.

        Returns:
            Whether it was held until now; False when it had been lost.

        Raises:
            NotHeldError: it is not held.
        """
        return run(self._inner.release())

    def __enter__(self) -> HeldPermit:
        return cast("HeldPermit", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
