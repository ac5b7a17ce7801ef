"""The blocking proxies of :mod:`recipes.multilock`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast, overload

from recipes import multilock as source
from recipes.sync.bridge import BlockingProxy, Event, call, enter, inner_client, leave, run

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import timedelta
    from types import TracebackType
    from typing import Literal

    from recipes._parts.holding import OnLost
    from recipes.client.txn import Compare
    from recipes.errors import SessionLostError
    from recipes.sync.client import Client
    from recipes.sync.lock import HeldLock
    from recipes.sync.session import Session


class HeldLocks(BlockingProxy):
    """Locks that are held together: ``held["accounts/ada"]`` is one of them, iterating gives all, ordered by name.

    Attributes:
        session: What keeps them.
        lost: Set when any of them is lost.
    """

    _inner: source.HeldLocks

    @property
    def session(self) -> Session:
        """What keeps them."""
        return cast("Session", self._wrap(self._inner.session))

    @property
    def lost(self) -> Event:
        """Set when any of them is lost."""
        return cast("Event", self._wrap(self._inner.lost))

    def __getitem__(self, name: str | bytes) -> HeldLock:
        return cast("HeldLock", self._wrap(call(self._inner.__getitem__, name)))

    def __iter__(self) -> Iterator[HeldLock]:
        return cast("Iterator[HeldLock]", self._wrap(call(self._inner.__iter__)))

    def __len__(self) -> int:
        return call(self._inner.__len__)

    def guards(self) -> list[Compare]:
        """Return the conditions that all of them are still held, for a txn's ``when``.

        ::

            kv.txn(when=held.guards(), then=[Put("result", "...")])
        """
        return self._inner.guards()

    def check(self) -> None:
        """Raise if any is lost.

        Raises:
            SessionLostError: it is.
        """
        self._inner.check()

    def lost_error(self) -> SessionLostError:
        """Return an error that says what was lost and why."""
        return self._inner.lost_error()


class MultiLock(BlockingProxy):
    """Locks on several names, acquired together.

    Tasks may share an object: each acquires all locks for itself and waits for the others.

    Args:
        client: The client.
        names: What is locked, below the client's namespace; in any order.
        ttl: Seconds after which others get the locks when this process dies; for a session of its own.
        session: A session to hold the locks with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What the loss of any does to the body of ``with``: ``"cancel"`` raises, at its end,
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``held.lost``.
        owner: Text stored in the keys for people who look; host and process id by default.
        timeout: Seconds that ``with`` waits for all of them; for ever when None.

    ::

        with MultiLock(kv, ["accounts/ada", "accounts/bob"]) as held:
            kv.txn(when=held.guards(), then=[Put("balances/ada", "5"), Put("balances/bob", "7")])
    """

    _inner: source.MultiLock

    def __init__(
        self,
        client: Client,
        names: Iterable[str | bytes],
        *,
        ttl: int | timedelta = 10,
        session: Session | None = None,
        on_lost: OnLost = "cancel",
        owner: str | bytes | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        self._inner = source.MultiLock(
            inner_client(client),
            names,
            ttl=ttl,
            session=None if session is None else session._inner,
            on_lost=on_lost,
            owner=owner,
            timeout=timeout,
        )

    @property
    def held(self) -> HeldLocks | None:
        """What is held now: by the calling thread, else by the last that acquired it; None when nothing is."""
        return cast("HeldLocks | None", self._wrap(self._inner.held))

    @overload
    def acquire(self, blocking: Literal[False, 0]) -> HeldLocks | None: ...  # type: ignore[overload-overlap]

    @overload
    def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> HeldLocks: ...

    def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> HeldLocks | None:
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
        return cast("HeldLocks | None", self._wrap(run(self._inner.acquire(blocking, timeout))))

    def try_acquire(self) -> HeldLocks | None:
        """Acquire if that needs no waiting; return None if it does.

        Raises:
            OutcomeUnknownError: the answer was lost; nothing is left in the queue.
            ClientError: the servers refused, or could not be reached.
        """
        return cast("HeldLocks | None", self._wrap(run(self._inner.try_acquire())))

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

    def __enter__(self) -> HeldLocks:
        return cast("HeldLocks", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
