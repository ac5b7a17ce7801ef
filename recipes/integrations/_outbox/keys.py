"""The keys of an outbox, below ``outboxes/<table>/<identity>/``.

- ``relay/``: the election of its relay;
- ``stored``: the rows of the last batch that a relay has stored, which may still be in the table;
- ``wake``: written by other processes when they commit rows.

The identity distinguishes tables of one name in different databases. They share ``outboxes/<table>/store-id``, the
random id by which a database knows this store.
"""

from __future__ import annotations

from typing import NamedTuple

OUTBOXES = "outboxes/"


def outbox_base(table: str) -> str:
    """Return the name below which all outboxes with this table name have their keys."""
    return OUTBOXES + table


class OutboxKeys(NamedTuple):
    """The keys of the outbox in one table of one database."""

    identity: str
    election: str
    stored: str
    wake: str

    @classmethod
    def of(cls, table: str, identity: str) -> OutboxKeys:
        """Return the keys for a table's name and identity."""
        base = f"{outbox_base(table)}/{identity}"
        return cls(identity, f"{base}/relay", f"{base}/stored", f"{base}/wake")

    @property
    def store_id(self) -> str:
        """The key of the store's id. It does not depend on the identity, which changes if the database is renamed."""
        return f"{self.wake.rsplit('/', 2)[0]}/store-id"
