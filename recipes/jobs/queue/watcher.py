"""The watch with which the first idle consumer waits for a free item."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from kvserver.proto import kv_pb2
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.lease_clock import SessionState, now
from recipes.client.session import Session
from recipes.client.watch import Subscription, WatchSink, WatchSpec
from recipes.errors import ClientError, CompactedError
from recipes.jobs.queue.keys import CLAIMS, DELAYED, READY, segment_end
from recipes.jobs.queue.scan import QueueScan, QueueScanner
from recipes.jobs.queue.store import ItemPosition, QueueStore

RESCAN_SECONDS_MAX = 60.0
"""Maximum interval between scans while a delayed item is pending, because the clock may be adjusted."""

IDLE_RESCAN_SECONDS = 600.0
"""The interval otherwise. Old releases of etcd can omit a deletion from a watch that starts at a compaction."""

_READY, _DELAYED, _CLAIMS = (segment[:-1].encode() for segment in (READY, DELAYED, CLAIMS))


class QueueWatcher(WatchSink):
    """Watches a queue for new items and released claims.

    Events arrive in whole revisions. That distinguishes an acknowledgement, which deletes a claim together with its
    item, from a release, which deletes only the claim.
    """

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        self._client = client = store.client
        self._base = client.namespace + to_bytes(store.base)
        self._subscription: Subscription | None = None
        self._arrived: dict[bytes, kv_pb2.KeyValue] = {}  # the new ready items that are still free, by id
        self._revision = 0
        self._needs_scan = False
        self._changed = asyncio.Event()  # an item may be free
        self._error: ClientError | None = None

    async def until_free(self, scanner: QueueScanner, session: Session, to_read: int, pause: float) -> QueueScan:
        """Return a scan with a free item. After a change, wait ``pause`` seconds for another consumer to claim it."""
        session.add_listener(self._session_changed)
        try:
            while True:
                session.check()
                self._changed.clear()
                self._arrived.clear()
                self._needs_scan = False
                scan = await scanner.scan(to_read)
                if scan.free:
                    return scan
                self.follow(scan.revision + 1)
                seconds = IDLE_RESCAN_SECONDS
                if scan.due_seconds is not None:
                    seconds = min(RESCAN_SECONDS_MAX, scan.due_seconds + 0.001)
                with suppress(TimeoutError):  # an item is due, or it is time to rescan
                    async with asyncio.timeout(seconds):
                        await self._changed.wait()
                if pause:
                    await asyncio.sleep(pause)
                if self._error is not None:
                    raise self._error
                if (news := self._next_scan(scan)) is not None:
                    return news
        finally:
            session.remove_listener(self._session_changed)
            if self._subscription is not None:
                self._subscription.close()

    def follow(self, revision: int) -> None:
        """Start watching at ``revision``, unless the watch is already running."""
        if self._subscription is None or self._subscription.closed:
            spec = WatchSpec(self._base + CLAIMS.encode(), self._base + segment_end(READY).encode(), progress=True)
            self._subscription = self._client._core.watches.add(spec, self, start_revision=revision)

    def _next_scan(self, empty: QueueScan) -> QueueScan | None:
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

    def _request_scan(self) -> None:
        self._needs_scan = True
        self._changed.set()

    def _session_changed(self, state: SessionState) -> None:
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
                self._changed.set()
            elif kind == _DELAYED:
                self._request_scan()
        if unclaimed - deleted:
            self._request_scan()

    def on_failed(self, error: ClientError) -> None:
        if not isinstance(error, CompactedError):
            self._error = error
        self._request_scan()
