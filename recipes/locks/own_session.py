"""The private session of one acquisition, whose lease may be reused across acquisitions.

To the holder it is an ordinary session that ends on release. The lease is reused only if it certainly has no keys: the
holder's keys were confirmed deleted, and the program never read the lease ID, which it needs to attach a key.
"""

from __future__ import annotations

from recipes.client.client import Client
from recipes.client.lease_clock import LeaseClock, SessionState, now
from recipes.client.lease_reuse import Spare
from recipes.client.session import CLOSED, Session, new_lease_id
from recipes.client.types import unnamed_leases

_PASSED_ON = LeaseClock(0.0, 0.0)
_PASSED_ON.lose(CLOSED)


class OwnSession:
    """Opens a session with a new or spare lease, and recycles the lease afterwards.

    Attributes:
        session: The session; open after :meth:`take_spare` or :meth:`grant`.
    """

    __slots__ = ("_lease", "session")

    def __init__(self, client: Client, ttl: int) -> None:
        self.session = Session(client, ttl=ttl)
        self.session._advice = "acquire it again"
        self._lease: list[Spare] = []  # empty unless this session is responsible for the lease

    def take_spare(self) -> bool:
        """Open the session with a spare lease, and return whether there was one. The lease may have expired since."""
        self.session.client._core.spare_leases().take(self.session.ttl, self._lease)
        if not self._lease:
            return False
        self._attach()
        unnamed_leases.add(self.session._lease_id)
        return True

    def _attach(self) -> None:
        session, keeper = self.session, self._lease[0].keeper
        session._loop = session.client._core.channel.open_on
        session._lease_id, session._keeper = keeper.lease_id, keeper
        session._clock = keeper.clock
        keeper.notify = session._notify

    async def grant(self, timeout: float) -> None:
        """Open the session with a new lease."""
        await self.session.open(timeout=timeout)
        if (keeper := self.session._keeper) is not None:
            self._lease.append(Spare(keeper, now()))
        unnamed_leases.add(self.session._lease_id)

    def pass_on(self) -> bool:
        """End the session, whose keys are gone, and recycle its lease. Return False if it must be closed instead."""
        session = self.session
        keeper = session._keeper
        if keeper is None or keeper.lease_id not in unnamed_leases or session.state is not SessionState.CONNECTED:
            return False
        # Later callers get an ID that no server knows, so they cannot touch the next holder's lease.
        session._lease_id = new_lease_id()
        spares = session.client._core.spare_leases()
        # Check again: another thread may have read the lease ID in between.
        if keeper.lease_id not in unnamed_leases or not spares.accepts(self._lease[0]):
            session._lease_id = keeper.lease_id
            return False
        unnamed_leases.discard(keeper.lease_id)
        session._clock = _PASSED_ON
        session._keeper = None
        session._changed(SessionState.LOST)
        spares.keep(session.ttl, self._lease)
        return True

    async def discard(self) -> None:
        """Revoke the lease unless it is back in the pool, wherever an interrupt stopped the other methods."""
        session = self.session
        if self._lease:
            if session._keeper is not None or session._clock in (None, _PASSED_ON):  # otherwise it was closed
                self._attach()
            unnamed_leases.discard(session._lease_id)
            await session.close()
            session.lost.set()
