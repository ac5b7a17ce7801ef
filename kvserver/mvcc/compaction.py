"""Physical compaction: incrementally removes versions that can no longer be read.

Compacting at revision C removes, for each key, all versions older than the one current at C, and that one too if it is
a tombstone. Revision C itself stays intact until the next compaction, including its tombstones, because a watcher can
still start at C.

The cost is proportional to the writes since the last compaction, not to the store size: only a record written in (last,
C] can make an earlier version obsolete. The job scans those revisions, removes obsolete records from the log in slices,
and finally trims the per-key histories. Concurrent writes only append to histories, so saved positions stay valid.

A pin (``Store.pin``) stops the job at the pinned revision until it is released.
"""

from __future__ import annotations

from collections.abc import Generator

from kvserver.limits import MVCC_COMPACTION_SLICE_RECORDS as SLICE_RECORDS
from kvserver.mvcc.history import members, without_first
from kvserver.mvcc.records import is_tombstone, key_of
from kvserver.mvcc.revision_log import find_last
from kvserver.mvcc.versions import Versions

REMOVAL_BATCH_RECORDS = 8192
"""The number of obsolete records to collect before removing them. They can be anywhere in the log, and a removal copies
every chunk it touches. With random writes, batches of 1,000 took most of the compaction time.
"""

TRIM_BATCH_KEYS = 40_000
"""The number of keys whose histories are trimmed together. Resizing a much larger dict takes milliseconds."""


