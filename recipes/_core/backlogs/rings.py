"""Finds handlers that wait for each other's backlogs in a ring, by edge chasing (Chandy, Misra and Haas).

A handler that waits for a backlog keeps a leased key below it. The key names the consumers that are behind there, and
all that wait for them through this handler. If one consumer is in both lists, it waits for itself.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from hashlib import blake2b

from recipes._core.handlers.backpressure import PATIENCE_SECONDS, REVIEW_SECONDS
from recipes._core.stop_signal import Source
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.errors import ClientError

logger = get_logger(__name__)


class RingSearch:
    """The search of one client, for the handlers of one source that wait for one backlog."""

    def __init__(self) -> None:
        self._is_ring = False
        self._searched_at = -math.inf
        self._lease = 0
        self._record = ""

    async def finds_ring(self, client: Client, source: Source, prefix: str, behind: Sequence[str]) -> bool:
        """Return whether one of the groups ``behind`` the backlog with this prefix of waiters waits for ``source``."""
        blockers = sorted(_name((client.namespace, prefix, group)) for group in behind)
        if _name(source) in blockers:
            return True
        if now() >= self._searched_at + PATIENCE_SECONDS:
            self._searched_at = now()
            try:
                await self._search(client, source, prefix, blockers)
            except (ClientError, TimeoutError, ValueError) as error:
                self._lease = 0
                logger.debug("%s: could not look for a ring of waiting handlers: %s", prefix, error)
        return self._is_ring

    async def _search(self, client: Client, source: Source, prefix: str, blockers: list[str]) -> None:
        waiting = {_name(source)}
        for item in await Client(namespace=source[0], _core=client._core).range(source[1], prefix=True):
            awaited, waiters = json.loads(item.value)
            if _name(source) in awaited:
                waiting.update(waiters)
        self._is_ring = not waiting.isdisjoint(blockers)
        record = json.dumps([blockers, sorted(waiting)])
        if self._lease:
            await client.keep_lease_alive(self._lease)
        else:
            self._lease = await client.grant_lease(math.ceil(REVIEW_SECONDS))
            self._record = ""
        if record != self._record:
            await client.put(f"{prefix}{self._lease:x}/live", record, lease=self._lease)
            self._record = record


def _name(source: Source) -> str:
    return blake2b(json.dumps([source[0].hex(), *source[1:]]).encode(), digest_size=8).hexdigest()
