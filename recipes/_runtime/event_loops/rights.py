"""What this process holds, for the decision at its exit: a right is not handed over while work goes on under it.

A *right* is a leased key that entitles its holder to work: a lock, a leadership, a partition or a claim. Python cannot
stop a daemon thread, which runs until the last exit hook has returned. Nor can it call back a write that is in flight.
:mod:`recipes.client.transport.handover` acts on this.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Protocol
from weakref import ref

from recipes._runtime.event_loops.forking import after_fork_in_child


class Right(Protocol):
    """A right that has not been released."""

    def key_in_use(self) -> bytes | None:
        """Return the right's absolute key if a thread other than the main one may still work under it. Thread-safe."""

    def exclusive_until(self) -> float:
        """Return the earliest time at which another process may get the right, on the lease clock. Thread-safe."""


rights: set[ref[Right]] = set()
"""The unreleased rights. A ``WeakSet`` would be slower, and must not be changed by other threads during iteration."""

after_fork_in_child(rights.clear)


def add_right(right: Right) -> ref[Right]:
    """Record a right until it is garbage-collected, or until the result is discarded from :data:`rights`."""
    reference = ref(right, rights.discard)
    rights.add(reference)
    return reference


def _live_rights() -> Iterator[Right]:
    return (right for reference in rights.copy() if (right := reference()) is not None)


def keys_in_use() -> set[bytes]:
    """Return the absolute keys of the rights under which a thread other than the main one may still work."""
    return {key for right in _live_rights() if (key := right.key_in_use()) is not None}


def earliest_expiry() -> float:
    """Return when the first right that is in use may pass to another process, or infinity if none is in use."""
    in_use = (right for right in _live_rights() if right.key_in_use() is not None)
    return min((right.exclusive_until() for right in in_use), default=inf)
