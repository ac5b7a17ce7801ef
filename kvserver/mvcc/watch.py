"""WatchableStore: a store and those who watch it.

Every watcher has a next revision (``StoreWatcher.next_revision``): the first revision whose events it has not been
given. A watcher is *synced* when its next revision lies above the revision that was last announced, else *unsynced*.
Synced watchers stand in an index by key and range; :meth:`WatchableStore.flush` announces to them what was written
since the last flush. Unsynced watchers catch up from the revision log, in :meth:`WatchableStore.sync_unsynced`. Both go
in steps that count what they cost (``events.Budget``): one revision may have changed very many keys, and very many
watchers may want the same large events. All work of a step draws on one budget. Say it is 300, a delivery costs 2, and
a put has 400 watchers::

    step 1   compose the event, deliver to about 150; the budget is used up, and waiting requests are served
    step 2   a fresh budget: the next 150
    step 3   the last 100; what is left of the budget goes to the next piece of work

The states of a watcher::

    watch(from now on) ---> synced ----------------------+
                              ^                          | deliver returned False (slow),
            caught up         |                          |
                              |                          v
    watch(from the past) --> unsynced <--- resume ----- held

The watchers of a slow stream are *held* until the stream resumes. A held watcher keeps its next revision only, no
events. When compaction overtakes the next revision of a watcher, the watcher is cancelled with the compact revision.

Guarantees, whatever the path: events of a watcher are in order of revisions, none twice, none missing, a revision is
never split over deliveries, and a progress at revision r means that all events up to r were delivered.

An event is composed once for all watchers of a group that want the same form of it (``events``). Watchers that get the
same events one after the other get the same list object, so that the layer above can encode the list once; the layer
above must not change the list.

What must not live here: messages of the Watch service (the sink's side), time. The caller says when to flush, to sync
and to tick.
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
"""Lists of more records are let go of in steps."""

GROUP_COST, WATCHER_COST, DELIVERY_COST, CONTROL_COST = 4, 2, 2, 20
"""What it costs to turn to a group, to put a watcher into an index, to deliver to it, to tell it something else; see
``Budget``."""


class WatchError(errors.KvError):
    """A watcher was not created; ``message`` is the cancel reason to answer with id -1."""


class EmptyWatchRangeError(WatchError):
    """The end of the range is not behind its start."""

    message = "mvcc: watcher range is empty"


class DuplicateWatchIdError(WatchError):
    """The client chose an id that is in use on the stream."""

    message = "mvcc: duplicate watch ID provided on the WatchStream"


class NegativeStartRevisionError(WatchError):
    """The start revision is negative."""

    message = errors.CompactedError.message


class WatchSink(Protocol):
    """What a stream of watchers delivers to."""

    def deliver(self, watch_ids: Sequence[int], revision: int, events: list[bytes]) -> bool:
        """Take the events of whole revisions, for all of some watchers or for none.

        Args:
            watch_ids: the watchers, one at least.
            revision: all events up to this revision have now been delivered to these watchers.
            events: serialized events, each framed as ``WatchResponse.events``; shared, not to be changed. Several
                may be joined to one piece.

        Returns:
            False if there is no room: nothing was taken, and nothing more comes until ``WatchStream.resume``.
        """

    def cancelled(self, watch_id: int, compact_revision: int, reason: str) -> None:
        """Learn that the server cancelled a watcher."""

    def progress(self, watch_id: int, revision: int) -> None:
        """Learn that everything up to ``revision`` was delivered; id -1 stands for every watcher of the stream."""


class StoreWatcher:
    """One watcher with its range and next revision. Hot: touched at every delivery (benchmark ``watch fan-out``)."""

    __slots__ = ("end", "idle", "key", "next_revision", "progress", "stream", "synced", "variant", "watch_id")

    def __init__(
        self, stream: WatchStream, watch_id: int, key: bytes, end: bytes | None, next_revision: int, variant: int
    ) -> None:
        self.stream = stream
        self.watch_id = watch_id
        self.key = key
        self.end = end
        # The first revision whose events this watcher has not been given. Announcing does not move the next revision
        # of a synced watcher: it counts only while it lies above the last announced revision.
        self.next_revision = next_revision
        self.variant = variant
        self.synced = False
        self.progress = False  # wants periodic progress
        self.idle = True  # got no event since the last periodic progress


def watch_range(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Normalise the range of a watch request: empty key means from the first key on.

    Returns:
        (start, end): ``end`` b"" is the single key, None is unbounded.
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
        """Start a watcher.

        Args:
            key: first key; empty is the first key there can be.
            range_end: end of the range; empty for the single key, ``b"\\0"`` for every key >= ``key``.
            start_revision: first revision to deliver; 0 is the next one.
            watch_id: the client's choice; 0 lets the stream choose.
            filters: ``WatchCreateRequest.NOPUT``, ``NODELETE``: events not wanted.
            prev_kv: whether events carry the version they replaced.
            progress_notify: whether idle times are reported.

        Returns:
            (watch_id, first revision that will be delivered).

        Raises:
            NegativeStartRevisionError, EmptyWatchRangeError, DuplicateWatchIdError: to be answered as a refused
                creation with the error's message.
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
        """End a watcher; False if there is none of this id."""
        watcher = self.watchers.pop(watch_id, None)
        if watcher is None:
            return False
        self._watchable.forget(watcher)
        return True

    def request_progress(self) -> bool:
        """Report the progress of the whole stream, with id -1, if every watcher has been given everything.

        Returns:
            Whether it was reported.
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
        """Note that the sink has room again."""
        if self.held:
            self.held = False
            self._watchable.resumed(self)

    def close(self) -> None:
        """End all watchers of the stream."""
        watchers, self.watchers = self.watchers, {}
        self.held = True  # nothing is delivered from now on
        self._watchable.closed(self, watchers)


class WatchableStore:
    """A store that announces its changes."""

    def __init__(self, store: Store, progress_interval_ticks: int = 6000) -> None:
        """Watch over a store.

        Args:
            store: the store; written to directly, whoever writes calls :meth:`flush` afterwards.
            progress_interval_ticks: ticks between the progress reports of a stream (ten minutes of 100 ms ticks).
        """
        self.store = store
        self.announced = store.revision
        """Up to here synced watchers have been told, or are being told while ``_announcing``."""
        self._announced_before = store.revision
        """Up to here they have been told, whatever is being announced."""
        self._announcing: Generator[None, None, None] | None = None
        self._round: Generator[None, None, None] | None = None
        """Unsynced watchers that catch up together."""
        self._chores: deque[Generator[None, None, None]] = deque()
        """What was begun for a stream with very many watchers."""
        self._budget = Budget()
        self._composer = Composer(store, self._budget)
        self.streams: dict[int, WatchStream] = {}
        self.progress_interval_ticks = progress_interval_ticks
        self.wake: Callable[[], None] = _no_wake
        """Called when there is something for :meth:`sync_unsynced` that no flush or sync brought about."""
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
        """Watchers of all streams."""
        return self._synced.count + len(self._unsynced) + len(self._held)

    @property
    def unsynced_count(self) -> int:
        """Watchers that are behind."""
        return len(self._unsynced) + len(self._held)

    @property
    def has_work(self) -> bool:
        """Whether :meth:`sync_unsynced` has something to do."""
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

    # -- the sets -----------------------------------------------------------------------------------------------------

    def make_synced(self, watcher: StoreWatcher) -> None:
        """Let a watcher get what is announced from now on."""
        watcher.synced = True
        self._synced.add(watcher)

    def make_unsynced(self, watcher: StoreWatcher) -> None:
        """Let a watcher catch up from the log."""
        if watcher.synced:
            watcher.synced = False
            self._synced.remove(watcher)
        (self._held if watcher.stream.held else self._unsynced)[watcher] = None

    def forget(self, watcher: StoreWatcher) -> None:
        """Drop a watcher."""
        if watcher.synced:
            watcher.synced = False
            self._synced.remove(watcher)
        else:
            self._unsynced.pop(watcher, None)
            self._held.pop(watcher, None)

    def resumed(self, stream: WatchStream) -> None:
        """Take note that a stream has room again: its watchers catch up."""
        self._begin(self._return(stream))
        self.wake()

    def _return(self, stream: WatchStream) -> Generator[None, None, None]:
        for watcher in list(stream.watchers.values()):
            if self._budget.left <= 0:
                yield
            if stream.held:
                return  # again; who is left returns the next time
            self._budget.left -= 1
            if watcher in self._held:
                del self._held[watcher]
                self._unsynced[watcher] = None

    def closed(self, stream: WatchStream, watchers: dict[int, StoreWatcher]) -> None:
        """Take note that a stream has ended; its watchers are forgotten."""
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
        """Do the first step of some work, which is nearly always all of it; :meth:`sync_unsynced` does the others."""
        left, self._budget.left = self._budget.left, STEP_COST // 4
        if next(chore, _DONE) is not _DONE:
            self._chores.append(chore)
        self._budget.left = left  # a sink may end its stream within a step

    def adopted(self) -> None:
        """Take note that the store took over the state of a snapshot: everybody catches up from its log."""
        self._round = None
        self._pin = None  # it went with the former state
        self._composer.pinned_revision = None
        told, self.announced = self.announced, self.store.revision
        self._announced_before = told
        self._announcing = self._fall_behind(self._announcing, told)
        self.flush()

    def _fall_behind(self, announcing: Generator[None, None, None] | None, told: int) -> Generator[None, None, None]:
        """End what was being announced, then let the synced watchers catch up from what they have been told.

        Who becomes synced meanwhile needs nothing of this: its next revision lies behind the snapshot.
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

    # -- announcing ---------------------------------------------------------------------------------------------------

    @property
    def settled(self) -> bool:
        """Whether the synced watchers have been told everything."""
        return self._announcing is None and self.announced == self.store.revision

    def _keep_unannounced(self) -> None:
        """Announce what a compaction may remove; what takes more than a few steps is kept until then."""
        for _ in range(3):
            self.flush()
        if not self.settled and self._pin is None:
            kept = self.announced if self._announcing is None else self._announced_before
            kept = max(kept, self.store.compact_revision)
            self._pin = self.store.pin(kept)
            self._composer.pinned_revision = kept

    def _let_compaction_go_on(self) -> None:
        """Release what was kept, once it has been announced."""
        if self._pin is not None and self._announcing is None and self.announced >= self.store.compact_revision:
            self.store.unpin(self._pin)
            self._pin = None
            self._composer.pinned_revision = None

    def flush(self) -> None:
        """Announce what was written since the last flush to the synced watchers, as far as one step goes.

        Hot: one call a client write (benchmark ``put``).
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
                last = revision - 1  # it gets a flush of its own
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
        """Announce a revision with very many changes: who watches them is found a slice a step."""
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
        """Deliver what groups collected.

        Between two steps watchers may come and go. Who comes is not owed anything of this: its next revision is a later
        one. Who goes, or turns out to be slow, is not synced any more, which is looked at before each delivery.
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
                    if len(watchers) * each < budget.left:  # nearly always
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
        """Empty long lists: letting go of very many records at once would hold the loop."""
        while records:
            del revisions[-LONG:], records[-LONG:]
            yield

    def _announce_to(self, watchers: list[StoreWatcher], portion: Portion) -> None:
        """Deliver to watchers of one group and variant, to those of one stream together.

        Hot: one pass of the loop a watcher (benchmark ``watch fan-out``).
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
                continue  # it was ended while others were told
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
        """Deliver to watchers of one stream; if it is slow, they have to catch up later."""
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
        """Do one step of what is left: announcing, cancelling, catching up.

        Returns:
            Whether there is more that can be done now.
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
        """Let some of the unsynced watchers catch up together: read one stretch of the log for them, and deliver it.

        All that counts between two steps is the next revision of each watcher, and in which set it stands. So the steps
        hold whatever happens between them:

        - A watcher that ended, or whose stream is held, is not in the set of the unsynced any more when its turn comes,
          or finds its stream held then. It gets nothing, and its next revision stays.
        - What a compaction removes is still there for a stretch whose reading has begun (``RevisionLog.view``).
          The next stretch begins only if its first revision is kept. Else the watchers end their turn, and are
          cancelled in the next one.
        - If the store takes over the state of a snapshot, :meth:`adopted` drops these steps. Whoever had no turn yet is
          still unsynced.
        - What is announced meanwhile is read, too, before the next watcher has its turn: otherwise watchers could never
          become synced while others write.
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
        """Collect for the groups of a stretch what was announced and not read yet, as far as the stretch may go."""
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
        """Deliver to an unsynced watcher what it lacks of events up to a revision, and note how far it has come.

        Returns:
            Whether its turn is over; False if the step is.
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
                return True  # its sink ended it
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
            self._unsynced[watcher] = None  # behind the others: all get their turn
        return True

    def _choose(self) -> Generator[None, None, list[StoreWatcher]]:
        """Choose watchers that catch up together: the first in turn, and those about as far behind.

        Those whose next revision is compacted are cancelled.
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
        """Cancel those watchers of slow streams that a compaction has overtaken since the last time."""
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
        """Cancel an unsynced watcher if its next revision is compacted; return whether it is."""
        compacted = self.store.compact_revision
        if watcher.next_revision >= compacted:
            return False
        self._budget.left -= CONTROL_COST
        self.forget(watcher)
        if watcher.stream.watchers.pop(watcher.watch_id, None) is not None:  # else the stream has ended
            watcher.stream.sink.cancelled(watcher.watch_id, compacted, "")
        return True

    # -- progress -----------------------------------------------------------------------------------------------------

    def start_ticking(self, stream: WatchStream) -> None:
        """Schedule the periodic progress of a stream; streams are spread over a tenth of the interval."""
        if not stream.ticking:
            stream.ticking = True
            spread = stream.number % max(1, self.progress_interval_ticks // 10)
            heapq.heappush(self._due, (self._ticks + self.progress_interval_ticks + spread, stream.number))

    def _report_progress(self, stream: WatchStream) -> Generator[None, None, None]:
        """Report the progress of each watcher that asked for it and had no event since the last report."""
        if not self.settled:
            return
        for watcher in list(stream.watchers.values()):
            if self._budget.left <= 0:
                yield
            self._budget.left -= 1
            if not watcher.progress or stream.watchers.get(watcher.watch_id) is not watcher:
                continue
            # While something is announced nobody knows who has been told: the next report will do.
            if watcher.idle and watcher.synced and self.settled and watcher.next_revision <= self.announced + 1:
                self._budget.left -= CONTROL_COST
                watcher.stream.sink.progress(watcher.watch_id, self.announced)
            watcher.idle = True

    def tick(self, ticks: int) -> None:
        """Let time pass: report progress on the streams that are due.

        Args:
            ticks: ticks since the start.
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
    """A stretch of the log that is read for watchers that catch up together.

    Attributes:
        index: the watchers.
        reached: up to this revision all has been read.
        room: how much more may be read: the others want their turn, too.
    """

    __slots__ = ("index", "reached", "room")

    def __init__(self, index: WatcherIndex[StoreWatcher], first: int) -> None:
        self.index = index
        self.reached = first - 1
        self.room = SYNC_MATCHES


def _next_revision(watcher: StoreWatcher) -> int:
    return watcher.next_revision


def _no_wake() -> None:
    """Nobody is to be woken."""


_DONE = object()
