"""Fencing for resources held under a session: the base class of held locks, leaderships, partitions and jobs. ::

held.fencing_token   # 42, the revision at which its key was created; the next holder's is higher
held.guard()         # for a txn: "the key of revision 42 is still there"
held.lost            # set when the session ends or another client deletes the key: see recipes.locks.lock_loss
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Protocol

from recipes._runtime.lifecycle import any_thread
from recipes.client.client import Client
from recipes.client.idempotent_writes import fence
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.session import LostEvent, Session
from recipes.client.txn import Compare
from recipes.errors import SessionLostError
from recipes.locks.lock_loss import LossDetector, WatchedKey


class HeldKey(WatchedKey, Protocol):
    """A leased key that exists while a resource, such as a lock or a queue item, is held."""

    @property
    def token(self) -> int:
        """The key's create revision."""
        ...

    def guard(self) -> Compare:
        """Return the txn condition that the key still exists."""
        ...


class Claim:
    """The key that marks a queue item or a cron run as claimed: a :class:`HeldKey` without a watch."""

    def __init__(self, client: Client, key: str, token: int) -> None:
        self._client = client
        self.key = to_bytes(key)
        self.token = token
        self.deleted = False

    @property
    def _full_key(self) -> bytes:
        return self._client.namespace + self.key

    def guard(self) -> Compare:
        """Return the condition that the claim still exists."""
        return fence(self._client, self.key, self.token)

    def on_deleted(self, callback: Callable[[], None]) -> None:
        """Do nothing, because watching every claim's key would be too expensive.

        A worker instead finds out that it has lost its claim when it acknowledges the item.
        """


class Held:
    """The handle of a held resource, returned by a recipe.

    Without fencing, no distributed lock can stop a paused holder from resuming and writing after it has lost the lock.
    Add :meth:`guard` to every txn that writes protected data, or pass :attr:`fencing_token` to an external store that
    rejects tokens lower than the highest it has seen.

    Attributes:
        session: The session that owns the key.
        lost: Set when the session ends, another client deletes the key, or the resource is released.
    """

    # A subclass sets this logger if its losses should be logged. Jobs, cron runs and commands leave it None, and log
    # their own message.
    _loss_logger: logging.Logger | None = None

    def __init__(self, contender: HeldKey, session: Session, *, what: str) -> None:
        self._contender = contender
        self._what = what
        self._given_up = False
        self._why_ended = "it was released"
        self._detector = LossDetector(contender, session, what, self._loss_logger)
        self.session = session
        self.lost: LostEvent = self._detector.lost

    def _dismiss(self) -> bool:
        """Mark the resource as deliberately released, so that the deletion of its key is not reported as a loss.

        Return whether it was still held.
        """
        was_held = not self._given_up and not self.lost.is_set()
        if not self._given_up and not was_held:
            self._why_ended = self._detector.reason()
        self._given_up = True
        self._detector.close()
        return was_held

    @property
    @any_thread
    def key(self) -> str:
        """The key, relative to the client's namespace."""
        return to_text(self._contender.key)

    @property
    @any_thread
    def fencing_token(self) -> int:
        """The key's create revision, which increases with each new holder."""
        return self._contender.token

    @any_thread
    def guard(self) -> Compare:
        """Return a txn condition that is true only while the resource is still held.

        ::

            await kv.txn(when=[held.guard()], then=[Put("result", "...")])
        """
        return self._contender.guard()

    @any_thread
    def check(self) -> None:
        """Check that the resource is still held.

        Raises:
            SessionLostError: The resource was lost or released.
        """
        if self.lost.is_set():
            raise self.lost_error()

    @any_thread
    def lost_error(self) -> SessionLostError:
        """Return an exception describing what was lost and why."""
        why = self._why_ended if self._given_up else self._detector.reason()
        return SessionLostError(f"{self._what} is no longer held: {why}")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._what}, fencing_token={self.fencing_token}, lost={self.lost.is_set()})"


def held_until(held: Held) -> float:
    """Return the earliest time at which another process may get a resource that is in use. Safe on any thread."""
    return held._detector.exclusive_until()
