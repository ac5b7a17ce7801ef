"""Delivers a store's changes to watchers.

Each watcher has a next revision (``StoreWatcher.next_revision``): the first revision whose events it has not received.
A watcher is *synced* if its next revision is above the last dispatched revision, and *unsynced* otherwise. Synced
watchers are indexed by key and range, and :meth:`WatchableStore.flush` dispatches new writes to them. Unsynced watchers
catch up from the revision log in :meth:`WatchableStore.sync_unsynced`. Both work in steps limited by a CPU budget
(``events.Budget``), because one revision can change many keys and many watchers can want the same large events. All
work in a step shares one budget. With a budget of 300, a delivery cost of 2 and 400 watchers on a put::

    step 1   encode the event, deliver to about 150; the budget is spent, and waiting requests are served
    step 2   a new budget: the next 150
    step 3   the last 100; the remaining budget goes to the next task

Watcher states::

    watch(from now on) ---> synced ----------------------+
                              ^                          | deliver returned False (slow),
            caught up         |                          |
                              |                          v
    watch(from the past) --> unsynced <--- resume ----- blocked

The watchers of a slow stream are *blocked* until the stream resumes. A blocked watcher buffers no events and keeps only
its next revision. If that revision is compacted, the watcher is cancelled with the compact revision.

Guarantees on every path: a watcher's events arrive in revision order, with no duplicates or gaps; a revision is never
split across deliveries; and progress at revision r means that all events up to r have been delivered.

An event is encoded once per watcher group and variant (``events``). Consecutive watchers that receive the same events
get the same list object, so the layer above can encode the list once. That layer must not modify the list.

This module has no clock and does not know the Watch service's messages, which are the sink's concern. The caller
decides when to flush, sync and tick.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Generator, Sequence
from itertools import islice
from typing import Protocol

from kvserver import errors
from kvserver.limits import WATCH_FLUSH_MATCHES_MAX as FLUSH_MATCHES_MAX
from kvserver.limits import WATCH_STEP_COST as STEP_COST
from kvserver.limits import WATCH_SYNC_MATCHES as SYNC_MATCHES
from kvserver.limits import WATCH_SYNC_WATCHERS as SYNC_WATCHERS
from kvserver.mvcc.events import (
    COPIED_SHIFT,
    FEW_RECORDS,
    NO_DELETE,
    NO_PUT,
    PREVIOUS,
    Budget,
    Composer,
    Portion,
    append,
)
from kvserver.mvcc.records import key_of
from kvserver.mvcc.store import Store
from kvserver.mvcc.watchers import Group, WatcherIndex
from kvserver.proto.conventions import INVALID_WATCH_ID
from kvserver.proto.rpc_pb2 import WatchCreateRequest

LONG = 10_000
"""Record lists longer than this are freed incrementally."""

GROUP_COST, WATCHER_COST, DELIVERY_COST, CONTROL_COST = 4, 2, 2, 20
"""The ``Budget`` costs of visiting a group, indexing a watcher, delivering events, and sending a control message."""


class WatchError(errors.KvError):
    """A watcher could not be created. ``message`` is the cancel reason to send with watch ID -1."""


class EmptyWatchRangeError(WatchError):
    """The range end is not greater than the range start."""

    message = "mvcc: watcher range is empty"


class DuplicateWatchIdError(WatchError):
    """The client chose a watch ID that is already in use on the stream."""

    message = "mvcc: duplicate watch ID provided on the WatchStream"


class NegativeStartRevisionError(WatchError):
    """The start revision is negative."""

    message = errors.CompactedError.message


class WatchSink(Protocol):
    """The receiver of a watch stream's events."""

    def deliver(self, watch_ids: Sequence[int], revision: int, events: list[bytes]) -> bool:
        """Accept the events of complete revisions, either for all of the given watchers or for none.

        Args:
            watch_ids: One or more watch IDs.
            revision: The revision up to which these watchers have now received all events.
            events: Serialized events, each framed as ``WatchResponse.events``. An item may hold several events. The
                list is shared and must not be modified.

        Returns:
            False if the sink is full and accepted nothing. Deliveries then stop until ``WatchStream.resume``.
        """

    def cancelled(self, watch_id: int, compact_revision: int, reason: str) -> None:
        """Handle the server's cancellation of a watcher."""

    def progress(self, watch_id: int, revision: int) -> None:
        """Handle a progress notification: all events up to ``revision`` were delivered. ID -1 means all watchers."""


