"""Encodes records as watch events, once for all watchers that receive the same events.

An event with ``prev_kv`` needs a historical read, and one revision can change 100,000 keys. Encoding is therefore
incremental, and each step is limited by a :class:`Budget`.

Watcher lookup belongs in ``watcher_index`` and delivery state in ``watch``.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterable

from kvserver.limits import WATCH_RESPONSE_BYTES_MAX as RESPONSE_BYTES_MAX
from kvserver.mvcc.records import decode_metadata, event, event_with_previous, is_tombstone, key_of
from kvserver.mvcc.requests import joined
from kvserver.mvcc.store import Store

PREVIOUS = 1
NO_PUT = 2
NO_DELETE = 4
"""Flags that make up a watcher's event variant: include the previous version, omit puts, omit deletes."""

PREVIOUS_COST = 6
"""The cost of looking up a key's previous version. See :class:`Budget`."""


COPIED_SHIFT = 12
"""Copying ``2 ** COPIED_SHIFT`` bytes costs one budget unit."""


FEW_RECORDS = 100
"""The number of records encoded in one go, unless watchers need previous versions."""


class Budget:
    """The remaining budget of the current step, in approximate microseconds of CPU time."""

    __slots__ = ("left",)

    def __init__(self) -> None:
        self.left = 0


class EventBatch:
    """The events of consecutive revisions, shared by all watchers with the same key range and variant.

    Attributes:
        first: The revision of the first event.
        last: The revision of the last event.
        size: The total size of the events in bytes.
        events: Events framed as ``WatchResponse.events``. Those of a very large revision are joined into a few parts.
    """

    __slots__ = ("_revisions", "_since", "events", "first", "last", "size")

    def __init__(self, revisions: list[int], events: list[bytes], size: int) -> None:
        self.first = revisions[0]
        self.last = revisions[-1]
        self.size = size
        self.events = events
        self._revisions = revisions
        self._since: tuple[int, list[bytes]] | None = None

    def since(self, revision: int) -> list[bytes]:
        """Return the joined events from ``revision`` on. Consecutive calls for the same events return the same list."""
        if self.first == self.last:
            return self.events
        place = bisect_left(self._revisions, revision)
        if self._since is None or self._since[0] != place:
            self._since = place, [b"".join(self.events[place:])]
        return self._since[1]


def append(batches: list[EventBatch], batch: EventBatch) -> None:
    """Append a batch, merging it into the previous batch if both fit in one response."""
    if batches and batches[-1].size + batch.size <= RESPONSE_BYTES_MAX:
        last = batches[-1]
        revisions = last._revisions + batch._revisions
        events = last.events + batch.events
        batches[-1] = EventBatch(revisions, events, last.size + batch.size)
    else:
        batches.append(batch)


class EventEncoder:
    """Encodes a store's records as watch events."""

    def __init__(self, store: Store, budget: Budget) -> None:
        self._store = store
        self._budget = budget
        self.pinned_revision: int | None = None
        """Previous versions are readable from this revision on, even if the compact revision is higher."""

    def batches(self, revisions: list[int], records: list[bytes], variant: int) -> Iterable[EventBatch | None]:
        """Encode records as events, in order, for the watchers of one variant.

        Hot path: called once per watcher group and flush.

        Args:
            revisions: The revision of each record. Must not be modified afterwards.
            records: The records to encode.
            variant: The event variant flags.

        Returns:
            Batches that each fit in one response unless a single revision is larger, and None at the end of each step.
        """
        if not variant and len(records) == 1:
            composed = event(records[0])
            return (EventBatch(revisions, [composed], len(composed)),)
        if not variant and len(records) <= FEW_RECORDS and sum(map(len, records)) <= RESPONSE_BYTES_MAX:
            events = [event(record) for record in records]
            size = sum(map(len, events))
            if size <= RESPONSE_BYTES_MAX:
                self._budget.left -= len(records)
                return (EventBatch(revisions, events, size),)
        if revisions[0] == revisions[-1] and not variant & PREVIOUS:
            return self._batch_of_one(revisions[0], records, variant)
        return self._batches(revisions, records, variant)

    def _batch_of_one(
        self, revision: int, records: list[bytes], variant: int
    ) -> Generator[EventBatch | None, None, None]:
        """Encode the events of one large revision as a single batch, regardless of its size."""
        budget = self._budget
        pieces: list[bytes] = []
        size = 0
        for start in range(0, len(records), FEW_RECORDS):
            if budget.left <= 0:
                yield None
            some = records[start : start + FEW_RECORDS]
            if variant:
                # This pair is indexed by `is_tombstone`: the first item is for puts, and the second for deletes.
                unwanted = (variant & NO_PUT, variant & NO_DELETE)
                some = [record for record in some if not unwanted[is_tombstone(record)]]
            piece = b"".join(map(event, some))
            budget.left -= len(some) // 2 + (len(piece) >> COPIED_SHIFT)
            if piece:
                pieces.append(piece)
                size += len(piece)
        if pieces:
            yield (yield from self._batch([revision] * len(pieces), pieces, size))

    def _batches(
        self, revisions: list[int], records: list[bytes], variant: int
    ) -> Generator[EventBatch | None, None, None]:
        budget = self._budget
        # The first item says whether puts are wanted, and the second whether deletes are.
        wanted = (not variant & NO_PUT, not variant & NO_DELETE)
        numbers: list[int] = []
        events: list[bytes] = []
        size = 0
        whole = 0
        whole_size = 0
        for revision, record in zip(revisions, records, strict=True):
            if budget.left <= 0:
                yield None
            budget.left -= 1
            if variant:
                if not wanted[is_tombstone(record)]:
                    continue
                if variant & PREVIOUS:
                    budget.left -= PREVIOUS_COST
                    composed = self._with_previous(revision, record)
                else:
                    composed = event(record)
            else:
                composed = event(record)
            if numbers and revision != numbers[-1]:
                whole = len(events)
                whole_size = size
            numbers.append(revision)
            events.append(composed)
            size += len(composed)
            budget.left -= len(composed) >> COPIED_SHIFT
            if size > RESPONSE_BYTES_MAX and whole:
                yield (yield from self._batch(numbers[:whole], events[:whole], whole_size))
                del numbers[:whole], events[:whole]
                size -= whole_size
                whole = 0
        if events:
            yield (yield from self._batch(numbers, events, size))

    @staticmethod
    def _batch(revisions: list[int], events: list[bytes], size: int) -> Generator[None, None, EventBatch]:
        if size > RESPONSE_BYTES_MAX:
            events = yield from joined(events)
        return EventBatch(revisions, events, size)

    def _with_previous(self, revision: int, record: bytes) -> bytes:
        if not is_tombstone(record) and decode_metadata(record).version == 1:
            return event(record)
        oldest = self._store.compact_revision
        if self.pinned_revision is not None:
            oldest = min(oldest, self.pinned_revision)
        if revision - 1 < oldest:
            return event(record)
        previous = self._store.get_at(key_of(record), revision - 1)
        return event(record) if previous is None else event_with_previous(record, previous)
