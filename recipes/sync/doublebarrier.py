"""The blocking proxies of :mod:`recipes.doublebarrier`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import doublebarrier as source
from recipes.sync.bridge import BlockingProxy, call, enter, inner_client, leave, run
from recipes.sync.holding import Held

if TYPE_CHECKING:
    from datetime import timedelta
    from types import TracebackType

    from recipes._parts.body import OnLost
    from recipes.sync.client import Client
    from recipes.sync.session import Session


class Participation(Held):
    """A place in a group that has begun; made by :class:`DoubleBarrier`."""

    _inner: source.Participation


class DoubleBarrier(BlockingProxy):
    """A double barrier on a name.

    One object stands for one member. After :meth:`leave` it may enter again, with the next group.

    Args:
        client: The client.
        name: The barrier's name, below the client's namespace.
        members: How many begin together; the same for all, who are refused otherwise.
        ttl: Seconds after which a member that died is not waited for; for a session of its own.
        session: A session to take part with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What a loss does to the body of ``with``: ``"cancel"`` raises, at its end,
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``lost``.
        owner: Text stored in the key for people who look; host and process id by default.
        timeout: Seconds that ``with`` waits for the group to be complete; for ever when None.

    ::

        with DoubleBarrier(kv, "benchmark/run-7", 5):
            measure()             # all five begin at the same time
        print("all five are done")
    """

    _inner: source.DoubleBarrier

    def __init__(
        self,
        client: Client,
        name: str | bytes,
        members: int,
        *,
        ttl: int | timedelta = 10,
        session: Session | None = None,
        on_lost: OnLost = "cancel",
        owner: str | bytes | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        self._inner = call(
            source.DoubleBarrier,
            inner_client(client),
            name,
            members,
            ttl=ttl,
            session=None if session is None else session._inner,
            on_lost=on_lost,
            owner=owner,
            timeout=timeout,
        )

    @property
    def name(self) -> str:
        """The barrier's name, below the client's namespace."""
        return self._inner.name

    @property
    def members(self) -> int:
        """How many begin together; the same for all, who are refused otherwise."""
        return self._inner.members

    def enter(self, *, timeout: float | timedelta | None = None) -> Participation:
        """Wait until the group is complete.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            AcquireTimeoutError: the time passed. Nothing is left behind; the others wait for somebody else.
            SessionLostError: the session ended while waiting.
            SizeConflictError: others use the barrier with another number of members.
            ClientError: the servers refused.
        """
        return cast("Participation", self._wrap(run(self._inner.enter(timeout=timeout))))

    def leave(self, *, timeout: float | timedelta | None = None) -> bool:
        """Wait until everybody of the group has left, or died. However the call ends, this member's place is given up.

        Args:
            timeout: Seconds to wait; for ever when None.

        Returns:
            Whether this member's place was held until the end; False when the place had been lost.

        Raises:
            TimeoutError: others were still inside.
            NotHeldError: it has not entered.
        """
        return run(self._inner.leave(timeout=timeout))

    def __enter__(self) -> Participation:
        return cast("Participation", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
