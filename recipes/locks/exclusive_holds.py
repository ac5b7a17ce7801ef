"""Finds the names that a handle holds exclusively, for the fences of SQL databases."""

from __future__ import annotations

from collections.abc import Mapping

from recipes.client.key_ranges import to_text
from recipes.locks.election import Leadership
from recipes.locks.fencing import Held
from recipes.locks.lock import HeldLock
from recipes.locks.multilock import HeldLocks


def exclusive_holds(held: object) -> Mapping[str, Held]:
    """Return the handle for each name. The result is empty for a reader, a permit and any other object."""
    if isinstance(held, HeldLocks):
        return held._locks
    if not isinstance(held, HeldLock | Leadership):
        return {}
    lock = held._acquirable
    if lock is None or isinstance(held, Leadership):
        return {held.key.rpartition("/")[0]: held}
    # Prefer the lock's name to its key, which may be the key of a longer name that a Django transaction keeps.
    return {to_text(name): held for name in lock._kept_as if lock._is_exclusive}
