"""Physical compaction: removing what no read can see any more, a slice a step.

To forget everything below revision C is to remove, of each key, all versions older than the version that is current at
C, and the current version too if it is a tombstone. Revision C itself stays whole until the next compaction, tombstones
and all: a watcher may still start at C.

Work is in proportion to what was written since the last compaction, not to what is kept: a record written in
(last, C] condemns the version before it, and nothing else can have been condemned. The job walks those revisions in the
log, drops the condemned from the log slice by slice, and at its end cuts the histories. Histories are only appended to
meanwhile, so the places that the job remembers stay right.

A pin (``Store.pin``) stops the job at the pinned revision until it is released.
"""

from __future__ import annotations

from collections.abc import Generator

from kvserver.limits import MVCC_COMPACTION_SLICE_RECORDS as SLICE_RECORDS
from kvserver.mvcc.history import members, without_first
from kvserver.mvcc.records import is_tombstone, key_of
from kvserver.mvcc.revision_log import find_last
from kvserver.mvcc.versions import Versions

DEAD_AT_ONCE = 8192
"""Records that are condemned before they are removed. They may lie anywhere, and each removal copies a chunk for each
place: with keys changed at random, removing a thousand at a time took most of a compaction."""

PLACES_AT_ONCE = 40_000
"""Keys whose histories are cut together. A dict of many more takes milliseconds whenever it grows."""


class CompactionJob:
    """The physical side of a store's compactions, one after the other."""

    def __init__(self, store: Versions) -> None:
        self._store = store
        self.done_revision = -1
        self._running: Generator[None, None, None] | None = None

    def abandon(self) -> None:
        """End all work: the store's state is going to be replaced."""
        self._running = None
        self.done_revision = 1 << 62

    def rebind(self, store: Versions) -> None:
        """Work on another store from now on, whose state was taken over with this job."""
        self._store = store

    def run(self, revision: int) -> Generator[None, None, None]:
        """Run until everything below ``revision`` is removed; several runs share the work."""
        store = self._store
        while self.done_revision < revision:
            if self._running is None:
                target = store.oldest_pin(store.compact_revision)
                if target <= self.done_revision:
                    yield  # pinned; ask again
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
        # The tail may hold revisions up to the target; closing it makes them replaceable.
        log.seal()
        # key -> twice the place in its history of the last version seen, plus 1 if that is a removed tombstone
        places: dict[bytes, int] = {}
        dead: list[tuple[int, bytes]] = []
        released: list[bytes] = []
        seen = 0
        # The last target's own revision is seen again: its tombstones were left to a later compaction.
        for main, entry in log.items(max(0, self.done_revision), revision + 1):
            if isinstance(entry, tuple):
                yield from self._visit_txn(entry, main, revision, places, dead, released)
                seen += 1 + (len(entry) - 1) % SLICE_RECORDS  # since its last step
            else:
                if self._visit(entry, main, revision, places, dead, (), 0):
                    dead.append((main, entry))
                seen += 1
            if seen >= SLICE_RECORDS:
                if len(dead) >= DEAD_AT_ONCE:
                    yield from log.remove_slices(dead)
                if len(places) >= PLACES_AT_ONCE:
                    yield from log.remove_slices(dead)
                    yield from self._cut_all(places, revision)
                    places = {}  # one that was emptied stays as large
                seen = 0
                yield
        yield from log.remove_slices(dead)
        while released:
            del released[-SLICE_RECORDS:]
            yield
        yield from self._cut_all(places, revision)
        self.done_revision = revision

    def _cut_all(self, places: dict[bytes, int], target: int) -> Generator[None, None, None]:
        """Cut the histories of the keys in ``places``, a slice a step; what goes has to be out of the log."""
        while places:
            for _ in range(min(SLICE_RECORDS, len(places))):
                key, place = places.popitem()
                self._cut(key, (place >> 1) + (place & 1), target)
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
        """Visit the records of one txn, a slice a step, since it may have deleted very many keys; see :meth:`_visit`.

        What goes of a long txn itself goes at once, at its end: that means making its entry anew. So many records are
        not let go at once; ``released`` gets them.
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
                before, left = left, self._without_own(left, main, dead)
                lost = lost or left is not before
                yield from log.remove_slices(dead)
                released += [record for record in entry[sub - SLICE_RECORDS : sub] if record is not None]
                yield
            gone = record is not None and self._visit(record, main, target, places, dead, entry, sub)
            left.append(None if gone else record)
            lost = lost or gone
        before, left = left, self._without_own(left, main, dead)
        if lost or left is not before:
            # A snapshot may be taken between any two steps. A tombstone that went before what it deleted would bring
            # that back.
            yield from log.remove_slices(dead)
            log.replace(main, tuple(left))

    @staticmethod
    def _without_own(left: list[bytes | None], main: int, dead: list[tuple[int, bytes]]) -> list[bytes | None]:
        """Take from ``dead`` what a txn itself replaced or deleted; return what is left of its records."""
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
        """Condemn what ``record`` replaced; return whether it is an old tombstone, which has to go itself.

        Args:
            record: a record at main revision ``main``.
            main: its revision.
            target: the revision compacted at.
            places: see :meth:`_remove_below`.
            dead: gets what is condemned.
            entry: the records of the same txn, if there are others.
            sub: its place among them.
        """
        store = self._store
        key = key_of(record)
        history = store._history.get(key)
        if history is None:
            return False  # it is current and the only version
        revisions = members(history)
        last = places.get(key)
        if last is None:
            last = -2 if revisions[0] == main else 0  # the history begins with this version, or with the one before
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
        store, size = self._store, len(record)
        store.size_bytes -= size
        store.history_bytes -= size
        store.history_records -= 1

    def _cut(self, key: bytes, place: int, target: int) -> None:
        """Cut a history before ``place``: the version that is current at the target, or what follows it."""
        store = self._store
        history = store._history[key]
        while place and members(history)[place - 1] == target:
            place -= 1  # the target's own revision stays whole
        left = without_first(history, place)
        if left is None:
            del store._history[key]
            store.history_key_bytes -= len(key)
            if key not in store._live:
                store._deleted.remove(key)
        elif left is not history:
            store._history[key] = left
