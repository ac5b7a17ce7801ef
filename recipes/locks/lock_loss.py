"""What the loss of something held does to the body of its ``async with``. ::

async with Lock(kv, "report"):   # a Body ties this task to the lock
    await render()               # the lease ends: CancelledError is raised here,
...                              # and leaves the block as SessionLostError
"""

from __future__ import annotations

import asyncio
from typing import Literal, Protocol, TypeAlias

from recipes.client.session import LostEvent
from recipes.errors import SessionLostError

OnLost: TypeAlias = Literal["cancel", "event"]
"""What a loss does to the body: cancel it and raise, or only set ``lost``."""


def check_on_lost(on_lost: OnLost) -> OnLost:
    """Return what a loss does to the body if it is one of the choices.

    Raises:
        ValueError: it is none.
    """
    if on_lost not in ("cancel", "event"):
        raise ValueError(f'on_lost={on_lost!r}: give "cancel" or "event"')
    return on_lost


class HeldObject(Protocol):
    """What a body can depend on."""

    lost: LostEvent
    _given_up: bool

    def check(self) -> None:
        """Raise if it is lost."""
        ...

    def lost_error(self) -> SessionLostError:
        """Return an error that says what was lost and why."""
        ...

    def _dismiss(self) -> None: ...


class Body:
    """Ties the body of a ``with`` to something held: cancels it on loss, and turns that into an error.

    The cancellation is the body's own affair: it is taken back when the body is left, as ``asyncio.timeout`` does.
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
        """End the tie as the body is left with an exception of ``kind``, None for none.

        Raises:
            SessionLostError: it was lost, and the body has no other exception.
        """
        lost = self._held.lost.is_set() and not self._held._given_up
        self._over = True
        if self._cancelled and self._task is not None:
            delivered = kind is not None and issubclass(kind, asyncio.CancelledError)
            from_outside = self._task.uncancel() > self._cancelling
            if not delivered:
                # The body ended before the cancellation reached it, or swallowed it; it must not hit what comes next.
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
