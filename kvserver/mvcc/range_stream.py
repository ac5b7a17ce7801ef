"""KV.RangeStream: reads a range in chunks at one revision. The merged responses equal the KV.Range response.

The first chunk is small, to reduce the time to first result. Later chunks are close to the requested size. Chunks hold
disjoint key-values in key order, and the last one also holds the header, ``count`` and ``more``. Nothing is pinned
between chunks, so a slow client does not block compaction. It gets an error if its revision is compacted.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator
from itertools import accumulate

from kvserver import errors
from kvserver.mvcc.ranges import RangeOptions
from kvserver.mvcc.records import body_of, parse_key_value, without_values
from kvserver.mvcc.requests import Header
from kvserver.mvcc.store import Store
from kvserver.proto.conventions import exclusive_end, varint
from kvserver.proto.rpc_pb2 import RangeRequest

FIRST_KEYS = 10
"""Keys in the first chunk."""


class RangeCursor:
    """A cursor for reading one range in chunks.

    Args:
        store: The store to read.
        request: The range request. Must have no revision filters and no sort order other than ascending by key.
        header: Encodes the framed response header.
        chunk_bytes: The target chunk size.

    Attributes:
        done: Whether the last chunk has been returned.

    Raises:
        CompactedError, FutureRevisionError: The revision is outside the retained history.
    """

    def __init__(self, store: Store, request: RangeRequest, header: Header, chunk_bytes: int) -> None:
        self._store = store
        self._revision = request.revision if request.revision > 0 else store.revision
        if self._revision > store.revision:
            raise errors.FutureRevisionError
        self._check_kept()
        self._head = header(store.revision)
        self._key = request.key
        self._end = exclusive_end(request.key, request.range_end)
        self._chunk_bytes = chunk_bytes
        self._keys_only = request.keys_only
        self._count_only = request.count_only
        self._left = request.limit if request.limit > 0 else -1
        self._sent = 0
        self._records: list[bytes] = []
        self._slices: Generator[list[bytes], None, None] | None = None
        self._range = request.key, request.range_end
        self.done = False

    def _check_kept(self) -> None:
        if self._revision < self._store.compact_revision:
            raise errors.CompactedError

    def chunk(self) -> Generator[None, None, bytes]:
        """Read the next chunk incrementally and return the serialized RangeStreamResponse.

        Raises:
            CompactedError: The revision was compacted after the previous chunk.
            StateReplacedError: A snapshot replaced the store's state.
        """
        self._check_kept()
        self._slices = self._store.record_slices(self._key, self._end, self._revision)
        try:
            return (yield from self._chunk())
        finally:
            self._slices.close()

    def _chunk(self) -> Generator[None, None, bytes]:
        if self._count_only:
            return (yield from self._last([]))
        # Each slice of records is joined separately, because one large join would block the event loop.
        parts: list[bytes] = []
        sent = self._sent
        room = self._chunk_bytes
        keys_max = self._left if self._sent else FIRST_KEYS if self._left < 0 else min(FIRST_KEYS, self._left)
        while room > 0 and keys_max and (yield from self._fill()):
            records = self._records if keys_max < 0 else self._records[:keys_max]
            if self._keys_only:
                records = without_values(records)
            taken = bisect_left(list(accumulate(map(len, records))), room) + 1
            records = records[:taken]
            del self._records[: len(records)]
            room -= sum(map(len, records))
            keys_max -= len(records) if keys_max > 0 else 0
            self._sent += len(records)
            parts.append(b"".join(records))
        self._left -= self._sent - sent if self._left > 0 else 0
        if not self._left or not (yield from self._fill()):
            return (yield from self._last(parts))
        return _framed(parts)

    def _fill(self) -> Generator[None, None, bool]:
        """Refill the record buffer. Return whether any records remain."""
        assert self._slices is not None
        while not self._records:
            records = next(self._slices, None)
            if records is None:
                return False
            if records:
                self._records = records
                self._key = parse_key_value(body_of(records[-1])).key + b"\0"
            yield
        return True

    def _last(self, parts: list[bytes]) -> Generator[None, None, bytes]:
        """Return the last chunk, which includes the total count."""
        count = self._sent
        if self._count_only or not self._left:
            self._check_kept()
            counting = self._store.range_slices(*self._range, RangeOptions(count_only=True), self._revision)
            count = (yield from counting).count
        self.done = True
        more = b"\x18\x01" if count > self._sent and not self._count_only else b""
        return _framed([self._head, *parts, more, b"\x20" + varint(count) if count else b""])


def _framed(parts: list[bytes]) -> bytes:
    """Frame the parts of a RangeResponse as the only field of a RangeStreamResponse."""
    return b"".join([b"\x0a", varint(sum(map(len, parts))), *parts])
