"""The handle of a held lock, leadership, partition or job, and how its holder learns that it has lost it. ::

    held.fencing_token   # 42, the revision at which its key was created; the next holder's is higher
    held.guard()         # for a txn: "the key of revision 42 is still there"
    held.lost            # set by a LossDetector when the session ends, or another client deletes the key

A :class:`LossScope` then cancels the ``async with`` body. ::

    async with Lock(kv, "report"):   # a LossScope ties this task to the lock
        await render()               # the lease ends: CancelledError is raised here,
    ...                              # and leaves the block as SessionLostError
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from math import inf
from typing import Literal, Protocol, TypeAlias
from weakref import ref

from recipes._core.blocking.owner import caller, is_running
from recipes._core.leases.session_share import lease_of
from recipes._runtime.event_loops.background import is_background_loop
from recipes._runtime.event_loops.loop_bypass import running_loop
from recipes._runtime.event_loops.rights import Right, rights
from recipes._runtime.lifecycle import any_thread
from recipes.client.client import Client
from recipes.client.idempotent_writes import fence
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.lease_clock import SessionState
from recipes.client.session import LostEvent, Session, loss_log_level
from recipes.client.session_internals import has_ended_on_purpose, keys_last_until
from recipes.client.txn import Compare
from recipes.errors import SessionLostError

OnLost: TypeAlias = Literal["cancel", "event"]
"""The action on loss: cancel the body and raise, or only set ``lost``."""


def check_on_lost(on_lost: OnLost) -> OnLost:
    """Validate and return an ``on_lost`` argument.

    Raises:
        ValueError: the value is not one of the choices.
    """
    if on_lost not in ("cancel", "event"):
        raise ValueError(f'on_lost={on_lost!r}: expected "cancel" or "event"')
    return on_lost


class WatchedKey(Protocol):
    """A key whose deletion is detected."""

    @property
    def key(self) -> bytes:
        """The key, relative to the client's namespace."""
        ...

    @property
    def _full_key(self) -> bytes: ...

    @property
    def deleted(self) -> bool:
        """Whether the key is known to have been deleted."""
        ...

    def on_deleted(self, callback: Callable[[], None]) -> None:
        """Call ``callback()`` once when the key's deletion is detected."""
        ...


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


class LossDetector:
    """Detects that a session has ended, or that a key on its lease was deleted.

    Args:
        what: The resource's name in log messages.
        logger: Where a loss is logged. Without it, the caller reports the loss.

    Attributes:
        lost: Set at the loss. Reading it also checks the clock, so a process that was paused sees the loss immediately.
    """

    def __init__(self, key: WatchedKey, session: Session, what: str, logger: logging.Logger | None) -> None:
        self._key = key
        self._session = session
        self._what = what
        self._logger = logger
        self.lost = LostEvent(self.is_lost)
        if logger is not None:
            self.lost.add_callback(self._log_loss)
        # Bypass `add_listener`, whose inspection of the function is too slow for every acquisition.
        session._listeners.append(self._session_changed)
        key.on_deleted(self.lost.set)
        self._loop = running_loop()
        self._caller = caller.get()
        self._reference: ref[Right] = ref(self, rights.discard)
        rights.add(self._reference)

    def pass_to_caller(self) -> None:
        """Undo :meth:`mark_unused`: the current caller receives the resource, which a background task has acquired."""
        self._caller = caller.get()
        rights.add(self._reference)

    def mark_unused(self) -> None:
        """Record that no work goes on under the resource, although it has not been released."""
        rights.discard(self._reference)

    def key_in_use(self) -> bytes | None:
        """Return the absolute key if work under it may still be running at the process's exit, and otherwise None."""
        if is_background_loop(self._loop):
            is_in_use = self._caller is threading.main_thread() or is_running(self._caller)
        else:
            # This method is called at exit, while the main thread runs the exit hooks. So a loop that is still running
            # must be on another thread.
            is_in_use = self._loop is not None and self._loop.is_running()
        return self._key._full_key if is_in_use else None

    def exclusive_until(self) -> float:
        """Return the earliest time at which another process may acquire the resource, on the lease clock."""
        return -inf if self._key.deleted else keys_last_until(lease_of(self._session))

    def is_lost(self) -> bool:
        """Return whether the key is gone or the session has ended."""
        return self._key.deleted or self._session.state is SessionState.LOST

    def is_held(self) -> bool:
        """Return whether the resource is in use, and its holder has not noticed a loss. Safe on any thread."""
        return self._reference in rights and not self.lost.is_set()

    def reason(self) -> str:
        """Return the reason for the loss."""
        if self._session.state is SessionState.LOST:
            return self._session.loss
        return f"another client deleted its key {to_text(self._key.key)!r}"

    def close(self) -> None:
        """Stop listening to the session, because the resource is being released."""
        self._logger = None
        self.mark_unused()
        self._session.remove_listener(self._session_changed)

    def _log_loss(self) -> None:
        if self._logger is not None:
            level = logging.INFO if has_ended_on_purpose(self._session) else loss_log_level()
            self._logger.log(level, "lost %s: %s", self._what, self.reason())

    def _session_changed(self, state: SessionState) -> None:
        if state is SessionState.LOST:
            self.lost.set()


def held_under(prefix: bytes) -> dict[bytes, LossDetector]:
    """Map the keys that this process holds directly under an absolute prefix to their detectors. For tests."""
    detectors = [right for reference in rights.copy() if isinstance(right := reference(), LossDetector)]
    by_key = {detector._key._full_key: detector for detector in detectors}
    return {key: detector for key, detector in by_key.items() if key.rpartition(b"/")[0] + b"/" == prefix}


class HeldObject(Protocol):
    """The interface of a held resource that :class:`LossScope` needs."""

    lost: LostEvent
    _given_up: bool

    def check(self) -> None:
        """Raise if the resource was lost."""
        ...

    def lost_error(self) -> SessionLostError:
        """Return an exception describing what was lost and why."""
        ...

    def _dismiss(self) -> bool: ...


class LossScope:
    """A cancel scope that cancels the ``with`` body when a held resource is lost, and raises an error instead.

    Like ``asyncio.timeout``, it uncancels the task on exit, so the cancellation does not escape the body.
    """

    def __init__(self, held: HeldObject) -> None:
        self._held = held
        self._task = asyncio.current_task()
        self._cancelling = self._task.cancelling() if self._task is not None else 0
        self._cancelled = False
        self._over = False
        held.lost.add_callback(self._cancel)

    def _cancel(self) -> None:
        if not self._over and not self._held._given_up and self._task is not None:
            self._cancelled = True
            self._task.cancel()

    async def leave(self, kind: type[BaseException] | None) -> None:
        """Exit the scope. ``kind`` is the type of the body's exception, or None.

        Raises:
            SessionLostError: the resource was lost, and the body raised no other exception.
        """
        lost = self._held.lost.is_set() and not self._held._given_up
        self._over = True
        if self._cancelled and self._task is not None:
            delivered = kind is not None and issubclass(kind, asyncio.CancelledError)
            from_outside = self._task.uncancel() > self._cancelling
            if not delivered:
                # The body finished before the cancellation arrived, or swallowed it. Consume a pending cancellation
                # here, so that it does not hit later code.
                try:
                    await asyncio.sleep(0)
                except asyncio.CancelledError:
                    if from_outside:
                        raise
            elif from_outside:
                return
            elif delivered:
                kind = None
        if kind is None and lost:
            raise self._held.lost_error()
