"""All retained versions of all keys, and the basic reads on them.

This is the shared state of a store. :class:`~kvserver.mvcc.store.Store` writes it, ``compaction`` removes obsolete
versions from it, and ``reader``, ``hashing`` and ``snapshot`` read it.

State:
- ``_live``: key -> record of its current version. Excludes deleted keys.
- ``_order``: the live keys, sorted.
- ``_history``: key -> main revisions of its earlier, uncompacted versions, oldest first. A deleted key's history ends
  with the revision of its tombstone. See ``history``.
- ``_deleted``: the sorted keys that are in ``_history`` but not live, for historical reads.
- ``_log``: all retained records in revision order, for historical reads, unsynced watchers, hashes and snapshots.
A key written once costs its key, its record, a dict slot and two pointers: 270 bytes for a 22-byte key and a 64-byte
value. None of these is a container, so the cyclic garbage collector has nothing to traverse.

Invariants:
- Revisions are dense: each write txn that changes something takes the next main revision, and its changes take sub
  revisions 0, 1, ... An empty store is at revision 1.
- ``_history[key]`` is sorted, and all its revisions are older than ``_live[key]``.
- A read at revision r requires ``compact_revision <= r <= revision``. Compaction removes nothing that is visible at or
  above its revision, or above the oldest pin.

This module never modifies keys.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from kvserver.mvcc.history import History, has_once, last_at, members
from kvserver.mvcc.ordered_keys import OrderedKeys
from kvserver.mvcc.records import is_tombstone, mod_revision
from kvserver.mvcc.revision_log import Entry, RevisionLog


class Versions:
    """The retained versions of all keys, and the pins that protect versions from compaction."""

    def __init__(self) -> None:
        """Create the state of an empty store."""
        self.revision = 1
        self.compact_revision = -1
        self.size_bytes = 0
        """The total size of all retained records."""
        self.history_bytes = 0
        """The total size of non-current records: replaced versions, deleted versions and tombstones."""
        self.history_records = 0
        self.removed_bytes = 0
        """The total size of the records that compaction has removed since this state was loaded."""
        self.removed_records = 0
        self.live_key_bytes = 0
        """The total size of the keys in ``_live``, which are separate objects from the records."""
        self.history_key_bytes = 0
        self._live: dict[bytes, bytes] = {}
        self.get: Callable[[bytes], bytes | None] = self._live.get
        """Returns a key's current record. Hot path: this is all a plain read does (benchmark ``range``)."""
        self._history: dict[bytes, History] = {}
        self._order = OrderedKeys()
        self._deleted = OrderedKeys()
        self._log = RevisionLog(2)
        self._open: list[bytes] | None = None  # records of the open txn, not yet in the log
        self._suspended: list[bytes] | None = None  # the open txn's records while it is suspended between steps
        self._leased = False  # whether any key may be attached to a lease
        self._pins: dict[int, int] = {}
        self._next_pin = 0

    def __len__(self) -> int:
        """Return the number of live keys."""
        return len(self._live)

    @property
    def history_keys(self) -> int:
        """The number of keys that have a history."""
        return len(self._history)

    @property
    def log(self) -> RevisionLog:
        """The records by revision; read only."""
        return self._log

    def entries_from(self, revision: int) -> Iterator[tuple[int, Entry | list[bytes]]]:
        """Yield (revision, records) for all changes from ``revision`` on, ending with those of the open txn."""
        if revision <= self.revision:
            yield from self._log.items(revision, self.revision + 1)
        if revision <= self.revision + 1 and (records := self._open or self._suspended):
            yield self.revision + 1, records

    def count_kept(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in [start, end) that have a retained version, including deleted keys."""
        return self._order.count(start, end) + self._deleted.count(start, end)

    def is_unchanged(self, start: bytes, end: bytes | None, revision: int, keys_max: int) -> bool:
        """Return whether no key of a range was written or deleted from ``revision`` on; False if that is unknown.

        Args:
            start: The first key.
            end: The exclusive end: b"" for a single key, None for an unbounded range.
            revision: The first revision that counts as a change.
            keys_max: How many keys may be examined, including deleted ones.
        """
        if revision <= self.compact_revision or self._suspended:
            return False
        keys = [start]
        if end != b"":
            keys = self._order.range(start, end, keys_max + 1)
            if len(keys) <= keys_max:
                keys += self._deleted.range(start, end, keys_max + 1)
            if len(keys) > keys_max:
                return False
        for key in keys:
            if (record := self._live.get(key)) is not None:
                if mod_revision(record) >= revision:
                    return False
            elif (history := self._history.get(key)) is not None and members(history)[-1] >= revision:
                return False
        return True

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
    def bumped_revisions(self) -> tuple[int, ...]:
        """The uncompacted revisions to which a restore or ``--force-new-cluster`` has moved the store forward."""
        record = self._live.get(b"")
        if record is None:
            return ()
        history = self._history.get(b"")
        return (*(() if history is None else members(history)), mod_revision(record))

    # -- pins -------------------------------------------------------------------------------------------------------

    def pin(self, revision: int) -> int:
        """Protect the versions visible at ``revision`` from compaction. Return a handle for :meth:`unpin`."""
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
