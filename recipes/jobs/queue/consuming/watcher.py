"""The watch with which the first idle consumer waits for a free item."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from kvserver.proto import kv_pb2
from recipes.client.key_ranges import to_bytes
from recipes.client.session import Session
from recipes.client.transport.watch import Subscription, WatchSink, WatchSpec
from recipes.errors import ClientError, CompactedError
from recipes.jobs.queue.keys import CLAIMS, DELAYED, PAUSED, READY, segment_end
from recipes.jobs.queue.scan import QueueScan
from recipes.jobs.queue.store import QueueStore

RESCAN_SECONDS_MAX = 60.0
"""Maximum interval between scans while a delayed item is pending, because the clock may be adjusted."""

IDLE_RESCAN_SECONDS = 600.0
"""The interval otherwise. Old releases of etcd can omit a deletion from a watch that starts at a compaction."""

_READY, _DELAYED, _CLAIMS = (segment[:-1].encode() for segment in (READY, DELAYED, CLAIMS))


class QueueWatcher(WatchSink):
    """Watches a queue for new items, released claims and the end of a pause.

    Events arrive in whole revisions. That distinguishes an acknowledgement, which deletes a claim together with its
    item, from a release, which deletes only the claim.
    """

    def __init__(self, store: QueueStore) -> None:
        self._client = store.client
        self._base = store.client.namespace + to_bytes(store.base)
        self._subscription: Subscription | None = None
        # This event is set when an item may have become free.
        self._changed = asyncio.Event()
        self._error: ClientError | None = None
        self._is_paused = False

    async def until_free(self, read: Callable[[], Awaitable[QueueScan]], session: Session, pause: float) -> QueueScan:
        """Return a scan with a free item. After a change, wait ``pause`` seconds for another consumer to claim it."""
        session.lost.add_callback(self._changed.set)
        try:
            while True:
                session.check()
                self._changed.clear()
                # Clear `_is_paused` before the scan, because `on_events` ignores new items while the flag is set. If
                # the queue was resumed, an item that arrives just after the scan would otherwise be missed.
                self._is_paused = False
                scan = await read()
                self._is_paused = scan.is_paused
                if scan.free:
                    return scan
                self.follow(scan.revision + 1)
                seconds = IDLE_RESCAN_SECONDS
                if scan.due_seconds is not None:
                    seconds = min(RESCAN_SECONDS_MAX, scan.due_seconds + 0.001)
                # A timeout is normal here: a delayed item is due, or it is time for the periodic scan.
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await self._changed.wait()
                if pause:
                    await asyncio.sleep(pause)
                if self._error is not None:
                    raise self._error
        finally:
            session.lost.remove_callback(self._changed.set)
            if self._subscription is not None:
                self._subscription.close()

    def follow(self, revision: int) -> None:
        """Start watching at ``revision``, unless the watch is already running."""
        if self._subscription is None or self._subscription.closed:
            spec = WatchSpec(self._base + CLAIMS.encode(), self._base + segment_end(READY).encode(), progress=True)
            self._subscription = self._client._core.watches.add(spec, self, start_revision=revision)

    def on_resumed(self) -> None:
        # Scan again, because a resumed watch may omit deletions that were compacted in the meantime (etcd #18089).
        self._changed.set()

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        unclaimed: set[bytes] = set()
        deleted: set[bytes] = set()
        for event in events:
            kind, _, rest = event.kv.key[len(self._base) :].partition(b"/")
            if kind == PAUSED.encode() and event.type == kv_pb2.Event.DELETE:
                self._changed.set()
            elif self._is_paused:
                continue
            elif event.type == kv_pb2.Event.DELETE:
                (unclaimed if kind == _CLAIMS else deleted).add(rest.rpartition(b"/")[2])
            elif kind in (_READY, _DELAYED):
                self._changed.set()
        if unclaimed - deleted:
            self._changed.set()

    def on_failed(self, error: ClientError) -> None:
        if not isinstance(error, CompactedError):
            self._error = error
        self._changed.set()
