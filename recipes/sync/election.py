"""The blocking proxies of :mod:`recipes.election`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import election as source
from recipes._base.models import to_value
from recipes.sync.bridge import BlockingProxy, Stream, call, enter, inner_client, leave, run
from recipes.sync.holding import Held

if TYPE_CHECKING:
    from datetime import timedelta
    from types import TracebackType

    from recipes._base.models import Storable
    from recipes._parts.body import OnLost
    from recipes.election import Leader
    from recipes.sync.client import Client
    from recipes.sync.session import Session


class Leadership(Held):
    """A leadership that is held; made by :class:`Election`."""

    _inner: source.Leadership

    def proclaim(self, value: Storable) -> None:
        """Change what the leader proclaims; the leadership goes on.

        Raises:
            NotLeaderError: it does not lead any more.
            OutcomeUnknownError: the answer was lost.
        """
        run(self._inner.proclaim(to_value(value)))

    def resign(self) -> bool:
        """Give the leadership up. Runs to its end despite cancellation; may be called again.

        Returns:
            Whether it led until now; False when the leadership had been lost.
        """
        return run(self._inner.resign())


class Election(BlockingProxy):
    """An election for a name.

    Args:
        client: The client.
        name: What is led, below the client's namespace.
        ttl: Seconds after which another candidate leads when this process dies; for sessions of the election's own.
        session: A session to stand with, instead of one for each campaign.
        on_lost: What a loss does to the body of ``with election.lead(...)``: ``"cancel"`` or ``"event"``.

    ::

        election = Election(kv, "elections/reports", ttl=10)
        with election.lead("10.0.0.5:8443") as leadership:
            kv.txn(when=[leadership.guard()], then=[Put("report", "...")])

        for leader in election.observe():
            print(leader.text if leader else "nobody leads")
    """

    _inner: source.Election

    def __init__(
        self,
        client: Client,
        name: str | bytes,
        *,
        ttl: int | timedelta = 10,
        session: Session | None = None,
        on_lost: OnLost = "cancel",
    ) -> None:
        self._inner = call(
            source.Election,
            inner_client(client),
            name,
            ttl=ttl,
            session=None if session is None else session._inner,
            on_lost=on_lost,
        )

    @property
    def name(self) -> str:
        """What is led, below the client's namespace."""
        return self._inner.name

    def campaign(self, value: Storable | None = None, *, timeout: float | timedelta | None = None) -> Leadership:
        """Stand for election and wait to be elected.

        Args:
            value: What to proclaim; host and process id by default.
            timeout: Seconds to wait; for ever when None.

        Raises:
            AcquireTimeoutError: the time passed. The candidacy is withdrawn.
            SessionLostError: the session ended; a candidate without one stands no longer.
            ClientError: the servers refused.
        """
        return cast(
            "Leadership",
            self._wrap(run(self._inner.campaign(None if value is None else to_value(value), timeout=timeout))),
        )

    def lead(self, value: Storable | None = None, *, timeout: float | timedelta | None = None) -> LeadContext:
        """Return a context manager that campaigns, runs its body while leader, and resigns.

        On loss :class:`~recipes.errors.SessionLostError` is raised at the end of the body, unless ``on_lost="event"``.
        """
        return cast(
            "LeadContext",
            self._wrap(call(self._inner.lead, None if value is None else to_value(value), timeout=timeout)),
        )

    def leader(self, *, timeout: float | timedelta | None = None) -> Leader | None:
        """Return who leads now, None when nobody does."""
        return run(self._inner.leader(timeout=timeout))

    def observe(self) -> Stream[Leader | None]:
        """Follow who leads: yields the present leader, or None, at once, then each change and each proclamation.

        Never yields an older leader after a newer one, unless the store was wiped or restored from a backup: then the
        leaders of the store as it is now follow. A slow reader misses nothing but may lag behind.
        """
        return Stream(self._inner.observe())


class LeadContext(BlockingProxy):
    """The context manager behind :meth:`Election.lead`."""

    _inner: source.LeadContext

    def __enter__(self) -> Leadership:
        return cast("Leadership", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