class StoreWatcher:
    """A watcher's range and next revision. Hot path: accessed on every delivery (benchmark ``watch fan-out``)."""

    __slots__ = ("end", "idle", "key", "next_revision", "progress", "stream", "synced", "variant", "watch_id")

    def __init__(
        self, stream: WatchStream, watch_id: int, key: bytes, end: bytes | None, next_revision: int, variant: int
    ) -> None:
        self.stream = stream
        self.watch_id = watch_id
        self.key = key
        self.end = end
        # The first revision whose events this watcher has not received. Dispatching does not advance it for a synced
        # watcher, where it matters only while it is above the last dispatched revision.
        self.next_revision = next_revision
        self.variant = variant
        self.synced = False
        self.progress = False  # wants periodic progress notifications
        self.idle = True  # no event since the last periodic notification


def watch_range(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Normalise the range of a watch request. An empty key means the smallest possible key.

    Returns:
        (start, end), where ``end`` is b"" for a single key and None for an unbounded range.
    """
    return key or b"\0", None if range_end == b"\0" else range_end


class WatchStream:
    """The watchers of one client stream."""

    def __init__(self, watchable: WatchableStore, sink: WatchSink, number: int) -> None:
        self._watchable = watchable
        self.sink = sink
        self.deliver = sink.deliver
        self.number = number
        self.watchers: dict[int, StoreWatcher] = {}
        self.held = False
        self.ticking = False
        self._next_id = 0

    def watch(
        self,
        key: bytes,
        range_end: bytes = b"",
        start_revision: int = 0,
        *,
        watch_id: int = 0,
        filters: tuple[int, ...] = (),
        prev_kv: bool = False,
        progress_notify: bool = False,
    ) -> tuple[int, int]:
        r"""Create a watcher.

        Args:
            key: The first key. Empty means the smallest possible key.
            range_end: The exclusive end. Empty for a single key, or ``b"\\0"`` for all keys >= ``key``.
            start_revision: The first revision to deliver, or 0 for the next revision.
            watch_id: The ID chosen by the client, or 0 to assign one.
            filters: The event types to omit: ``WatchCreateRequest.NOPUT``, ``NODELETE``.
            prev_kv: Whether events include the previous version.
            progress_notify: Whether to send periodic progress notifications while the watcher is idle.

        Returns:
            (watch_id, first revision that will be delivered).

        Raises:
            NegativeStartRevisionError, EmptyWatchRangeError, DuplicateWatchIdError: The request is invalid. The caller
            should reject it with the error's message.
        """
        if start_revision < 0:
            raise NegativeStartRevisionError
        start, end = watch_range(key, range_end)
        if end and end <= start:
            raise EmptyWatchRangeError
        if watch_id == 0:
            while self._next_id in self.watchers:
                self._next_id += 1
            watch_id = self._next_id
            self._next_id += 1
        elif watch_id in self.watchers:
            raise DuplicateWatchIdError
        variant = PREVIOUS if prev_kv else 0
        if WatchCreateRequest.NOPUT in filters:
            variant |= NO_PUT
        if WatchCreateRequest.NODELETE in filters:
            variant |= NO_DELETE
        watchable = self._watchable
        next_revision = start_revision or watchable.store.revision + 1
        watcher = StoreWatcher(self, watch_id, start, end, next_revision, variant)
        watcher.progress = progress_notify
        self.watchers[watch_id] = watcher
        if next_revision > watchable.announced:
            watchable.make_synced(watcher)
        else:
            watchable.make_unsynced(watcher)
            watchable.wake()
        if progress_notify:
            watchable.start_ticking(self)
        return watch_id, next_revision

    def cancel(self, watch_id: int) -> bool:
        """Cancel a watcher. Return False if the ID is unknown."""
        watcher = self.watchers.pop(watch_id, None)
        if watcher is None:
            return False
        self._watchable.forget(watcher)
        return True

    def request_progress(self) -> bool:
        """Send a stream-wide progress notification (ID -1) if all watchers are up to date.

        Returns:
            Whether the notification was sent.
        """
        self._watchable.flush()
        if not self._watchable.settled:
            return False
        revision = self._watchable.announced
        for watcher in self.watchers.values():
            if not watcher.synced or watcher.next_revision > revision + 1:
                return False
        self.sink.progress(INVALID_WATCH_ID, revision)
        return True

    def resume(self) -> None:
        """Resume deliveries after the sink has drained."""
        if self.held:
            self.held = False
            self._watchable.resumed(self)

    def close(self) -> None:
        """Cancel all watchers of the stream."""
        watchers, self.watchers = self.watchers, {}
        self.held = True  # stop all deliveries
        self._watchable.closed(self, watchers)


class WatchableStore:
    """Notifies watchers of a store's changes."""

    def __init__(self, store: Store, progress_interval_ticks: int = 6000) -> None:
        """Wrap a store.

        Args:
            store: The store. Writers modify it directly and then call :meth:`flush`.
            progress_interval_ticks: Ticks between a stream's progress notifications. Defaults to 10 minutes at 100 ms.
        """
        self.store = store
        self.announced = store.revision
        """The last revision dispatched to synced watchers. Still being dispatched while ``_dispatching`` is set."""
        self._announced_before = store.revision
        """The last revision that was fully dispatched before the current dispatch began."""
        self._announcing: Generator[None, None, None] | None = None
        self._round: Generator[None, None, None] | None = None
        """The current catch-up round of unsynced watchers."""
        self._chores: deque[Generator[None, None, None]] = deque()
        """Unfinished incremental tasks for streams with many watchers."""
        self._budget = Budget()
        self._composer = Composer(store, self._budget)
        self.streams: dict[int, WatchStream] = {}
        self.progress_interval_ticks = progress_interval_ticks
        self.wake: Callable[[], None] = _no_wake
        """Called when work for :meth:`sync_unsynced` arises outside a flush or sync."""
        self._synced: WatcherIndex[StoreWatcher] = WatcherIndex()
        self._unsynced: dict[StoreWatcher, None] = {}
        self._held: dict[StoreWatcher, None] = {}
        self._next_stream = 0
        self._ticks = 0
        self._due: list[tuple[int, int]] = []
        self._cancelled_below = store.compact_revision
        self._pin: int | None = None
        store.before_compaction.append(self._keep_unannounced)

    @property
    def watcher_count(self) -> int:
        """The number of watchers on all streams."""
        return self._synced.count + len(self._unsynced) + len(self._held)

    @property
    def unsynced_count(self) -> int:
        """The number of watchers that are behind."""
        return len(self._unsynced) + len(self._held)

    @property
    def has_work(self) -> bool:
        """Whether :meth:`sync_unsynced` has work to do."""
        return (
            bool(self._unsynced or self._chores)
            or not self.settled
            or self._pin is not None
            or self._cancelled_below != self.store.compact_revision
        )

    def new_stream(self, sink: WatchSink) -> WatchStream:
        """Open a stream of watchers that deliver to ``sink``."""
        stream = WatchStream(self, sink, self._next_stream)
        self._next_stream += 1
        self.streams[stream.number] = stream
        return stream

    # -- watcher sets -------------------------------------------------------------------------------------------------

    def make_synced(self, watcher: StoreWatcher) -> None:
        """Mark a watcher as synced, so that it receives future dispatches."""
        watcher.synced = True
        self._synced.add(watcher)

    def make_unsynced(self, watcher: StoreWatcher) -> None:
        """Mark a watcher as unsynced, so that it catches up from the log."""
        if watcher.synced:
            watcher.synced = False
            self._synced.remove(watcher)
        (self._held if watcher.stream.held else self._unsynced)[watcher] = None

    def forget(self, watcher: StoreWatcher) -> None:
        """Remove a watcher."""
        if watcher.synced:
            watcher.synced = False
            self._synced.remove(watcher)
        else:
            self._unsynced.pop(watcher, None)
            self._held.pop(watcher, None)

    def resumed(self, stream: WatchStream) -> None:
        """Let the watchers of a resumed stream catch up."""
        self._begin(self._return(stream))
        self.wake()

    def _return(self, stream: WatchStream) -> Generator[None, None, None]:
        for watcher in list(stream.watchers.values()):
            if self._budget.left <= 0:
                yield
            if stream.held:
                return  # blocked again; the next resume handles the rest
            self._budget.left -= 1
            if watcher in self._held:
                del self._held[watcher]
                self._unsynced[watcher] = None

    def closed(self, stream: WatchStream, watchers: dict[int, StoreWatcher]) -> None:
        """Remove a closed stream and its watchers."""
        self.streams.pop(stream.number, None)
        self._begin(self._forget_all(watchers))
        self.wake()

    def _forget_all(self, watchers: dict[int, StoreWatcher]) -> Generator[None, None, None]:
        while watchers:
            if self._budget.left <= 0:
                yield
            self._budget.left -= WATCHER_COST
            self.forget(watchers.popitem()[1])

    def _begin(self, chore: Generator[None, None, None]) -> None:
        """Run the first step of a task, which usually completes it. :meth:`sync_unsynced` runs any further steps."""
        left, self._budget.left = self._budget.left, STEP_COST // 4
        if next(chore, _DONE) is not _DONE:
            self._chores.append(chore)
        self._budget.left = left  # a sink may close its stream during a step

    def adopted(self) -> None:
        """Handle a snapshot replacing the store's state: all watchers catch up from the new log."""
        self._round = None
        self._pin = None  # discarded with the old state
        self._composer.pinned_revision = None
        told, self.announced = self.announced, self.store.revision
        self._announced_before = told
        self._announcing = self._fall_behind(self._announcing, told)
        self.flush()

    def _fall_behind(self, announcing: Generator[None, None, None] | None, told: int) -> Generator[None, None, None]:
        """Finish the current dispatch, then make the synced watchers catch up from their last delivered revision.

        Watchers that become synced in the meantime are skipped, because their next revision is after the snapshot.
        """
        if announcing is not None:
            yield from announcing
        adopted = self.announced
        for stream in list(self.streams.values()):
            for watcher in list(stream.watchers.values()):
                if self._budget.left <= 0:
                    yield
                self._budget.left -= 1
                if watcher.synced and watcher.next_revision <= adopted:
                    self._budget.left -= WATCHER_COST
                    watcher.next_revision = max(watcher.next_revision, told + 1)
                    self.make_unsynced(watcher)

    # -- dispatching --------------------------------------------------------------------------------------------------

    @property
    def settled(self) -> bool:
        """Whether all revisions have been dispatched to the synced watchers."""
        return self._announcing is None and self.announced == self.store.revision

    def _keep_unannounced(self) -> None:
        """Dispatch pending revisions before a compaction. If that takes more than a few steps, pin them instead."""
        for _ in range(3):
            self.flush()
        if not self.settled and self._pin is None:
            kept = self.announced if self._announcing is None else self._announced_before
            kept = max(kept, self.store.compact_revision)
            self._pin = self.store.pin(kept)
            self._composer.pinned_revision = kept

    def _let_compaction_go_on(self) -> None:
        """Release the pin once the pinned revisions have been dispatched."""
        if self._pin is not None and self._announcing is None and self.announced >= self.store.compact_revision:
            self.store.unpin(self._pin)
            self._pin = None
            self._composer.pinned_revision = None

    def flush(self) -> None:
        """Run one step of dispatching new writes to the synced watchers.

        Hot path: called once per client write (benchmark ``put``).
        """
        if self._announcing is not None:
            self._budget.left = STEP_COST
            self._announce_more()
            return
        store = self.store
        last = store.revision
        if self.announced == last:
            return
        index = self._synced
        if not index.count:
            self.announced = last
            return
        self._budget.left = STEP_COST
        self._announced_before = self.announced
        first = self.announced + 1
        touched: dict[Group[StoreWatcher], None] = {}
        find = index.find
        budget = FLUSH_MATCHES_MAX
        for revision, entry in store.log.items(first, last + 1):
            if isinstance(entry, tuple) and len(entry) > FLUSH_MATCHES_MAX:
                if revision == first:
                    self.announced = revision
                    self._announcing = self._announce_large(revision, entry)
                    self._announce_more()
                    return
                last = revision - 1  # the large revision gets its own flush
                break
            for record in entry if isinstance(entry, tuple) else (entry,):
                if record is not None:
                    groups = find(key_of(record))
                    budget -= 1 + len(groups)
                    for group in groups:
                        group.records.append(record)
                        group.revisions.append(revision)
                        touched[group] = None
            if budget <= 0:
                last = revision
                break
        self.announced = last
        if touched:
            self._budget.left -= FLUSH_MATCHES_MAX - budget
            self._announcing = self._announce(touched)
            self._announce_more()

    def _announce_more(self) -> None:
        if self._announcing is not None and next(self._announcing, _DONE) is _DONE:
            self._announcing = None

    def _announce_large(self, revision: int, entry: tuple[bytes | None, ...]) -> Generator[None, None, None]:
        """Dispatch a revision with many changes, matching them to watchers incrementally."""
        touched: dict[Group[StoreWatcher], None] = {}
        budget = self._budget
        for start in range(0, len(entry), FEW_RECORDS):
            if budget.left <= 0:
                yield
            records = [record for record in entry[start : start + FEW_RECORDS] if record is not None]
            if not records:
                continue
            budget.left -= len(records)
            for group, theirs in self._synced.share(records).items():
                budget.left -= 1 + len(theirs) // 8
                group.records += theirs
                group.revisions += [revision] * len(theirs)
                touched[group] = None
        yield from self._announce(touched)

    def _announce(self, touched: dict[Group[StoreWatcher], None]) -> Generator[None, None, None]:
        """Deliver the records collected for each group.

        Watchers can be added and removed between steps. A new watcher needs none of these events, because its next
        revision is later. A cancelled or slow watcher is no longer synced, which is checked before each delivery.
        """
        budget = self._budget
        for group in touched:
            revisions, records = group.revisions, group.records
            group.revisions, group.records = [], []
            for variant, members in list(group.watchers.items()):
                budget.left -= GROUP_COST
                watchers: list[StoreWatcher] = []
                for portion in self._composer.portions(revisions, records, variant):
                    if portion is None:
                        yield
                        continue
                    watchers = watchers or list(members)
                    each = DELIVERY_COST + (portion.size >> COPIED_SHIFT)
                    if len(watchers) * each < budget.left:  # the common case
                        budget.left -= len(watchers) * each
                        self._announce_to(watchers, portion)
                        continue
                    start = 0
                    while start < len(watchers):
                        if budget.left <= 0:
                            yield
                        end = start + max(1, budget.left // each)
                        budget.left -= each * (min(end, len(watchers)) - start)
                        self._announce_to(watchers[start:end], portion)
                        start = end
            if len(records) > LONG:
                yield from self._let_go(revisions, records)

    @staticmethod
    def _let_go(revisions: list[int], records: list[bytes]) -> Generator[None, None, None]:
        """Clear long lists incrementally. Freeing many records at once would block the event loop."""
        while records:
            del revisions[-LONG:], records[-LONG:]
            yield

    def _announce_to(self, watchers: list[StoreWatcher], portion: Portion) -> None:
        """Deliver to the watchers of one group and variant, batched by stream.

        Hot path: one loop iteration per watcher (benchmark ``watch fan-out``).
        """
        first = portion.first
        stream: WatchStream | None = None
        together: list[int] = []
        for watcher in watchers:
            if watcher.stream is not stream:
                if stream is not None and together:
                    self._announce_together(stream, together, portion)
                    together = []
                stream = watcher.stream
            if not watcher.synced:
                continue  # cancelled during an earlier delivery
            if watcher.next_revision <= first:
                watcher.idle = False
                together.append(watcher.watch_id)
            elif watcher.next_revision <= portion.last and not self._deliver(
                watcher, portion.last, portion.since(watcher.next_revision)
            ):
                self.make_unsynced(watcher)
        if stream is not None and together:
            self._announce_together(stream, together, portion)

    def _announce_together(self, stream: WatchStream, watch_ids: list[int], portion: Portion) -> None:
        """Deliver to watchers of one stream. If the stream is slow, they catch up later."""
        if not stream.held:
            if stream.deliver(watch_ids, portion.last, portion.events):
                return
            stream.held = True
        for watch_id in watch_ids:
            watcher = stream.watchers.get(watch_id)
            if watcher is not None and watcher.synced:
                watcher.next_revision = portion.first
                self.make_unsynced(watcher)

    @staticmethod
    def _deliver(watcher: StoreWatcher, revision: int, events: list[bytes]) -> bool:
        stream = watcher.stream
        if stream.held:
            return False
        if stream.deliver((watcher.watch_id,), revision, events):
            watcher.idle = False
            return True
        stream.held = True
        return False

    # -- catching up --------------------------------------------------------------------------------------------------

    def sync_unsynced(self) -> bool:
        """Run one step of the pending work: dispatching, cancelling or catching up.

        Returns:
            Whether more work can be done immediately.
        """
        self._budget.left = STEP_COST
        self.flush()
        self._let_compaction_go_on()
        self._budget.left = max(self._budget.left, STEP_COST // 4)
        if self._chores:
            chore = self._chores.popleft()
            if next(chore, _DONE) is not _DONE:
                self._chores.append(chore)
        elif self._round is not None or self._unsynced or self._cancelled_below != self.store.compact_revision:
            if self._round is None:
                self._round = self._catch_up()
            if next(self._round, _DONE) is _DONE:
                self._round = None
        return bool(self._unsynced or self._chores) or self._round is not None or not self.settled

    def _catch_up(self) -> Generator[None, None, None]:
        """Catch up a batch of unsynced watchers: scan one span of the log for all of them and deliver the events.

        The only state that matters between steps is each watcher's next revision and the set it is in, so any
        interleaving is safe:

        - A cancelled or blocked watcher has left the unsynced set by its turn, or finds its stream blocked then. It
          receives nothing and keeps its next revision.
        - Compaction does not affect a span that is already being read (``RevisionLog.view``). The next span starts only
          if its first revision is retained. Otherwise the watchers end their turn and are cancelled in the next round.
        - If a snapshot replaces the store's state, :meth:`adopted` discards this generator. Watchers that have not had
          their turn stay unsynced.
        - Revisions dispatched in the meantime are read before the next watcher's turn. Otherwise watchers could never
          become synced under continuous writes.
        """
        yield from self._cancel_held()
        chosen = yield from self._choose()
        if not chosen:
            return
        budget = self._budget
        index: WatcherIndex[StoreWatcher] = WatcherIndex()
        for watcher in chosen:
            index.add(watcher)
            budget.left -= WATCHER_COST
            if budget.left <= 0:
                yield
        stretch = _Stretch(index, chosen[0].next_revision)
        for group in index.groups():
            for variant, members in group.watchers.items():
                portions: list[Portion] = []
                composed = 0
                for watcher in sorted(members, key=_next_revision):
                    while True:
                        if budget.left <= 0:
                            yield
                        if stretch.reached < self.announced:
                            yield from self._read_on(stretch)
                        if composed < len(group.records):
                            revisions, records = group.revisions[composed:], group.records[composed:]
                            composed += len(records)
                            for portion in self._composer.portions(revisions, records, variant):
                                if portion is None:
                                    yield
                                else:
                                    append(portions, portion)
                        elif watcher not in self._unsynced or self._bring_to(watcher, stretch.reached, portions):
                            break
            if len(group.records) > LONG:
                yield from self._let_go(group.revisions, group.records)

    def _read_on(self, stretch: _Stretch) -> Generator[None, None, None]:
        """Collect dispatched but unread records for the scan's groups, up to the scan's limit."""
        budget = self._budget
        find = stretch.index.find
        lookup_cost = stretch.index.lookup_cost
        store = self.store
        while stretch.reached < self.announced and stretch.room > 0 and store.compact_revision <= stretch.reached + 1:
            until = self.announced
            for revision, entry in store.log.items(stretch.reached + 1, until + 1):
                for record in entry if isinstance(entry, tuple) else (entry,):
                    if record is None:
                        continue
                    groups = find(key_of(record))
                    for group in groups:
                        group.records.append(record)
                        group.revisions.append(revision)
                    stretch.room -= (1 + len(groups)) * (1 + (len(record) >> 10))
                    budget.left -= lookup_cost + len(groups)
                    if budget.left <= 0:
                        yield
                stretch.reached = revision
                if stretch.room <= 0:
                    break
            else:
                stretch.reached = until

    def _bring_to(self, watcher: StoreWatcher, reached: int, portions: list[Portion]) -> bool:
        """Deliver an unsynced watcher's missing events up to ``reached``, and update its next revision.

        Returns:
            True if the watcher's turn is over, or False if the step's budget ran out first.
        """
        for portion in portions:
            if watcher.next_revision > portion.last:
                continue
            if self._budget.left <= 0:
                return False
            revision = reached if portion is portions[-1] else portion.last
            self._budget.left -= 2 * DELIVERY_COST + (portion.size >> COPIED_SHIFT)
            taken = self._deliver(watcher, revision, portion.since(watcher.next_revision))
            if watcher not in self._unsynced:
                return True  # cancelled by its sink
            if not taken:
                break
            watcher.next_revision = revision + 1
        del self._unsynced[watcher]
        if watcher.stream.held and watcher.next_revision <= reached:
            self._held[watcher] = None
            return True
        watcher.next_revision = max(watcher.next_revision, reached + 1)
        self._budget.left -= WATCHER_COST
        if watcher.next_revision > self.announced:
            self.make_synced(watcher)
        else:
            self._unsynced[watcher] = None  # requeue at the back, for fairness
        return True

    def _choose(self) -> Generator[None, None, list[StoreWatcher]]:
        """Choose the next batch to catch up: the first watcher in the queue and those at a similar revision.

        Watchers whose next revision is compacted are cancelled.
        """
        budget = self._budget
        chosen: list[StoreWatcher] = []
        low = 0
        for watcher in list(islice(self._unsynced, 2 * SYNC_WATCHERS)):
            if budget.left <= 0:
                yield
            budget.left -= 1
            if watcher not in self._unsynced or self._cancel_overtaken(watcher):
                continue
            if watcher.stream.held:
                del self._unsynced[watcher]
                self._held[watcher] = None
            elif not chosen:
                chosen.append(watcher)
                low = watcher.next_revision
            elif low <= watcher.next_revision <= low + SYNC_MATCHES and len(chosen) < SYNC_WATCHERS:
                chosen.append(watcher)
        return chosen

    def _cancel_held(self) -> Generator[None, None, None]:
        """Cancel blocked watchers whose next revision was compacted since the last check."""
        if self._cancelled_below == self.store.compact_revision:
            return
        self._cancelled_below = self.store.compact_revision
        for watcher in list(self._held):
            if self._budget.left <= 0:
                yield
            self._budget.left -= 1
            if watcher in self._held:
                self._cancel_overtaken(watcher)

    def _cancel_overtaken(self, watcher: StoreWatcher) -> bool:
        """Cancel an unsynced watcher if its next revision is compacted. Return whether it was cancelled."""
        compacted = self.store.compact_revision
        if watcher.next_revision >= compacted:
            return False
        self._budget.left -= CONTROL_COST
        self.forget(watcher)
        if watcher.stream.watchers.pop(watcher.watch_id, None) is not None:  # None if the stream is closed
            watcher.stream.sink.cancelled(watcher.watch_id, compacted, "")
        return True

    # -- progress -----------------------------------------------------------------------------------------------------

    def start_ticking(self, stream: WatchStream) -> None:
        """Schedule a stream's periodic progress notifications. Streams are staggered over a tenth of the interval."""
        if not stream.ticking:
            stream.ticking = True
            spread = stream.number % max(1, self.progress_interval_ticks // 10)
            heapq.heappush(self._due, (self._ticks + self.progress_interval_ticks + spread, stream.number))

    def _report_progress(self, stream: WatchStream) -> Generator[None, None, None]:
        """Send progress to each watcher that requested it and has had no event since the last notification."""
        if not self.settled:
            return
        for watcher in list(stream.watchers.values()):
            if self._budget.left <= 0:
                yield
            self._budget.left -= 1
            if not watcher.progress or stream.watchers.get(watcher.watch_id) is not watcher:
                continue
            # During a dispatch it is unknown which watchers are up to date, so wait for the next interval.
            if watcher.idle and watcher.synced and self.settled and watcher.next_revision <= self.announced + 1:
                self._budget.left -= CONTROL_COST
                watcher.stream.sink.progress(watcher.watch_id, self.announced)
            watcher.idle = True

    def tick(self, ticks: int) -> None:
        """Advance the time and send the progress notifications that are due.

        Args:
            ticks: The number of ticks since startup.
        """
        self._ticks = ticks
        due = self._due
        while due and due[0][0] <= ticks:
            _, number = heapq.heappop(due)
            stream = self.streams.get(number)
            if stream is None:
                continue
            self._begin(self._report_progress(stream))
            heapq.heappush(due, (ticks + self.progress_interval_ticks, number))


class _Stretch:
    """A scan of the log, shared by watchers that catch up together.

    Attributes:
        index: The watchers.
        reached: The last revision that has been read completely.
        room: The remaining scan allowance, which keeps other watchers from starving.
    """

    __slots__ = ("index", "reached", "room")

    def __init__(self, index: WatcherIndex[StoreWatcher], first: int) -> None:
        self.index = index
        self.reached = first - 1
        self.room = SYNC_MATCHES


def _next_revision(watcher: StoreWatcher) -> int:
    return watcher.next_revision


def _no_wake() -> None:
    """Do nothing. The default ``wake`` callback."""


_DONE = object()
