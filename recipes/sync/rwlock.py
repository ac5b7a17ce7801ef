"""The blocking proxies of :mod:`recipes.rwlock`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import rwlock as source
from recipes.sync.acquirable import Acquirable
from recipes.sync.bridge import BlockingProxy, call, inner_client, run
from recipes.sync.lock import HeldLock

if TYPE_CHECKING:
    from datetime import timedelta

    from recipes._parts.body import OnLost
    from recipes.client.types import KeyValue
    from recipes.sync.client import Client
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


class ReadWriteSide(Acquirable[HeldLock]):
    """One side of a read-write lock; made by :class:`RWLock`."""

    _inner: source.ReadWriteSide
