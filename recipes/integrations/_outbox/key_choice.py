"""Chooses the store keys for a table whose name has two spellings, such as ``public.events`` and ``events``.

All processes have to use the same keys, or they would elect two relays. They normally use the keys for the name without
the schema. But older releases created keys and roles only for the name as it was spelled. So a process whose name
includes the schema keeps the keys for that spelling in two cases: its role does not cover the common keys, or only the
keys for its own spelling have been used so far.

On MariaDB, older keys may also be derived from the connection's database, even if the table is in another one. Those
keys are kept too if they are the only ones in use. Otherwise the table had several relays, which must now become one.

If processes still disagree, the record of :mod:`.ownership` lets only one of their relays work, because each spelling
has its own id for the store.
"""

from __future__ import annotations

import math

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.client.txn import Delete, Get
from recipes.integrations._outbox.keys import OutboxKeys, outbox_base
from recipes.integrations._outbox.tables import OutboxTable

REUSE_SECONDS = 10.0
"""How long wake-ups reuse a choice. If it is outdated, the relay's polls find the rows."""


class KeyChoice:
    """The keys of one outbox in one process. For a table without a schema, it sends no request.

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
        preferred = own if own == common else await self._choose(own, common)
        self._last = await self._released_keys(preferred) or preferred
        self._chosen_at = now()
        return self._last

    async def recent(self, identity: str) -> OutboxKeys:
        """Like :meth:`current`, but the result may be some seconds old."""
        if self._last is not None and self._last.identity == identity and now() - self._chosen_at < REUSE_SECONDS:
            return self._last
        return await self.current(identity)

    async def _released_keys(self, preferred: OutboxKeys) -> OutboxKeys | None:
        """Return the keys that older releases derived from the connection's database, if no other keys are in use."""
        if (released_identity := self._table.released_identity) is None:
            return None
        released = OutboxKeys.of(self._name, released_identity)
        reads = [_count_relay_keys(released), _count_relay_keys(preferred)]
        # If the name includes a schema, also check that no other table identity has keys under this name. Skip that
        # check for a name without a schema, where other identities belong to the tables of other tenants.
        if "." in self._name:
            base = f"{outbox_base(self._name)}/"
            # Count the keys before and after those of `released_identity`. The second range ends at the key of the
            # store's id, which sorts after all identities because identities are hexadecimal.
            reads += [
                Get(base, range_end=released.election, count_only=True),
                Get(f"{base}{released_identity}0", range_end=released.store_id, count_only=True),
            ]
        found = await self._client.txn(then=reads)
        own_keys, *other_keys = (found.range(index).count for index in range(len(reads)))
        return released._replace(identity=preferred.identity) if own_keys and not any(other_keys) else None

    async def _choose(self, own: OutboxKeys, common: OutboxKeys) -> OutboxKeys:
        reads = [_count_relay_keys(own), _count_relay_keys(common)]
        # The failure branch never runs. It makes the server check that this user may write the `common` keys.
        found = await if_permitted(self._client.txn([], reads, [Delete(common.wake)]), None)
        if found is None:
            return own
        return own if found.range(0).count and not found.range(1).count else common


def _count_relay_keys(keys: OutboxKeys) -> Get:
    """Count what relays write: the election and the key ``stored``."""
    return Get(keys.election, range_end=keys.wake, count_only=True)
