"""Reads a key range at a fixed revision, in slices, while the store keeps changing.

There are two strategies for a historical read. The *walk* looks up every current or deleted key of the range in its
history, so its cost depends on the range size. The other strategy takes the current state and corrects it with the
later changes from the revision log, so its cost depends on the writes since. Both return the same records. A reader
spends at most about the cost of a walk on the log, and walks until it has caught up with the log.

Filtering, sorting and limits belong in ``ranges``. This module never modifies keys.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence

from kvserver import errors
from kvserver.mvcc.ordered_keys import OrderedKeys, sorted_slices
from kvserver.mvcc.records import decode_metadata, is_tombstone, key_of
from kvserver.mvcc.versions import Versions

LOG_RECORDS_PER_KEY = 2
"""Reading this many log records takes about as long as walking one key."""

FILTERED_KEYS_PER_LOG_RECORD = 4
"""Filtering this many current keys by revision takes about as long as finding one changed key through the log."""

CHANGED_KEYS_MAX = 40_000
"""The maximum number of changed keys that a reader tracks. Resizing a much larger set takes milliseconds."""


class Changes:
    """The changes to [start, end) after a revision, up to the current read position in the log.

    Attributes:
        keys: The keys that were written or deleted.
        existed: The subset of ``keys`` that existed at the revision.
        growth: The number of keys created minus the number deleted.
    """

    def __init__(self, store: Versions, start: bytes, end: bytes | None, revision: int) -> None:
        self._store = store
        self._start = start
        self._end = end
        self._main = revision + 1
        self._sub = 0
        self.keys: set[bytes] = set()
        self.existed = OrderedKeys()
        self.growth = 0

    def within_reach(self, records_max: int) -> bool:
        """Return whether reading ``records_max`` more records may be enough to catch up."""
        return self._store.revision - self._main < records_max and len(self.keys) < CHANGED_KEYS_MAX

    def read(self, records_max: int) -> bool:
        """Continue reading the log and the open txn. Return whether all changes so far have been read."""
        records: list[bytes | None] = []
        done = True
        for main, entry in self._store.entries_from(self._main):
            room = records_max - len(records)
            members = (entry,) if isinstance(entry, bytes) else entry
            first = self._sub if main == self._main else 0
            some = members[first : first + room]
            records += some
            # Stay positioned in this revision, because an open txn may add to it.
            self._main = main
            self._sub = first + len(some)
            if self._sub < len(members):
                done = False
                break
        self._note(records)
        return done

    def _note(self, records: Sequence[bytes | None]) -> None:
        start = self._start
        end = self._end
        keys = self.keys
        for record in filter(None, records):
            key = key_of(record)
            is_in_range = key >= start and (end is None or key < end)
            if not is_in_range:
                continue
            growth = -1 if is_tombstone(record) else int(decode_metadata(record).version == 1)
            self.growth += growth
            if key not in keys:
                keys.add(key)
                if growth <= 0:
                    self.existed.add(key)


class RangeReader:
    """Reads [start, end) at a revision, which is pinned inside the ``with`` block.

    Any step raises StateReplacedError if a snapshot has replaced the store's state.

    Args:
        store: The store to read.
        start: The first key.
        end: The exclusive end, or None for all keys >= ``start``.
        revision: A revision that the store still retains.
        slice_keys: The number of keys or log records to read per step.
    """

    def __init__(self, store: Versions, start: bytes, end: bytes | None, revision: int, slice_keys: int) -> None:
        self._store = store
        self._log = store.log
        self.start = start
        self.end = end
        self.revision = revision
        self._slice_keys = slice_keys
        self._changes = Changes(store, start, end, revision)
        self._log_records_max = LOG_RECORDS_PER_KEY * store.count_kept(start, end)

    def __enter__(self) -> RangeReader:
        self._pin = self._store.pin(self.revision)
        return self

    def __exit__(self, *_: object) -> None:
        self._store.unpin(self._pin)

    def count(self) -> Generator[None, None, int | None]:
        """Return the number of keys in the range, or None if counting the output of :meth:`slices` is cheaper."""
        if not (yield from self._catch_up(self._changes, self._log_records_max)):
            return None
        return self._store._order.count(self.start, self.end) - self._changes.growth

    def slices(self, wanted: int = 0, backwards: bool = False) -> Iterator[list[bytes]]:
        """Yield the records in key order, in slices that may be empty.

        Args:
            wanted: The expected number of records needed. Limits the size of the first slice.
            backwards: Whether to start with the last key.
        """
        store = self._store
        changes = self._changes
        revision = self.revision
        start = self.start
        end = self.end
        take = OrderedKeys.last if backwards else OrderedKeys.range
        size = min(wanted or self._slice_keys, self._slice_keys)
        log_slice = min(self._log_records_max, self._slice_keys)
        while True:
            self.check_state()
            caught_up = changes.within_reach(self._log_records_max) and changes.read(log_slice)
            keys = take(store._order, start, end, size)
            if others := take(changes.existed if caught_up else store._deleted, start, end, size):
                keys = sorted(dict.fromkeys(keys + others), reverse=backwards)[:size]
            # Fast path: no key has changed since the revision being read, so the current records can be returned
            # directly. The 1,000-key range benchmark covers this path.
            if caught_up and not changes.keys:
                yield list(map(store._live.__getitem__, keys))
            elif caught_up:
                live = store._live
                changed = changes.keys
                found = [store.get_at(key, revision) if key in changed else live[key] for key in keys]
                yield list(filter(None, found))
            else:
                yield self._looked_up(keys)
            if len(keys) < size:
                return
            start, end = (start, keys[-1]) if backwards else (keys[-1] + b"\0", end)
            size = self._slice_keys

    def written_from(self, first: int, count: int, backwards: bool) -> Generator[None, None, Iterator[list[bytes]]]:
        """Like :meth:`slices`, but may omit keys that were last written before revision ``first``.

        ``first`` may be compacted, because the log still holds every version visible at the reader's revision.
        ``count`` is the result of :meth:`count`.
        """
        changes = Changes(self._store, self.start, self.end, first - 1)
        if not (yield from self._catch_up(changes, count // FILTERED_KEYS_PER_LOG_RECORD)):
            return self.slices(backwards=backwards)
        size = self._slice_keys
        keys = yield from sorted_slices(list(changes.keys), size)
        if backwards:
            keys.reverse()
        return (self._looked_up(keys[at : at + size]) for at in range(0, len(keys), size))

    def _catch_up(self, changes: Changes, records_max: int) -> Generator[None, None, bool]:
        """Read the log incrementally. Return whether its end was reached within about ``records_max`` records."""
        left = records_max
        while left > 0 and changes.within_reach(left):
            self.check_state()
            if changes.read(min(left, self._slice_keys)):
                return True
            left -= self._slice_keys
            yield
        return False

    def _looked_up(self, keys: list[bytes]) -> list[bytes]:
        self.check_state()
        get_at = self._store.get_at
        revision = self.revision
        return [record for key in keys if (record := get_at(key, revision)) is not None]

    def check_state(self) -> None:
        """Raise StateReplacedError if a snapshot has replaced the store's state."""
        if self._store.log is not self._log:
            raise errors.StateReplacedError
