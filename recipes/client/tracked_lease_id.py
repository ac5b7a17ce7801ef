"""A lease ID that reports the keys attached with it, and the puts that may still be applied.

It is an ``int``, so that ``lease=session.lease_id`` and a blocking session are tracked like ``lease=session``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Self

from recipes.client.lease_clock import now

LATE_SECONDS = 60.0
"""How long a write that got no response may still arrive from a connection's buffers."""

UNANSWERED_PUTS_MAX = 10_000
"""How many puts without a response are remembered; the oldest are dropped first."""


class PendingPut(NamedTuple):
    """A put that may still be applied: its absolute key, and the ``hash()`` of its value's bytes."""

    key: bytes
    value_hash: int


class PendingPuts:
    """The puts that are in flight, or recently ended without a response. Thread-safe without a lock."""

    def __init__(self) -> None:
        self._in_flight: set[tuple[object, PendingPut]] = set()
        self._unanswered: deque[tuple[float, PendingPut]] = deque(maxlen=UNANSWERED_PUTS_MAX)

    def begin(self, request: object, put: PendingPut) -> None:
        """Record that a request is about to be sent."""
        self._in_flight.add((request, put))

    def end(self, request: object, put: PendingPut, *, is_answered: bool) -> None:
        """Record that the caller no longer waits for the request."""
        if not is_answered:
            self._unanswered.append((now(), put))
        self._in_flight.discard((request, put))

    def value_hashes(self) -> dict[bytes, set[int]]:
        """Return the hashes of the values that may still be put, by key."""
        # Read the two collections in this order, because `end` changes them in the opposite order. A put that ends
        # concurrently on another thread is then in at least one of the copies.
        puts = [put for _, put in self._in_flight.copy()]
        oldest = now() - LATE_SECONDS
        puts += [put for ended_at, put in self._unanswered.copy() if ended_at > oldest]
        hashes: dict[bytes, set[int]] = {}
        for put in puts:
            hashes.setdefault(put.key, set()).add(put.value_hash)
        return hashes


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
