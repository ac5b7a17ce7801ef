"""Something held under a session: the base of held locks, leaderships, partitions and jobs. ::

held.fencing_token   # 42, the revision at which its key was created; the next holder's is higher
held.guard()         # for a txn: "the key of revision 42 is still there"
held.lost            # set when the session ends or somebody deletes the key
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from recipes._base.lifecycle import any_thread
from recipes.client.key_ranges import to_text
from recipes.client.lease_clock import SessionState
from recipes.client.session import LostEvent, Session
from recipes.client.txn import Compare
from recipes.errors import SessionLostError


class HeldKey(Protocol):
    """A leased key that is there for as long as something is held: a contender's, or a claim."""

    @property
    def key(self) -> bytes:
        """The key, relative to the client's namespace."""
        ...

    @property
    def token(self) -> int:
        """Its create revision."""
        ...

    @property
    def deleted(self) -> bool:
        """Whether somebody was seen to delete it."""
        ...

    def guard(self) -> Compare:
        """Return the condition that it still exists."""
        ...

    def on_deleted(self, callback: Callable[[], None]) -> None:
        """Have ``callback()`` called once when it is seen to be deleted."""
        ...


class Held:
    """What is held; made by a recipe.

    Without fencing no distributed lock excludes a holder that was paused: it wakes up, believes, and writes. Put
    :meth:`guard` into the txns that write what the lock protects, or hand :attr:`fencing_token` to a store that refuses
    smaller tokens than it has seen.

    Attributes:
        session: What keeps it.
        lost: Set when it is lost: the session ended, or somebody deleted its key.
    """

    def __init__(self, contender: HeldKey, session: Session, *, what: str) -> None:
        self._contender = contender
        self._what = what
        self._given_up = False
        self._why_ended = "it was released"
        self.session = session
        self.lost = LostEvent(self._is_lost)
        session._listeners.append(self._session_changed)
        contender.on_deleted(self.lost.set)

    def _is_lost(self) -> bool:
        return self._contender.deleted or self._session_is_lost()

    def _session_changed(self, state: SessionState) -> None:
        if state is SessionState.LOST:
            self.lost.set()

    def _dismiss(self) -> None:
        """Note that this is given up on purpose: nobody is to be told of a loss."""
        if not self._given_up and self.lost.is_set():
            self._why_ended = self._loss()
        self._given_up = True
        self.session.remove_listener(self._session_changed)

    @property
    @any_thread
    def key(self) -> str:
        """The key, below the client's namespace."""
        return to_text(self._contender.key)

    @property
    @any_thread
    def fencing_token(self) -> int:
        """A number that grows with every holder: the create revision of the key."""
        return self._contender.token

    @any_thread
    def guard(self) -> Compare:
        """Return the condition that this is still held; a txn with it does nothing once it is lost.

        ::

            await kv.txn(when=[held.guard()], then=[Put("result", "...")])
        """
        return self._contender.guard()

    @any_thread
    def check(self) -> None:
        """Raise if it is lost.

        Raises:
            SessionLostError: it is.
        """
        if self.lost.is_set():
            raise self.lost_error()

    @any_thread
    def lost_error(self) -> SessionLostError:
        """Return an error that says what was lost and why."""
        why = self._why_ended if self._given_up else self._loss()
        return SessionLostError(f"{self._what} is no longer held: {why}")

    def _loss(self) -> str:
        """Return what ended it, other than its release."""
        return self.session.loss if self._session_is_lost() else f"somebody deleted its key {self.key!r}"

    def _session_is_lost(self) -> bool:
        return self.session.state is SessionState.LOST

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._what}, fencing_token={self.fencing_token}, lost={self.lost.is_set()})"
