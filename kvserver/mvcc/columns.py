"""Reads one field of many records at once, for filters, sorts and range compares.

Decoding a record into a message costs several times as much as the comparison that needs it. So the records are parsed
together, as lists of numbers (``proto/views.proto``).
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from kvserver.mvcc.records import decode_all, is_batch
from kvserver.proto.views_pb2 import ColumnsView

_parse = ColumnsView.FromString


class Columns:
    """The fields of records that are not tombstones. Hot path: every read of a lock's wait queue."""

    __slots__ = ("_numbers", "_records")

    def __init__(self, records: Sequence[bytes]) -> None:
        self._records = records
        self._numbers = _parse(b"".join(records)).kvs if is_batch(records) else None

    def numbers(self, field: str) -> list[int]:
        """Return a numeric field of ``KeyValue`` for each record."""
        if self._numbers is not None:
            column: list[int] = getattr(self._numbers, field)[:]
            if len(column) == len(self._records):
                return column
            # Protobuf omits fields that are zero, so the column can have fewer values than there are records. If it is
            # empty, all values are zero. If it is partly filled, the records must be decoded one by one.
            if not column:
                return [0] * len(self._records)
        return list(map(attrgetter(field), decode_all(self._records, needs_values=False)))

    def of(self, field: str) -> Sequence[int | bytes]:
        """Return ``value`` or a numeric field of ``KeyValue`` for each record."""
        if field == "value":
            return [message.value for message in decode_all(self._records)]
        return self.numbers(field)
