"""Keeps the loop awake for the moment in which a quick client sends its next request.

A client that writes or reads one thing at a time answers an answer with the next request within microseconds. If the
loop goes to sleep in between, waking it costs more than the request itself: with one client, two and a half times as
many reads are served when it does not. So after an answer to a connection that has been that quick, the loop looks for
new data without sleeping, for :data:`~kvserver.limits.AWAKE_SECONDS` at most. A client that stops being quick is
noticed by the looks that were in vain, and with several busy connections none is looked for: requests that collect
during a sleep are served together, which is cheaper.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvserver.limits import AWAKE_CREDIT_MAX, AWAKE_GAP_SECONDS, AWAKE_SECONDS


class Awake:
    """Decides after each answer whether the loop may sleep. Hot: two calls a request (benchmark ``range 1x1``)."""

    __slots__ = ("_answered_at", "_clock", "_credit", "_looking", "_loop", "_until", "last")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self.last: object = None
        """The connection that was answered last; None while several are busy."""
        self._answered_at = 0.0
        self._credit = 0
        """Above 0 the client counts as quick: each quick request earns one, each look in vain costs more."""
        self._until = 0.0
        self._looking = False

    def arrived(self) -> None:
        """Note that more data came in from the connection that was answered last."""
        if self._credit < AWAKE_CREDIT_MAX and self._clock() - self._answered_at < AWAKE_GAP_SECONDS:
            self._credit += 1
        self._until = 0.0

    def answered(self, connection: object) -> None:
        """Note that something was written to a connection."""
        now = self._answered_at = self._clock()
        if connection is not self.last:
            self.last = connection
            self._credit = 0
        elif self._credit > 0:
            self._until = now + AWAKE_SECONDS
            if not self._looking:
                self._looking = True
                if self._loop is None:
                    self._loop = asyncio.get_running_loop()
                self._loop.call_soon(self._look)

    def _look(self) -> None:
        """Ask for another pass of the loop, which polls its sockets, until the request is there or time is up."""
        if self._until:
            if self._clock() < self._until:
                assert self._loop is not None
                self._loop.call_soon(self._look)
                return
            self._until = 0.0
            self._credit -= AWAKE_CREDIT_MAX // 2
        self._looking = False
