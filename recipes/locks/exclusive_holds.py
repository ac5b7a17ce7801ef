"""Finds the lock names that a handle holds exclusively, for the fences of SQL databases."""

from __future__ import annotations

from collections.abc import Mapping

from recipes.client.key_ranges import to_text
from recipes.locks.election import Leadership
from recipes.locks.fencing import Held
from recipes.locks.lock import HeldLock
from recipes.locks.multilock import HeldLocks


def exclusive_holds(held: object) -> Mapping[str, Held]:
    """Map each exclusively held name to its handle. It is empty for a read lock, a permit or any other object."""
    if isinstance(held, HeldLocks):
        return held._locks
    if not isinstance(held, HeldLock | Leadership):
        return {}
    lock = held._acquirable
    if lock is None or isinstance(held, Leadership):
        return {held.key.rpartition("/")[0]: held}
    # Take the name from the lock and not from its key. The lock "a" may be held with the key of a nested lock such as
    # "a/b", if a Django transaction keeps that key.
    return {to_text(name): held for name in lock._kept_as if lock._is_exclusive}
