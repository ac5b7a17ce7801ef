"""A cache of the keys of long wait queues, in the order of their creation.

Locks, elections and idle consumers read the oldest or newest few keys of a range. Sorting the range for each read costs
time in proportion to its length, so a fleet that queues up would cost the square of its size.

The first such read records the order. Later reads bring it up to date from the revision log, so writes pay nothing. The
cache only narrows a read down to a few candidate keys, which are then filtered and sorted like any range. Results
therefore never depend on it, and it is not replicated state.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import itemgetter

from kvserver.limits import CREATE_ORDER_BYTES_MAX, CREATE_ORDER_CHANGES_MAX, CREATE_ORDER_KEYS_MAX, MVCC_SLICE_RECORDS
from kvserver.mvcc.columns import Columns
from kvserver.mvcc.ranges import RangeOptions
from kvserver.mvcc.records import is_tombstone, key_of
from kvserver.mvcc.versions import Versions
from kvserver.proto.rpc_pb2 import RangeRequest

_CREATE = RangeRequest.CREATE
_DESCEND = RangeRequest.DESCEND

_KEY_OVERHEAD_BYTES = 120
"""The memory of a cached key beyond its bytes: two objects and a dict slot."""

_QUEUE_OVERHEAD_BYTES = MVCC_SLICE_RECORDS * _KEY_OVERHEAD_BYTES
"""Charged for each queue, so that their number is bounded also after they have emptied."""


def is_queue_read(options: RangeOptions) -> bool:
    """Return whether a read asks for a few of the oldest or newest current keys."""
    return (
        options.sort_target == _CREATE
        and 0 < options.limit <= MVCC_SLICE_RECORDS
        and options.revision <= 0
        and not (options.count_only or options.min_mod_revision or options.max_mod_revision)
    )


class _Queue:
    """The keys of [start, end) at ``revision``, with their create revisions, oldest first."""

    def __init__(self, start: bytes, end: bytes | None, revision: int) -> None:
        self._start = start
        self._end = end
        self.revision = revision
        self.created: dict[bytes, int] = {}
        self.size_bytes = len(start) + len(end or b"") + _QUEUE_OVERHEAD_BYTES

    def covers(self, key: bytes) -> bool:
        return self._start <= key and (self._end is None or key < self._end)

    def add(self, key: bytes, revision: int) -> None:
        self.created[key] = revision
        self.size_bytes += len(key) + _KEY_OVERHEAD_BYTES

    def catch_up(self, store: Versions) -> bool:
        """Apply the committed changes since ``revision``. Return False, and become invalid, if there are too many."""
        if self.revision < store.compact_revision:
            return False
        changes = 0
        for revision, entry in store.log.items(self.revision + 1, store.revision + 1):
            records = entry if isinstance(entry, tuple) else (entry,)
            changes += len(records)
            if changes > CREATE_ORDER_CHANGES_MAX:
                return False
            for record in filter(None, records):
                key = key_of(record)
                if not self.covers(key):
                    continue
                if is_tombstone(record):
                    del self.created[key]
                    self.size_bytes -= len(key) + _KEY_OVERHEAD_BYTES
                elif key not in self.created:
                    self.add(key, revision)
        self.revision = store.revision
        return len(self.created) <= CREATE_ORDER_KEYS_MAX

    def first(self, options: RangeOptions, skipped: set[bytes]) -> list[bytes]:
        """Return the first matches in the order of a read: one more than its limit, and any that tie with the last."""
        items = self.created.items()
        low = options.min_create_revision
        high = options.max_create_revision or self.revision
        keys: list[bytes] = []
        last = 0
        for key, created in reversed(items) if options.sort_order == _DESCEND else items:
            if low <= created <= high and key not in skipped:
                if len(keys) > options.limit and created != last:
                    break
                keys.append(key)
                last = created
        return keys


class CreateOrderCache:
    """The wait queues of one store. The least recently read ones are evicted."""

    def __init__(self) -> None:
        self._queues: dict[tuple[bytes, bytes | None], _Queue] = {}
        self._size_bytes = 0

    def candidates(
        self, store: Versions, start: bytes, end: bytes | None, options: RangeOptions, uncommitted: list[bytes]
    ) -> list[bytes] | None:
        """Return sorted keys that give a queue read the same result as the whole range, or None if none are cached.

        Args:
            store: The store, without a suspended txn.
            start: The first key.
            end: The exclusive end, or None for all keys >= ``start``.
            options: Options for which :func:`is_queue_read` holds.
            uncommitted: The records of the open txn, whose changes the read must see.
        """
        if len(uncommitted) > CREATE_ORDER_CHANGES_MAX:
            return None
        queue = self._take((start, end))
        if queue is None or not queue.catch_up(store):
            return None
        self._keep((start, end), queue)
        changed = set(filter(queue.covers, map(key_of, uncommitted)))
        return sorted([*queue.first(options, changed), *filter(store.get, changed)])

    def recording(
        self, start: bytes, end: bytes | None, revision: int, slices: Iterable[list[bytes]]
    ) -> Iterator[list[bytes]]:
        """Pass on the slices of a whole range at a committed revision, and cache its order after the last."""
        found: list[tuple[bytes, int]] = []
        for records in slices:
            found += zip(map(key_of, records), Columns(records).numbers("create_revision"), strict=True)
            yield records
        queue = _Queue(start, end, revision)
        for key, created in sorted(found, key=itemgetter(1)):
            queue.add(key, created)
        self._take((start, end))
        self._keep((start, end), queue)

    def _take(self, span: tuple[bytes, bytes | None]) -> _Queue | None:
        queue = self._queues.pop(span, None)
        if queue is not None:
            self._size_bytes -= queue.size_bytes
        return queue

    def _keep(self, span: tuple[bytes, bytes | None], queue: _Queue) -> None:
        self._queues[span] = queue
        self._size_bytes += queue.size_bytes
        while self._size_bytes > CREATE_ORDER_BYTES_MAX:
            self._take(next(iter(self._queues)))
