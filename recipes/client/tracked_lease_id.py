"""A lease ID that reports the keys attached with it, and the puts that may still be applied.

It is an ``int``, so that ``lease=session.lease_id`` and a blocking session are tracked like ``lease=session``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Self

from recipes.client.lease_clock import now

LATE_SECONDS = 60.0
"""How long a write that got no response may still arrive from a connection's buffers."""

UNANSWERED_PUTS_MAX = 10_000
"""How many puts without a response are remembered; the oldest are dropped first."""


class PendingPuts:
    """The puts that are in flight, or recently ended without a response. Thread-safe without a lock."""

    def __init__(self) -> None:
        self._in_flight: set[tuple[object, bytes]] = set()
        self._unanswered: deque[tuple[float, bytes]] = deque(maxlen=UNANSWERED_PUTS_MAX)

    def begin(self, request: object, key: bytes) -> None:
        """Record that a request is about to put an absolute key."""
        self._in_flight.add((request, key))

    def end(self, request: object, key: bytes, *, is_answered: bool) -> None:
        """Record that the caller no longer waits for the request."""
        if not is_answered:
            self._unanswered.append((now(), key))
        self._in_flight.discard((request, key))

    def keys(self) -> set[bytes]:
        """Return the keys whose put may still be applied."""
        # In the opposite order to end(), so that a put that ends on another thread is in at least one of the copies.
        in_flight = {key for _, key in self._in_flight.copy()}
        oldest = now() - LATE_SECONDS
        return in_flight | {key for ended_at, key in self._unanswered.copy() if ended_at > oldest}


class TrackedLeaseId(int):
    """The ID of a shared lease as one of its users sees it, which tells that user's keys from those of the others.

    Attributes:
        attach: Called with each absolute key that is put with this ID. Returns the ID to send, which differs once the
            user has left this lease.
        pending: The user's puts that may still be applied.
    """

    attach: Callable[[bytes], int]
    pending: PendingPuts

    def __new__(cls, lease_id: int, attach: Callable[[bytes], int], pending: PendingPuts) -> Self:
        self = super().__new__(cls, lease_id)
        self.attach = attach
        self.pending = pending
        return self

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (int(self),)
