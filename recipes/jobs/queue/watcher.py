"""The watch with which the first idle consumer waits for a free item."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from kvserver.proto import kv_pb2
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.lease_clock import SessionState, now
from recipes.client.watch import Subscription, WatchSink, WatchSpec
from recipes.errors import ClientError, CompactedError
from recipes.jobs.queue.keys import CLAIMS, DELAYED, READY, segment_end
from recipes.jobs.queue.scan import QueueScan
from recipes.jobs.queue.store import ItemPosition, QueueStore

_READY, _DELAYED, _CLAIMS = (segment[:-1].encode() for segment in (READY, DELAYED, CLAIMS))


class QueueWatcher(WatchSink):
    """Watches a queue for new items and released claims.

    Events arrive in whole revisions. That distinguishes an acknowledgement, which deletes a claim together with its
    item, from a release, which deletes only the claim.

    Attributes:
        changed: Set when an item may be free.
        error: The error, if the server rejected the watch.
    """

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        self._client = client = store.client
        self._base = client.namespace + to_bytes(store.base)
        self._subscription: Subscription | None = None
        self._arrived: dict[bytes, kv_pb2.KeyValue] = {}  # the new ready items that are still free, by id
        self._revision = 0
        self._needs_scan = False
        self.changed = asyncio.Event()
        self.error: ClientError | None = None

    def reset(self) -> None:
        """Forget the events so far. Call this before a scan."""
        self.changed.clear()
        self._arrived.clear()
        self._needs_scan = False

    def follow(self, revision: int) -> None:
        """Start watching at ``revision``, unless the watch is already running."""
        if self._subscription is None or self._subscription.closed:
            spec = WatchSpec(self._base + CLAIMS.encode(), self._base + segment_end(READY).encode(), progress=True)
            self._subscription = self._client._core.watches.add(spec, self, start_revision=revision)

    def next_scan(self, empty: QueueScan) -> QueueScan | None:
        """Derive the next scan from the events since an empty one, which saves a request.

        Returns:
            The scan, or None if it would be empty or the events are insufficient.
        """
        time, cut = now(), len(self._client.namespace)
        due = None if empty.due_seconds is None else empty.at + empty.due_seconds - time
        if self._needs_scan or (due is not None and due <= 0):
            return None
        free: list[ItemPosition] = []
        for item in self._arrived.values():
            key = to_text(item.key[cut:])
            if item.mod_revision > empty.revision and (place := self._store.place(key, item.create_revision)):
                free.append(place)
        return QueueScan(sorted(free), False, due, self._revision, time) if free else None

    def close(self) -> None:
        """Stop watching."""
        if self._subscription is not None:
            self._subscription.close()

    def _request_scan(self) -> None:
        self._needs_scan = True
        self.changed.set()

    def session_changed(self, state: SessionState) -> None:
        """Wake the consumer when its session is lost."""
        if state is SessionState.LOST:
            self._request_scan()

    def on_resumed(self) -> None:
        self._request_scan()  # the server may omit deletions that were compacted meanwhile (etcd #18089)

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        unclaimed: set[bytes] = set()
        deleted: set[bytes] = set()
        for event in events:
            item = event.kv
            kind, _, rest = item.key[len(self._base) :].partition(b"/")
            item_id = rest.rpartition(b"/")[2]
            self._revision = item.mod_revision
            if event.type == kv_pb2.Event.DELETE:
                (unclaimed if kind == _CLAIMS else deleted).add(item_id)
                self._arrived.pop(item_id, None)
            elif kind == _CLAIMS:
                self._arrived.pop(item_id, None)
            elif kind == _READY:
                self._arrived[item_id] = item
                self.changed.set()
            elif kind == _DELAYED:
                self._request_scan()
        if unclaimed - deleted:
            self._request_scan()

    def on_failed(self, error: ClientError) -> None:
        if not isinstance(error, CompactedError):
            self.error = error
        self._request_scan()
