"""Versions: every kept version of every key, and the reads that follow from them.

This is the state that the parts of a store share: :class:`~kvserver.mvcc.store.Store` writes it, ``compaction`` removes
from it what no read can see any more, ``reader``, ``hashing`` and ``snapshot`` read it.

State, for every key:
- ``_live``: key -> record of its current version. Deleted keys are not in it.
- ``_order``: the live keys in order.
- ``_history``: key -> the main revisions of what its current version replaced, oldest first. A history holds what
  compaction has not removed; a deleted key's last member is the revision of its tombstone. See ``history``.
- ``_deleted``: the keys in ``_history`` that are not live, in order, for reads in the past.
- ``_log``: the records of all kept versions in the order of revisions, for reads in the past, watchers that catch up,
  hashes and snapshots.
A key that was written once costs its key, its record, a place in the dict and two pointers: 270 bytes for a key of 22
bytes and a value of 64. None of these is a container, so the cyclic garbage collector has nothing to walk.

Invariants:
- Revisions are dense: every write txn that changes something takes the next main revision, its changes sub revisions 0,
  1, ... An empty store is at revision 1.
- ``_history[key]`` is in order of revisions, and every revision in it is older than ``_live[key]``.
- Reads at revision r need ``compact_revision <= r <= revision``. Compaction removes nothing that a read at or above its
  revision, or above the oldest pin, could see.

What must not live here: anything that changes a key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from kvserver.mvcc.history import History, has_once, last_at, members
from kvserver.mvcc.ordered import OrderedKeys
from kvserver.mvcc.records import is_tombstone, mod_revision
from kvserver.mvcc.revision_log import Entry, RevisionLog


class Versions:
    """The kept versions of all keys, with the pins that keep compaction from removing some of them."""

    def __init__(self) -> None:
        """Make the state of an empty store."""
        self.revision = 1
        self.compact_revision = -1
        self.size_bytes = 0
        """The size of all kept records."""
        self.history_bytes = 0
        """The size of those that are not current: replaced and deleted versions, and tombstones."""
        self.history_records = 0
        self.live_key_bytes = 0
        """The size of the keys of ``_live``, which are objects of their own beside the records."""
        self.history_key_bytes = 0
        self._live: dict[bytes, bytes] = {}
        self.get: Callable[[bytes], bytes | None] = self._live.get
        """Returns the current record of a key. Hot: the whole of a plain read (benchmark ``range``)."""
        self._history: dict[bytes, History] = {}
        self._order = OrderedKeys()
        self._deleted = OrderedKeys()
        self._log = RevisionLog(2)
        self._open: list[bytes] | None = None  # the records of the txn under way, which are not in the log yet
        self._suspended: list[bytes] | None = None  # the same between two steps of that txn
        self._leased = False  # whether any key may hang on a lease
        self._pins: dict[int, int] = {}
        self._next_pin = 0

    def __len__(self) -> int:
        """Return how many keys there are now."""
        return len(self._live)

    @property
    def history_keys(self) -> int:
        """How many keys have a history."""
        return len(self._history)

    @property
    def log(self) -> RevisionLog:
        """The records by revision; read only."""
        return self._log

    def entries_from(self, revision: int) -> Iterator[tuple[int, Entry | list[bytes]]]:
        """Yield (revision, records) of all changes from ``revision`` on, last those of a txn under way."""
        if revision <= self.revision:
            yield from self._log.items(revision, self.revision + 1)
        if revision <= self.revision + 1 and (records := self._open or self._suspended):
            yield self.revision + 1, records

    def count_kept(self, start: bytes, end: bytes | None) -> int:
        """Return how many keys of [start, end) have a version, deleted keys too."""
        return self._order.count(start, end) + self._deleted.count(start, end)

    def get_at(self, key: bytes, revision: int) -> bytes | None:
        """Return the record of a key as of ``revision``, which must not be compacted; None if it did not exist."""
        record = self._live.get(key)
        if record is not None and mod_revision(record) <= revision:
            return record
        history = self._history.get(key)
        if history is None:
            return None
        main = last_at(history, revision)
        if main is None:
            return None
        record = self._log.find(main, key, once=has_once(history, main))
        return None if record is None or is_tombstone(record) else record

    @property
    def raised_revisions(self) -> tuple[int, ...]:
        """The revisions that the store was raised to when it was restored, as far as they are kept."""
        record = self._live.get(b"")
        if record is None:
            return ()
        history = self._history.get(b"")
        return (*(() if history is None else members(history)), mod_revision(record))

    # -- pins -------------------------------------------------------------------------------------------------------

    def pin(self, revision: int) -> int:
        """Keep compaction from removing what a read at ``revision`` sees; return a handle for :meth:`unpin`."""
        handle = self._next_pin
        self._next_pin += 1
        self._pins[handle] = revision
        return handle

    def unpin(self, handle: int) -> None:
        """Release a pin."""
        self._pins.pop(handle, None)

    def oldest_pin(self, default: int) -> int:
        """Return the oldest pinned revision, at most ``default``."""
        return min(min(self._pins.values()), default) if self._pins else default
