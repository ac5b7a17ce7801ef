"""Finds handlers that wait for each other's backlogs in a ring, by edge chasing (Chandy, Misra and Haas).

A handler that waits for a backlog keeps a leased key under that backlog's prefix for waiters. The key holds two lists.
The first names the consumers that the handler waits for: the backlog's lagging consumers. The second names the
handler's own consumer, and all consumers that wait for that one, directly or indirectly. A consumer that is in both
lists waits for itself, so there is a ring.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Sequence

from recipes._core.handlers.backpressure import PATIENCE_SECONDS, REVIEW_SECONDS
from recipes._core.stop_signal import Source
from recipes.client.client import Client
from recipes.client.lease_clock import now


class RingSearch:
    """Searches for a ring on behalf of the handlers of one source that wait for the same backlog.

    The search runs for as long as those handlers wait.
    """

    def __init__(self) -> None:
        self.task: asyncio.Task[bool] | None = None
        self.has_found_ring = False
        self._blockers: list[str] = []
        self._asked_at = 0.0

    def is_ring(self, source: Source, blockers: Sequence[Source]) -> bool:
        """Return whether one of ``blockers``, the backlog's lagging consumers, is known to wait for ``source``."""
        self._blockers = sorted(map(repr, blockers))
        self._asked_at = now()
        return self.has_found_ring or source in blockers

    async def run(self, client: Client, source: Source, prefix: str) -> None:
        """Keep this handler's key below ``prefix``, and poll the keys of the handlers that wait for ``source``."""
        lease = await client.grant_lease(math.ceil(REVIEW_SECONDS))
        stored = ""
        try:
            while now() < self._asked_at + 2 * PATIENCE_SECONDS:
                waiting = {repr(source)}
                for item in await Client(namespace=source[0], _core=client._core).range(source[1], prefix=True):
                    awaited, waiters = json.loads(item.value)
                    waiting.update(waiters if repr(source) in awaited else ())
                self.has_found_ring = not waiting.isdisjoint(self._blockers)
                if (record := json.dumps([self._blockers, sorted(waiting)])) != stored:
                    await client.put(f"{prefix}{lease:x}/live", record, lease=lease)
                    stored = record
                await asyncio.sleep(PATIENCE_SECONDS / 2)
                await client.keep_lease_alive(lease)
        finally:
            self.has_found_ring = False
            await client.revoke_lease(lease, timeout=PATIENCE_SECONDS)
