"""Watch streams: creation, delivery, slow streams, catching up, compaction, progress."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import pytest

from kvserver.mvcc import Store, WatchableStore, WatchStream, events
from kvserver.mvcc import watch as watch_module
from kvserver.mvcc.ranges import run
from kvserver.mvcc.watch import DuplicateWatchIdError, EmptyWatchRangeError, NegativeStartRevisionError
from kvserver.proto.kv_pb2 import Event
from kvserver.proto.rpc_pb2 import WatchCreateRequest, WatchResponse
from tests.kvserver.mvcc.sinks import Sink


class World:
    """A store, one stream, and what it got."""

    def __init__(self) -> None:
        self.store = Store()
        self.watchable = WatchableStore(self.store, progress_interval_ticks=100)
        self.sink = Sink()
        self.stream: WatchStream = self.watchable.new_stream(self.sink)
        self.woken = 0
        self.watchable.wake = self.wake

    def wake(self) -> None:
        self.woken += 1

    def put(self, *keys: bytes) -> None:
        for key in keys:
            self.store.put(key, b"v%d" % self.store.revision)

    def settle(self) -> None:
        self.watchable.flush()
        while self.watchable.sync_unsynced():
            pass


@pytest.fixture
def world() -> World:
    return World()


# -- creation ---------------------------------------------------------------------------------------------------------


def test_watch_ids_are_assigned_by_the_stream_or_the_client_and_never_duplicated(world: World) -> None:
    watch = world.stream.watch
    assert watch(b"k") == (0, 2)
    assert watch(b"k", watch_id=2) == (2, 2)
    assert watch(b"k")[0] == 1
    assert watch(b"k")[0] == 3
    with pytest.raises(DuplicateWatchIdError, match="mvcc: duplicate watch ID provided on the WatchStream"):
        watch(b"k", watch_id=3)
    assert world.stream.cancel(3)
    assert not world.stream.cancel(3)
    assert watch(b"k", watch_id=3)[0] == 3
    other = world.watchable.new_stream(Sink())
    assert other.watch(b"k")[0] == 0
    assert world.watchable.watcher_count == 5


def test_watch_rejects_a_negative_start_revision_and_an_empty_range(world: World) -> None:
    with pytest.raises(NegativeStartRevisionError, match="etcdserver: mvcc: required revision has been compacted"):
        world.stream.watch(b"k", start_revision=-1)
    for end in (b"k", b"a"):
        with pytest.raises(EmptyWatchRangeError, match="mvcc: watcher range is empty"):
            world.stream.watch(b"k", end)
    assert world.stream.watchers == {}


def test_watch_treats_an_empty_key_as_the_smallest_key(world: World) -> None:
    world.stream.watch(b"")
    world.stream.watch(b"", b"\0")
    world.put(b"\0", b"a")
    world.settle()
    assert world.sink.revisions(0) == [2]
    assert world.sink.revisions(1) == [2, 3]


# -- delivery ---------------------------------------------------------------------------------------------------------


def test_watch_matches_a_single_key_a_range_or_a_prefix(world: World) -> None:
    for key, end in ((b"b", b""), (b"b", b"d"), (b"b", b"\0"), (b"b", b"c")):
        world.stream.watch(key, end)
    world.put(b"a", b"b", b"bb", b"c", b"d")
    world.settle()
    assert [world.sink.revisions(watch_id) for watch_id in range(4)] == [[3], [3, 4, 5], [3, 4, 5, 6], [3, 4]]


def test_watch_delivers_the_events_of_a_txn_in_one_response(world: World) -> None:
    world.stream.watch(b"a", b"z")
    with world.store.txn():
        world.put(b"a", b"b")
        world.store.delete_range(b"a")
        world.put(b"zz")
    world.watchable.flush()
    ((revision, events),) = world.sink.deliveries[0]
    assert revision == 2
    assert [(event.type, event.kv.key) for event in events] == [
        (Event.PUT, b"a"),
        (Event.PUT, b"b"),
        (Event.DELETE, b"a"),
    ]


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("prev_kv", [False, True])
def test_large_watch_responses_are_split_between_revisions_only(
    world: World, monkeypatch: pytest.MonkeyPatch, is_late: bool, prev_kv: bool
) -> None:
    monkeypatch.setattr(events, "RESPONSE_BYTES_MAX", 1000)
    if not is_late:
        world.stream.watch(b"a", b"z", prev_kv=prev_kv)
    for size in (300, 300, 300, 1500, 10, 10, 800):
        with world.store.txn():
            world.store.put(b"a", b"v" * size)
            world.store.put(b"b", b"")
    world.put(b"zz")
    world.settle()
    if is_late:
        world.stream.watch(b"a", b"z", start_revision=2, prev_kv=prev_kv)
    world.settle()
    deliveries = world.sink.deliveries[0]
    revisions = [[event.kv.mod_revision for event in events] for _, events in deliveries]
    assert [revision for group in revisions for revision in group] == [r for r in range(2, 9) for _ in range(2)]
    assert all(set(a).isdisjoint(b) for a, b in pairwise(revisions))
    sizes = [WatchResponse(events=events).ByteSize() for _, events in deliveries]
    assert all(size <= 1000 or len(set(group)) == 1 for size, group in zip(sizes, revisions, strict=True))
    assert 2 < len(sizes) < 7
    assert [revision for revision, _ in deliveries] == [group[-1] for group in revisions[:-1]] + [9 if is_late else 8]


def test_slow_watch_stream_resumes_between_batches_of_large_events(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "RESPONSE_BYTES_MAX", 100)
    for _ in range(5):
        world.store.put(b"k", b"v" * 90)
    world.settle()
    world.sink.room = 2
    world.stream.watch(b"k", start_revision=2)
    world.settle()
    assert world.sink.revisions(0) == [2, 3]
    world.sink.room = None
    world.stream.resume()
    world.settle()
    assert world.sink.revisions(0) == [2, 3, 4, 5, 6]


def test_watch_delete_event_holds_only_key_and_mod_revision(world: World) -> None:
    world.put(b"a")
    world.stream.watch(b"a")
    world.store.delete_range(b"a")
    world.settle()
    (event,) = world.sink.events(0)
    assert event == Event(type=Event.DELETE, kv={"key": b"a", "mod_revision": 3})  # type: ignore[arg-type]


def test_noput_and_nodelete_filters_drop_events(world: World) -> None:
    world.stream.watch(b"a", filters=(WatchCreateRequest.NOPUT,))
    world.stream.watch(b"a", filters=(WatchCreateRequest.NODELETE,))
    world.stream.watch(b"a", filters=(WatchCreateRequest.NOPUT, WatchCreateRequest.NODELETE))
    for _ in range(2):
        world.put(b"a")
        world.watchable.flush()
        world.store.delete_range(b"a")
        world.watchable.flush()
    assert world.sink.revisions(0) == [3, 5]
    assert world.sink.revisions(1) == [2, 4]
    assert world.sink.revisions(2) == []


def test_watch_prev_kv_is_absent_on_create_and_when_compacted(world: World) -> None:
    world.put(b"a", b"a")
    world.store.delete_range(b"a")
    world.put(b"a")
    run(world.store.compact(4))
    world.stream.watch(b"a", prev_kv=True)
    world.stream.watch(b"a", start_revision=4, prev_kv=True)
    world.put(b"a")
    world.settle()
    assert [event.prev_kv.mod_revision for event in world.sink.events(0)] == [5]
    assert [(event.kv.mod_revision, event.prev_kv.mod_revision) for event in world.sink.events(1)] == [
        (4, 0),
        (5, 0),
        (6, 5),
    ]


def test_event_for_many_watchers_of_one_key_is_built_once_and_delivered_once_per_stream() -> None:
    taken: list[list[bytes]] = []
    told: list[Sequence[int]] = []

    class Keeping(Sink):
        def deliver(self, watch_ids: Sequence[int], revision: int, events: list[bytes]) -> bool:
            taken.append(events)
            told.append(watch_ids)
            return True

    watchable = WatchableStore(Store())
    for _ in range(3):
        stream = watchable.new_stream(Keeping())
        for _ in range(2):
            stream.watch(b"a")
    watchable.store.put(b"a", b"")
    watchable.flush()
    assert len(taken) == 3
    assert taken[0] is taken[1] is taken[2]
    assert told == [[0, 1]] * 3


def test_watch_from_a_future_revision_delivers_no_earlier_events(world: World) -> None:
    world.stream.watch(b"a", start_revision=4)
    world.put(b"a", b"a")
    world.watchable.flush()
    world.put(b"a", b"a")
    world.watchable.flush()
    assert world.sink.revisions(0) == [4, 5]


def test_new_watcher_skips_earlier_unflushed_events(world: World) -> None:
    world.stream.watch(b"a")
    world.put(b"a")
    assert world.stream.watch(b"a") == (1, 3)
    world.put(b"a")
    world.settle()
    assert world.sink.revisions(0) == [2, 3]
    assert world.sink.revisions(1) == [3]


def test_event_for_many_watchers_is_delivered_over_several_flushes(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_module, "STEP_COST", 10 * watch_module.DELIVERY_COST)
    for _ in range(35):
        world.stream.watch(b"a")
    world.put(b"a")
    world.watchable.flush()
    told = len(world.sink.deliveries)
    assert 0 < told <= 10
    assert not world.stream.request_progress()
    assert told < len(world.sink.deliveries) <= 20
    world.put(b"a")
    world.stream.cancel(30)
    assert world.stream.watch(b"a", start_revision=2, watch_id=99) == (99, 2)
    world.settle()
    assert all(world.sink.revisions(watch_id) == [2, 3] for watch_id in (*range(30), *range(31, 35), 99))
    assert world.sink.revisions(30) == []
    assert world.stream.request_progress()


# -- catching up ------------------------------------------------------------------------------------------------------


def test_historical_watch_catches_up_without_gaps_or_duplicates(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_module, "SYNC_MATCHES", 10)
    for number in range(50):
        world.put(b"a" if number % 2 else b"b")
    world.watchable.flush()
    world.stream.watch(b"a", start_revision=5)
    world.stream.watch(b"a", b"z", start_revision=40)
    assert world.woken == 2
    assert world.watchable.unsynced_count == 2
    steps = 0
    while world.watchable.sync_unsynced():
        steps += 1
        world.put(b"a")
    assert steps >= 5
    assert world.watchable.unsynced_count == 0
    world.settle()
    last = world.store.revision
    assert world.sink.revisions(0) == [r for r in range(5, last + 1) if r > 51 or r % 2]
    assert world.sink.revisions(1) == list(range(40, last + 1))


def test_watch_may_start_at_the_compact_revision(world: World) -> None:
    world.put(b"a", b"a")
    world.store.delete_range(b"a")
    run(world.store.compact(4))
    world.stream.watch(b"a", start_revision=4)
    world.settle()
    assert [event.type for event in world.sink.events(0)] == [Event.DELETE]
    assert world.sink.cancellations == []


def test_watcher_starting_below_the_compact_revision_is_cancelled(world: World) -> None:
    world.put(b"a", b"a", b"a")
    world.store.compact(4)
    assert world.stream.watch(b"a", start_revision=3) == (0, 3)
    world.settle()
    assert world.sink.cancellations == [(0, 4, "")]
    assert world.sink.deliveries == {}
    assert not world.stream.cancel(0)
    assert world.watchable.watcher_count == 0


# -- slow streams -----------------------------------------------------------------------------------------------------


def test_slow_watch_stream_gets_all_missed_events_after_it_resumes(world: World) -> None:
    fast = Sink()
    world.watchable.new_stream(fast).watch(b"a")
    world.stream.watch(b"a")
    world.stream.watch(b"b")
    world.sink.full = True
    for _ in range(5):
        world.put(b"a", b"b")
        world.settle()
    assert world.sink.refused == 1, "a full sink is asked once until it resumes"
    assert not world.watchable.sync_unsynced(), "there is nothing to do for a held stream"
    assert fast.revisions(0) == [2, 4, 6, 8, 10]
    world.sink.full = False
    world.stream.resume()
    assert world.woken == 1
    world.settle()
    assert world.sink.revisions(0) == [2, 4, 6, 8, 10]
    assert world.sink.revisions(1) == [3, 5, 7, 9, 11]
    assert world.watchable.unsynced_count == 0
    world.put(b"a")
    world.settle()
    assert world.sink.revisions(0)[-1] == 12


def test_slow_watcher_overtaken_by_compaction_is_cancelled(world: World) -> None:
    world.stream.watch(b"a")
    world.stream.watch(b"x")
    world.sink.full = True
    world.put(b"a", b"a", b"a")
    world.settle()
    run(world.store.compact(4))
    world.settle()
    assert world.sink.cancellations == [(0, 4, "")]
    assert list(world.stream.watchers) == [1]


def test_synced_watcher_gets_all_events_despite_a_compaction(world: World) -> None:
    world.stream.watch(b"a")
    world.put(b"a", b"a", b"a")
    run(world.store.compact(4))
    assert world.sink.revisions(0) == [2, 3, 4]


# -- progress ---------------------------------------------------------------------------------------------------------


def test_progress_request_is_reported_once_per_stream_when_all_watchers_are_synced(world: World) -> None:
    assert world.stream.request_progress()
    assert world.sink.reports == [(-1, 1)]
    world.put(b"a", b"a")
    world.watchable.flush()
    world.stream.watch(b"a")
    world.stream.watch(b"a", start_revision=2)
    assert not world.stream.request_progress()
    world.settle()
    assert world.stream.request_progress()
    assert world.sink.reports == [(-1, 1), (-1, 3)]
    world.stream.watch(b"a", start_revision=9)
    assert not world.stream.request_progress(), "nothing is known of revisions that do not exist yet"


def test_periodic_progress_notification_goes_only_to_idle_watchers_that_asked(world: World) -> None:
    world.stream.watch(b"a", progress_notify=True)
    world.stream.watch(b"b")
    world.stream.watch(b"c", progress_notify=True)
    for tick in range(1, 100):
        world.watchable.tick(tick)
    assert world.sink.reports == []
    world.put(b"a")
    world.watchable.flush()
    world.watchable.tick(100)
    assert world.sink.reports == [(2, 2)], "whoever got an event needs no report"
    for tick in range(101, 201):
        world.watchable.tick(tick)
    assert world.sink.reports == [(2, 2), (0, 2), (2, 2)]


# -- closing ----------------------------------------------------------------------------------------------------------


def test_closed_watch_stream_gets_no_events_or_progress_notifications(world: World) -> None:
    world.stream.watch(b"a", progress_notify=True)
    world.stream.watch(b"a", start_revision=1)
    world.stream.close()
    world.put(b"a")
    world.settle()
    world.watchable.tick(1000)
    assert world.sink.deliveries == {}
    assert world.sink.reports == []
    assert world.watchable.watcher_count == 0
    assert world.watchable.streams == {}


def test_watcher_misses_no_event_when_the_store_installs_a_snapshot(world: World) -> None:
    other = Store()
    for _ in range(10):
        other.put(b"a", b"")
    world.stream.watch(b"a")
    world.put(b"a")
    world.watchable.flush()
    run(other.compact(3))
    world.store.adopt(Store.restore(other.snapshot()))
    world.watchable.adopted()
    world.settle()
    assert world.sink.revisions(0) == list(range(2, 12))
    world.put(b"a")
    world.settle()
    assert world.sink.revisions(0)[-1] == 12


@pytest.mark.parametrize("end", [b"", b"b"])
@pytest.mark.parametrize("change", [None, "put", "delete"])
def test_watch_from_the_past_needs_catching_up_only_if_its_keys_have_changed(change: str | None, end: bytes) -> None:
    store = Store()
    watchable, sink = WatchableStore(store), Sink()
    store.put(b"a", b"1")
    store.put(b"a-deleted", b"1")
    store.delete(b"a-deleted")
    start = store.revision + 1
    if change == "put":
        store.put(b"a", b"2")
    elif change == "delete":
        store.delete(b"a")
    store.put(b"b", b"1")
    watchable.flush()
    watch_id, _ = watchable.new_stream(sink).watch(b"a", end, start)
    assert watchable.unsynced_count == (change is not None)
    store.put(b"a", b"3")
    while watchable.sync_unsynced():
        pass
    assert sink.revisions(watch_id) == ([start, store.revision] if change else [store.revision])


def test_old_watch_gets_the_records_that_follow_a_gap_in_a_txn(world: World) -> None:
    with world.store.txn():
        world.put(b"a", b"b")
    world.put(b"a")
    # A log that was restored from a backup can lack a txn's first records.
    world.store.log.seal()
    world.store.log.replace(2, (None, world.store.get(b"b")))
    world.settle()
    world.stream.watch(b"a", b"\0", 2)
    world.settle()
    assert [event.kv.key for event in world.sink.events(0)] == [b"b", b"a"]


def test_watcher_that_misses_only_the_last_revision_is_not_served_until_its_stream_resumes(world: World) -> None:
    world.put(b"k")
    world.settle()
    world.sink.full = True
    world.stream.watch(b"k", start_revision=world.store.revision)
    world.settle()
    assert (world.sink.refused, world.watchable.unsynced_count, world.watchable.has_work) == (1, 1, False)
    world.sink.full = False
    world.stream.resume()
    world.settle()
    assert world.sink.revisions(0) == [2]


@pytest.mark.parametrize("cause", ["write", "old watch", "compaction"])
def test_store_reports_work_until_it_is_settled(world: World, cause: str) -> None:
    world.stream.watch(b"k")
    world.put(b"k", b"k")
    world.settle()
    assert not world.watchable.has_work
    if cause == "write":
        world.put(b"k")
    elif cause == "old watch":
        world.stream.watch(b"k", start_revision=2)
    else:
        run(world.store.compact(3))
    assert world.watchable.has_work
    world.settle()
    assert not world.watchable.has_work


def test_watchers_at_the_same_revision_share_one_list_of_events() -> None:
    batch = events.EventBatch([2, 3, 4], [b"two", b"three", b"four"], 12)
    assert batch.since(3) is batch.since(3) == [b"threefour"]
    assert batch.since(4) == [b"four"]
