"""Lets a record name a lease of its process as a sign of life, without being attached to it.

Servers let only a user who may write all keys of a lease renew it, revoke it or attach a key to it. Attaching a foreign
record would therefore make the lease's owner, and its operators, depend on the permission for that record.
"""

from __future__ import annotations

from collections.abc import Callable


class ObservedLease:
    """The current lease of a recipe that replaces its lease from time to time.

    Attributes:
        id: The ID of the lease, or 0 while there is none.
        listeners: Called after the ID has changed.
    """

    def __init__(self) -> None:
        self.id = 0
        self.listeners: list[Callable[[], None]] = []

    def set(self, lease_id: int) -> None:
        """Note the current lease."""
        if lease_id != self.id:
            self.id = lease_id
            for listener in self.listeners:
                listener()
