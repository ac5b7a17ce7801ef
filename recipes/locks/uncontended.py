"""Remembers the locks that a client last acquired without waiting.

Such a lock is probably free again, so its next contender first tries a txn that costs the server about half as much. A
wrong guess costs one more request, and never affects mutual exclusion.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

from recipes.client.client import Client

REMEMBERED_MAX = 1024
"""The number of locks remembered per client. Programs that lock a new name each time gain nothing from more."""

_prefixes: WeakKeyDictionary[Client, set[bytes]] = WeakKeyDictionary()


def remember_uncontended(client: Client, prefix: bytes) -> None:
    """Record that a lock was released after it had been acquired without waiting."""
    prefixes = _prefixes.get(client)
    if prefixes is None or len(prefixes) >= REMEMBERED_MAX:
        _prefixes[client] = {prefix}
    else:
        prefixes.add(prefix)


def take_uncontended(client: Client, prefix: bytes) -> bool:
    """Return whether a lock is remembered, and forget it: it is no longer free for the client's other contenders."""
    prefixes = _prefixes.get(client)
    if prefixes is None or prefix not in prefixes:
        return False
    prefixes.discard(prefix)
    return True