class CompactionJob:
    """Runs a store's physical compactions sequentially."""

    def __init__(self, store: Versions) -> None:
        self._store = store
        self.done_revision = -1
        self._running: Generator[None, None, None] | None = None

    def abandon(self) -> None:
        """Stop all work because the store's state is about to be replaced."""
        self._running = None
        self.done_revision = 1 << 62

    def rebind(self, store: Versions) -> None:
        """Switch to the store that adopted this job together with its state."""
        self._store = store

    def run(self, revision: int) -> Generator[None, None, None]:
        """Run until everything below ``revision`` is removed. Concurrent runs share the work."""
        store = self._store
        while self.done_revision < revision:
            if self._running is None:
                target = store.oldest_pin(store.compact_revision)
                if target <= self.done_revision:
                    # A reader has pinned the revisions that would be removed next, so wait and check again in the next
                    # step.
                    yield
                    continue
                self._running = self._remove_below(target)
            try:
                next(self._running)
            except StopIteration:
                self._running = None
            yield

    def _remove_below(self, revision: int) -> Generator[None, None, None]:
        store = self._store
        log = store._log
        # The log's open tail chunk may contain revisions up to the target. Seal it, because only sealed chunks can be
        # rewritten.
        log.seal()
        # This maps each key to two facts about its last visited version: the version's position in the key's history,
        # and whether the version is a tombstone that has been removed. They are packed as `2 * position + is_removed`.
        places: dict[bytes, int] = {}
        dead: list[tuple[int, bytes]] = []
        released: list[bytes] = []
        seen = 0
        # Start at the previous compaction's target revision, because that compaction left the revision's tombstones in
        # place.
        for main, entry in log.items(max(0, self.done_revision), revision + 1):
            if isinstance(entry, tuple):
                yield from self._visit_txn(entry, main, revision, places, dead, released)
                # `_visit_txn` yields after each full slice, so count only the records since its last yield.
                seen += 1 + (len(entry) - 1) % SLICE_RECORDS
            else:
                if self._visit(entry, main, revision, places, dead, (), 0):
                    dead.append((main, entry))
                seen += 1
            if seen >= SLICE_RECORDS:
                if len(dead) >= REMOVAL_BATCH_RECORDS:
                    yield from log.remove_slices(dead)
                if len(places) >= TRIM_BATCH_KEYS:
                    yield from log.remove_slices(dead)
                    yield from self._trim_all(places, revision)
                    # Create a new dict, because one that was emptied item by item keeps its memory.
                    places = {}
                seen = 0
                yield
        yield from log.remove_slices(dead)
        while released:
            del released[-SLICE_RECORDS:]
            yield
        yield from self._trim_all(places, revision)
        self.done_revision = revision

    def _trim_all(self, places: dict[bytes, int], target: int) -> Generator[None, None, None]:
        """Incrementally trim the histories of the keys in ``places``. Their records must already be out of the log."""
        while places:
            for _ in range(min(SLICE_RECORDS, len(places))):
                key, place = places.popitem()
                self._trim(key, (place >> 1) + (place & 1), target)
            yield

    def _visit_txn(
        self,
        entry: tuple[bytes | None, ...],
        main: int,
        target: int,
        places: dict[bytes, int],
        dead: list[tuple[int, bytes]],
        released: list[bytes],
    ) -> Generator[None, None, None]:
        """Visit a txn's records incrementally, because it may have deleted many keys. See :meth:`_visit`.

        A long txn's own obsolete records are removed together at the end, since removal rebuilds its entry. They are
        added to ``released`` so that they can be freed gradually.
        """
        log = self._store._log
        if len(entry) <= SLICE_RECORDS:
            for sub, record in enumerate(entry):
                if record is not None and self._visit(record, main, target, places, dead, entry, sub):
                    dead.append((main, record))
            return
        left: list[bytes | None] = []
        lost = False
        for sub, record in enumerate(entry):
            if sub and sub % SLICE_RECORDS == 0:
                before = left
                left = self._without_own(left, main, dead)
                lost = lost or left is not before
                yield from log.remove_slices(dead)
                released += [record for record in entry[sub - SLICE_RECORDS : sub] if record is not None]
                yield
            gone = record is not None and self._visit(record, main, target, places, dead, entry, sub)
            left.append(None if gone else record)
            lost = lost or gone
        before = left
        left = self._without_own(left, main, dead)
        if lost or left is not before:
            # A snapshot can be taken between any two steps. Removing a tombstone before the version it deleted would
            # resurrect that version.
            yield from log.remove_slices(dead)
            log.replace(main, tuple(left))

    @staticmethod
    def _without_own(left: list[bytes | None], main: int, dead: list[tuple[int, bytes]]) -> list[bytes | None]:
        """Take the txn's own records out of ``dead``, and return ``left`` without them."""
        own = {id(record) for at, record in dead if at == main}
        if not own:
            return left
        dead[:] = [item for item in dead if item[0] != main]
        return [None if id(record) in own else record for record in left]

    def _visit(
        self,
        record: bytes,
        main: int,
        target: int,
        places: dict[bytes, int],
        dead: list[tuple[int, bytes]],
        entry: tuple[bytes | None, ...],
        sub: int,
    ) -> bool:
        """Mark the version that ``record`` replaced as obsolete. Return whether ``record`` is an obsolete tombstone.

        Args:
            record: The record to visit.
            main: The record's main revision.
            target: The compact revision.
            places: See :meth:`_remove_below`.
            dead: Receives the obsolete records.
            entry: All records of the txn, if it has more than one.
            sub: The record's index in ``entry``.
        """
        store = self._store
        key = key_of(record)
        history = store._history.get(key)
        # A key without a history has only this version, so nothing is obsolete.
        if history is None:
            return False
        revisions = members(history)
        last = places.get(key)
        if last is None:
            # This is the first visit to the key. Choose `last` so that `place` below becomes 0 if the key's history
            # starts with this version. Otherwise the history starts with the previous version, and `place` becomes 1.
            last = -2 if revisions[0] == main else 0
        place = (last >> 1) + 1
        if place > 0:
            previous_main = revisions[place - 1]
            if previous_main == main:
                previous = find_last(entry[:sub], key)
            else:
                once = place < 2 or revisions[place - 2] != previous_main
                previous = store.log.find(previous_main, key, once=once)
            if previous is not None and previous_main < target and not is_tombstone(previous):
                dead.append((previous_main, previous))
                self._uncount(previous)
        gone = is_tombstone(record) and main < target
        if gone:
            self._uncount(record)
        places[key] = 2 * place + gone
        return gone

    def _uncount(self, record: bytes) -> None:
        store = self._store
        size = len(record)
        store.size_bytes -= size
        store.history_bytes -= size
        store.history_records -= 1
        store.removed_bytes += size
        store.removed_records += 1

    def _trim(self, key: bytes, place: int, target: int) -> None:
        """Trim a history before ``place``, the position of the version current at the target or of its successor."""
        store = self._store
        history = store._history[key]
        while place and members(history)[place - 1] == target:
            # Keep the versions written at the target revision, because a watcher can still start there.
            place -= 1
        left = without_first(history, place)
        if left is None:
            del store._history[key]
            store.history_key_bytes -= len(key)
            if key not in store._live:
                store._deleted.remove(key)
        elif left is not history:
            store._history[key] = left
