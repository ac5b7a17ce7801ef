"""The blocking proxies of :mod:`recipes.acquirable`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, cast, overload

from recipes import acquirable as source
from recipes.sync.bridge import BlockingProxy, H, enter, leave, run

if TYPE_CHECKING:
    from datetime import timedelta
    from types import TracebackType
    from typing import Any, Literal


class Acquirable(BlockingProxy, Generic[H]):
    """What :class:`~recipes.lock.Lock`, the sides of :class:`~recipes.rwlock.RWLock`,
    :class:`~recipes.semaphore.Semaphore` and :class:`~recipes.multilock.MultiLock` have in common.

    Tasks may share an object: each acquires for itself, and waits for the others. A thread that has acquired it must
    release it before it acquires it again, at the end of the queue, with a new token.
    """

    _inner: source.Acquirable[Any]

    @property
    def held(self) -> H | None:
        """What is held now: by the calling thread, else by the last that acquired it; None when nothing is."""
        return cast("H | None", self._wrap(self._inner.held))

    @overload
    def acquire(self, blocking: Literal[False, 0]) -> H | None: ...

    @overload
    def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> H: ...

    def acquire(
        self, blocking: bool | float | timedelta | None = True, timeout: float | timedelta | None = None
    ) -> H | None:
        """Acquire, first come, first served: wait in line until it is the caller's turn.

        Args:
            blocking: False, or 0, not to wait at all, as :meth:`try_acquire`: the result is None when it is not free.
                Another number is taken for ``timeout``.
            timeout: Seconds to wait, also while the servers are away; for ever when None, also if the object has a
                timeout, which is for ``with``. Then only the first contact is limited, by the client's timeout.

        Raises:
            AcquireTimeoutError: the time passed. Its place in the queue is given up, at once or, if the servers do not
                answer, in the background.
            AcquireUnavailableError: its subclass, if the cause was an outage and not contention.
            SessionLostError: the session ended while waiting.
            ClientError: the servers refused, or could not be reached.
            RuntimeError: the calling thread has it already.
        """
        return cast("H | None", self._wrap(run(self._inner.acquire(blocking, timeout))))

    def try_acquire(self) -> H | None:
        """Acquire if that needs no waiting; return None if it does.

        Raises:
            OutcomeUnknownError: the answer was lost; nothing is left in the queue.
            ClientError: the servers refused, or could not be reached.
        """
        return cast("H | None", self._wrap(run(self._inner.try_acquire())))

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

    def __enter__(self) -> H:
        return cast("H", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
