"""The blocking proxies of :mod:`recipes.rwlock`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast, overload

from recipes import rwlock as source
from recipes.sync.bridge import BlockingProxy, call, enter, inner_client, leave, run

if TYPE_CHECKING:
    from datetime import timedelta
    from types import TracebackType
    from typing import Literal

    from recipes._parts.holding import OnLost
    from recipes.client.types import KeyValue
    from recipes.sync.client import Client
    from recipes.sync.lock import HeldLock
    from recipes.sync.session import Session


class RWLock(BlockingProxy):
    """A read-write lock on a name; makes the objects that are acquired.

    A thread that holds one side must release it before it asks for either side again: it would wait for itself. Asking
    through the same ``RWLock`` is refused with a ``RuntimeError``; there is no upgrade from reading to writing.

    Args:
        client: The client.
        name: What is locked, below the client's namespace.
        ttl: Seconds after which others get the lock when this process dies; for sessions of the locks' own.
        session: A session to hold the locks with; then ``ttl`` is the session's.
        on_lost: What a loss does to the body of ``with``: ``"cancel"`` raises, at its end,
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``held.lost``.
        owner: Text stored in the keys for people who look; host and process id by default.
        timeout: Seconds that ``with`` waits for the lock; for ever when None.

    ::

        table = RWLock(kv, "tables/users")
        with table.read_lock():
            users = kv.range("users/", prefix=True)
        with table.write_lock() as held:
            kv.txn(when=[held.guard()], then=[Put("users/7", "...")])
    """

    _inner: source.RWLock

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
    ) -> None:
        self._inner = source.RWLock(
            inner_client(client),
            name,
            ttl=ttl,
            session=None if session is None else session._inner,
            on_lost=on_lost,
            owner=owner,
            timeout=timeout,
        )

    @property
    def name(self) -> str:
        """What is locked, below the client's namespace."""
        return self._inner.name

    def read_lock(self) -> ReadWriteSide:
        """Return a new lock for reading: held together with other readers."""
        return cast("ReadWriteSide", self._wrap(call(self._inner.read_lock)))

    def write_lock(self) -> ReadWriteSide:
        """Return a new lock for writing: held alone."""
        return cast("ReadWriteSide", self._wrap(call(self._inner.write_lock)))

    def holders(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that hold it now, readers or one writer; their values are the owners' texts."""
        return run(self._inner.holders(timeout=timeout))

    def waiters(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that wait, in the order in which they came."""
        return run(self._inner.waiters(timeout=timeout))

    def contenders(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of all who hold or wait, first come first; ``/read/`` or ``/write/`` in it says the side."""
        return run(self._inner.contenders(timeout=timeout))


class ReadWriteSide(BlockingProxy):
    """One side of a read-write lock; made by :class:`RWLock`."""

    _inner: source.ReadWriteSide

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
