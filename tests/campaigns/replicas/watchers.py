"""A watch stream that compares everything it receives with the history."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from kvserver.node.core.state_machine import StateMachine
from kvserver.proto.kv_pb2 import Event
from kvserver.proto.rpc_pb2 import WatchResponse
from tests.campaigns.replicas.history import History, Row, check_equal

ALL_WATCHERS = -1
WATCHERS_MAX = 4


@dataclass(slots=True)
class _Watcher:
    key: bytes
    range_end: bytes
    next_revision: int
    wants_prev_kv: bool


class CheckingSink:
    """A ``WatchSink`` with its stream."""

    def __init__(self, machine: StateMachine, history: History, counts: Counter[str]) -> None:
        self._store = machine.store
        self._history = history
        self._counts = counts
        self._watchers: dict[int, _Watcher] = {}
        self._is_full = False
        self.stream = machine.watchable.new_stream(self)

    def watch(self, key: bytes, range_end: bytes, start_revision: int, *, prev_kv: bool) -> None:
        """Add a watcher unless its range is empty. If there are too many, cancel the oldest."""
        if b"\0" < range_end <= key:
            return
        if len(self._watchers) == WATCHERS_MAX:
            oldest = next(iter(self._watchers))
            self.stream.cancel(oldest)
            del self._watchers[oldest]
        watch_id, first = self.stream.watch(key, range_end, start_revision, prev_kv=prev_kv, progress_notify=True)
        self._watchers[watch_id] = _Watcher(key, range_end, first, prev_kv)

    def set_full(self, is_full: bool) -> None:
        """Start or stop rejecting deliveries, like a slow client's connection."""
        self._is_full = is_full
        if not is_full:
            self.stream.resume()

    def deliver(self, watch_ids: Sequence[int], revision: int, events: list[bytes]) -> bool:
        """Check that these are exactly the next events of each watcher."""
        if self._is_full:
            return False
        received = WatchResponse.FromString(b"".join(events)).events
        for watch_id in watch_ids:
            watcher = self._watchers[watch_id]
            check_equal("events", [Row.of(event.kv) for event in received], self._advance(watcher, revision))
            for event in received:
                self._check_prev_kv(watcher, event)
            self._counts["events"] += len(received)
        return True

    def cancelled(self, watch_id: int, compact_revision: int, reason: str) -> None:
        """Check that the watcher was behind the compaction."""
        watcher = self._watchers.pop(watch_id)
        assert watcher.next_revision < compact_revision, f"{watcher} was cancelled needlessly"

    def progress(self, watch_id: int, revision: int) -> None:
        """Check that no event up to this revision is outstanding."""
        watchers = self._watchers.values() if watch_id == ALL_WATCHERS else [self._watchers[watch_id]]
        for watcher in watchers:
            check_equal("events before a progress notification", [], self._advance(watcher, revision))

    def _advance(self, watcher: _Watcher, revision: int) -> list[Row]:
        """Move a watcher past this revision, and return the events that it must receive on the way."""
        revisions = range(watcher.next_revision, revision + 1)
        watcher.next_revision = max(watcher.next_revision, revision + 1)
        events = (row for passed in revisions for row in self._history.events[passed])
        return [row for row in events if row.is_in(watcher.key, watcher.range_end)]

    def _check_prev_kv(self, watcher: _Watcher, event: Event) -> None:
        previous = self._history.rows[event.kv.mod_revision - 1].get(event.kv.key)
        if event.HasField("prev_kv"):
            check_equal("prev_kv", Row.of(event.prev_kv), previous)
        elif watcher.wants_prev_kv and previous and event.kv.version != 1:
            assert event.kv.mod_revision <= self._store.compact_revision, "prev_kv is missing, but not compacted"
