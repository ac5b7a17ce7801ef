"""Bugs that the campaign has to catch. Each patch applies in the application's processes only."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple
from unittest import mock

from recipes import Client, Put
from recipes.integrations._outbox.rows import Row
from recipes.integrations._outbox.transfer import Transfer

_read = Transfer._read
_txn = Client.txn


class PlantedBug(NamedTuple):
    """A patch, and the check that has to fail."""

    patch: Any
    check: str


def is_relay_txn(then: Sequence[object]) -> bool:
    """Return whether these operations store a batch of an outbox's rows."""
    return any(isinstance(operation, Put) and str(operation.key).endswith("/stored") for operation in then)


def _read_above_mark(transfer: Transfer) -> tuple[list[Row], bool]:
    mark = getattr(transfer, "mark", 0)
    rows, are_all = _read(transfer)
    rows = [row for row in rows if row.seq > mark]
    if rows:
        transfer.mark = rows[-1].seq
    return rows, are_all


async def _txn_without_guard(client: Client, when: Any = (), then: Any = (), *args: Any, **options: Any) -> Any:
    return await _txn(client, () if is_relay_txn(then) else when, then, *args, **options)


BUGS = {
    # The relay reads only rows above the highest sequence number that it has seen.
    "high-water-mark": PlantedBug(mock.patch.object(Transfer, "_read", _read_above_mark), "order in the store"),
    # The relay's txn compares neither its leadership nor the record of the last batch.
    "no-guard": PlantedBug(mock.patch.object(Client, "txn", _txn_without_guard), "stored twice"),
}
