"""Limits how much a client's subscribers read at once when many replay together, as when browsers reconnect.

Without these limits, the subscribers' pages would make the server reject the application's other requests.
"""

from __future__ import annotations

import asyncio
from weakref import WeakSet

REPLAY_READS_MAX = 8
"""How many subscribers read a page concurrently. A server rejects requests while 128 MiB of responses are unread."""

REPLAY_BYTES = 32 * 1024 * 1024
"""The target size of the pages of all replaying subscribers together."""


class ReplayBudget:
    """The budget of one client on one event loop. It exists for as long as a subscriber refers to it.

    Attributes:
        turns: Held while a page is read.
        readers: The subscribers that are replaying.
    """

    def __init__(self) -> None:
        self.turns = asyncio.Semaphore(REPLAY_READS_MAX)
        self.readers: WeakSet[object] = WeakSet()

    @property
    def page_bytes(self) -> int:
        """The page size in bytes for each replaying subscriber: an equal share of the budget."""
        return REPLAY_BYTES // max(1, len(self.readers))
