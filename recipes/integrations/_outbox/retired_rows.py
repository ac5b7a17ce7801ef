"""Prevents a relay from sending a row twice when its reads go to a lagging replica.

A proxy may send the relay's writes to the primary and its reads to a replica, which still shows rows that the relay has
*retired*: sent, and then deleted. But such a row can also be back on the primary, after a restore of the store or of
the database, and must then be sent again. Only the primary knows which is the case, and only a write is certain to
reach it.

While a read is stale, the relay moves nothing at all. A replica applies transactions in order, so a replica that no
longer shows the last batch shows no earlier batch either. A new relay therefore needs to know only the last batch.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence

from recipes.integrations._outbox.rows import Row
from recipes.integrations._outbox.tables import Database, DatabaseError, OutboxTable, Replacement, is_denied

REMEMBERED_ROWS_MAX = 10_000
"""How many retired rows are remembered.

Remembering only the last batch is not enough, because the next read may go to a slower replica.
"""


class RetiredRows:
    """Remembers the ``seq`` and ``id`` of the rows that were most recently relayed and deleted from one table."""

    def __init__(self, database: Database, table: OutboxTable) -> None:
        self._database = database
        self._table = table
        self._ids: OrderedDict[int, str] = OrderedDict()

    def add(self, rows: Iterable[tuple[int, str]]) -> None:
        """Remember rows that have been written to the store."""
        self._ids.update(rows)
        while len(self._ids) > REMEMBERED_ROWS_MAX:
            self._ids.popitem(last=False)

    def among(self, rows: Sequence[Row]) -> list[Row]:
        """Return those of ``rows`` that have already been relayed and deleted."""
        return [row for row in rows if self._ids.get(row.seq) == row.id]

    async def forget_if_back(self, rows: Sequence[Row]) -> bool:
        """Return whether these retired rows are back on the primary. If so, forget them, so they are resent."""
        row = rows[0]
        try:
            # Test for the row with a write, which is certain to reach the primary. Replacing the row with itself
            # changes nothing, and needs no UPDATE privilege.
            if not await self._database.call(self._table.replace, [Replacement([(row.seq, row.id)], [row])]):
                return False
        except DatabaseError as error:
            # A denied INSERT also proves that the row exists, because the INSERT is attempted only after the DELETE has
            # found it. The transaction has been rolled back.
            if not is_denied(error):
                raise
        for row in rows:
            del self._ids[row.seq]
        return True
