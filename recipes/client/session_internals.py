"""The internal API of a session: what locks, leased keys and fault injection need, and applications do not."""

from __future__ import annotations

from recipes.client.session import Listener, Session
from recipes.client.types import unnamed_leases


def unnamed_lease_id(session: Session) -> int:
    """Return the lease ID without preventing the lease's reuse. The caller must confirm that its key is deleted."""
    return session._unnamed_lease_id()


def add_unchecked_listener(session: Session, listener: Listener) -> None:
    """Like :meth:`Session.add_listener`, without inspecting the function, which is too slow for every acquisition."""
    session._listeners.append(listener)


def pause_keepalive(session: Session) -> None:
    """Stop renewing the lease and reporting state changes. The local clock keeps running."""
    if session._keeper is not None:
        unnamed_leases.discard(session._keeper.lease_id)  # a later lock must not reuse a lease that is not renewed
        session._hub().remove(session._keeper)


def resume_keepalive(session: Session) -> None:
    """Undo :func:`pause_keepalive`."""
    if session._keeper is not None:
        session._hub().add(session._keeper)
