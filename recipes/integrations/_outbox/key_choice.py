"""Chooses the keys of a table that has two spellings, such as ``public.events`` and ``events``.

All processes have to use the same keys, or they would elect two relays. They use those of the name without the schema.
But release 0.8.0 used the name as it was spelled, and granted roles only the keys for that. So a process that names the
schema keeps the keys of its own spelling if it may not use the others, or if only those keys have been used so far.

If processes still disagree, the record of :mod:`.ownership` lets only one of their relays work, because each spelling
has its own id for the store.
"""

from __future__ import annotations

import math

from kvserver.errors import Code
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.client.txn import Delete, Get
from recipes.errors import ClientError
from recipes.integrations._outbox.keys import OutboxKeys
from recipes.integrations._outbox.tables import OutboxTable

REUSE_SECONDS = 10.0
"""How long wake-ups reuse a choice. If it is outdated, the relay's polls find the rows."""


class KeyChoice:
    """The keys of one outbox in one process. For a name without a schema, it sends no request.

    Args:
        name: The table's name, as the application spells it.
    """

    def __init__(self, client: Client, table: OutboxTable, name: str) -> None:
        self._client = client
        self._table = table
        self._name = name
        self._last: OutboxKeys | None = None
        self._chosen_at = -math.inf

    async def current(self, identity: str) -> OutboxKeys:
        """Return the keys for the table with this identity."""
        own = OutboxKeys.of(self._name, identity)
        common = OutboxKeys.of(self._table.shortest_name, identity)
        self._last = own if own == common else await self._choose(own, common)
        self._chosen_at = now()
        return self._last

    async def recent(self, identity: str) -> OutboxKeys:
        """Like :meth:`current`, but the result may be some seconds old."""
        if self._last is not None and self._last.identity == identity and now() - self._chosen_at < REUSE_SECONDS:
            return self._last
        return await self.current(identity)

    async def _choose(self, own: OutboxKeys, common: OutboxKeys) -> OutboxKeys:
        # These ranges contain what relays write: the election and the key ``stored``.
        reads = [Get(keys.election, range_end=keys.wake, count_only=True) for keys in (own, common)]
        try:
            # The second branch never runs, but the server checks the permission for it.
            found = await self._client.txn([], reads, [Delete(common.wake)])
        except ClientError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
            return own
        return own if found.range(0).count and not found.range(1).count else common
