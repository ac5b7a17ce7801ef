"""The blocking proxies of :mod:`recipes.lock`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast, overload

from recipes import lock as source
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


class HeldLock(BlockingProxy):
    """A lock that is held: its fencing token, its guard for txns, and the news of its loss."""

    _inner: source.HeldLock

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


class Lock(BlockingProxy):
    """A lock on a name.

    Tasks may share an object: each acquires for itself and waits for the others. A thread that has the lock must
    release it before it acquires it again, at the end of the queue, with a new token; see ``reentrant``.

    Args:
        client: The client.
        name: What is locked, below the client's namespace.
        ttl: Seconds after which others get the lock when this process dies; for a session of the lock's own.
        session: A session to hold the lock with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What a loss does to the body of ``with``: ``"cancel"`` raises, at its end,
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``held.lost``.
        owner: Text stored in the key for people who look; host and process id by default.
        timeout: Seconds that ``with`` waits for the lock, also while the servers are away. When None it waits in
            line for ever, and for the first contact with the servers as long as the client's timeout.
        reentrant: The thread that holds it may acquire it again; it is released with the outermost.

    Names form no tree: a lock "a" also waits for locks whose names begin with "a/", as with the other programs that
    speak this layout. Do not put one lock's name below another's.

    ::

        with Lock(kv, "jobs/nightly", ttl=10) as held:
            kv.txn(when=[held.guard()], then=[Put("result", "...")])
    """

    _inner: source.Lock

    def __init__(
        self,
        client: Client,
        name: str | bytes,
        *,
        ttl: int | timedelta = 10,
        session: Session | None = None,
        on_lost: OnLost = "cancel",
        owner: str | bytes | None = None,
        timeout: float | timedelta | None = None,
        reentrant: bool = False,
    ) -> None:
        self._inner = source.Lock(
            inner_client(client),
            name,
            ttl=ttl,
            session=None if session is None else session._inner,
            on_lost=on_lost,
            owner=owner,
            timeout=timeout,
            reentrant=reentrant,
        )

    @property
    def name(self) -> str:
        """What is locked, below the client's namespace."""
        return self._inner.name

    def holder(self, *, timeout: float | timedelta | None = None) -> KeyValue | None:
        """Return the key of who holds the lock now, whoever that is; its value is the owner's text, None when free."""
        return run(self._inner.holder(timeout=timeout))

    def waiters(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that wait, in the order in which they will get the lock."""
        return run(self._inner.waiters(timeout=timeout))

    @property
    def held(self) -> HeldLock | None:
        """What is held now: by the calling thread, else by the last that acquired it; None when nothing is."""
        return cast("HeldLock | None", self._wrap(self._inner.held))

    @overload
    def acquire(self, blocking: Literal[False, 0]) -> HeldLock | None: ...  # type: ignore[overload-overlap]

    @overload
    def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> HeldLock: ...

    def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> HeldLock | None:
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
        return cast("HeldLock | None", self._wrap(run(self._inner.acquire(blocking, timeout))))

    def try_acquire(self) -> HeldLock | None:
        """Acquire if that needs no waiting; return None if it does.

        Raises:
            OutcomeUnknownError: the answer was lost; nothing is left in the queue.
            ClientError: the servers refused, or could not be reached.
        """
        return cast("HeldLock | None", self._wrap(run(self._inner.try_acquire())))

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

    def __enter__(self) -> HeldLock:
        return cast("HeldLock", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
