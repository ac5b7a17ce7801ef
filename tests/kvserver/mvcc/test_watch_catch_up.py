"""Watchers that catch up in small steps, whatever happens between two of them."""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass

import pytest

from kvserver.mvcc import Store, WatchableStore, WatchStream, events
from kvserver.mvcc import watch as watch_module
from kvserver.mvcc.ranges import run
from kvserver.proto.kv_pb2 import Event
from tests.kvserver.mvcc.reference_model import ReferenceModel, holds
from tests.kvserver.mvcc.sinks import Sink

KEYS = [b"a", b"aa", b"b", b"c", b"d"]


@pytest.fixture(autouse=True)
def _small_steps() -> Iterator[None]:
    """Make every step, stretch and answer so small that a handful of events takes many."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watch_module, "STEP_COST", 8)
        patch.setattr(watch_module, "FLUSH_MATCHES_MAX", 3)
        patch.setattr(watch_module, "SYNC_MATCHES", 20)
        patch.setattr(watch_module, "SYNC_WATCHERS", 4)
        patch.setattr(events, "RESPONSE_BYTES_MAX", 150)
        yield


@dataclass
class Watch:
    """What a watcher asked for."""

    sink: Sink
    stream: WatchStream
    watch_id: int
    key: bytes
    end: bytes
    first: int
    prev_kv: bool


class World:
    """A store with watchers, another member that may be ahead, and all that ever happened."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.twin = ReferenceModel()
        self.store = Store()
        self.other = Store()
        self.watchable = WatchableStore(self.store)
        self.streams: list[tuple[WatchStream, Sink]] = []
        self.watches: list[Watch] = []
        self.jobs: list[Generator[None, None, None]] = []
        for _ in range(3):
            self.open()

    def open(self) -> None:
        """Open a stream."""
        sink = Sink()
        self.streams.append((self.watchable.new_stream(sink), sink))

    # -- actions ------------------------------------------------------------------------------------------------------

    def write(self, stores: tuple[Store, ...] = ()) -> None:
        """Write a few keys as one txn."""
        stores = stores or (self.store, self.other)
        self.twin.begin()
        for store in stores:
            store.begin()
        for key in self.rng.sample(KEYS, self.rng.choice((1, 1, 1, 2, 5))):
            if self.rng.random() < 0.25:
                end = self.rng.choice((b"", b"\0"))
                self.twin.delete(key, end)
                for store in stores:
                    store.delete_range(key, end)
            else:
                value = b"v" * self.rng.choice((0, 1, 60))
                self.twin.put(key, value, 0)
                for store in stores:
                    store.put(key, value)
        self.twin.end()
        for store in stores:
            store.end()

    def watch(self) -> None:
        """Start a watcher, in the past more often than not."""
        stream, sink = self.rng.choice(self.streams)
        key = self.rng.choice(KEYS)
        end = self.rng.choice((b"", b"", b"\0", b"z"))
        start = max(1, self.store.revision - self.rng.randrange(-2, 60))
        prev_kv = self.rng.random() < 0.3
        watch_id, first = stream.watch(key, end, start, prev_kv=prev_kv)
        self.watches.append(Watch(sink, stream, watch_id, key, end, first, prev_kv))

    def cancel(self) -> None:
        """End a watcher."""
        if self.watches:
            gone = self.watches.pop(self.rng.randrange(len(self.watches)))
            gone.stream.cancel(gone.watch_id)
            self.check(gone)

    def close(self) -> None:
        """End a stream, and open another one."""
        stream, sink = self.streams.pop(self.rng.randrange(len(self.streams)))
        stream.close()
        taken = {watch_id: len(deliveries) for watch_id, deliveries in sink.deliveries.items()}
        self.watches = [watch for watch in self.watches if watch.stream is not stream]
        self.step()
        assert taken == {watch_id: len(deliveries) for watch_id, deliveries in sink.deliveries.items()}
        self.open()

    def hold(self) -> None:
        """Let a client read slowly."""
        self.rng.choice(self.streams)[1].room = self.rng.randrange(3)

    def resume(self) -> None:
        """Let a client read on."""
        stream, sink = self.rng.choice(self.streams)
        sink.room = None
        stream.resume()

    def compact(self) -> None:
        """Compact, and remove some of what is not needed any more."""
        revision = self.store.revision - self.rng.randrange(30)
        if revision > max(self.twin.compacted, 1):
            self.twin.compacted = revision
            self.jobs.append(self.store.compact(revision))
            run(self.other.compact(revision))

    def remove(self) -> None:
        """Do some of the removing, most often as far as it goes."""
        for _ in range(self.rng.choice((1, 50, 50))):
            if self.jobs and next(self.jobs[0], self) is self:
                self.jobs.pop(0)

    def adopt(self) -> None:
        """Let the store take over the state of the other member, which is ahead."""
        for _ in range(self.rng.randrange(1, 10)):
            self.write((self.other,))
        if self.rng.random() < 0.5:
            self.twin.compacted = max(self.twin.compacted, self.other.revision - self.rng.randrange(12))
            if self.twin.compacted > self.other.compact_revision:
                run(self.other.compact(self.twin.compacted))
        self.store.adopt(Store.restore(self.other.snapshot()))
        self.watchable.adopted()
        self.jobs.clear()

    def step(self) -> None:
        """Do one step of announcing and catching up."""
        self.watchable.sync_unsynced()

    def progress(self) -> None:
        """Ask a stream how far it is: it must have delivered everything up to there."""
        stream, sink = self.rng.choice(self.streams)
        if stream.request_progress():
            for watch in self.watches:
                if watch.stream is stream and watch.watch_id in stream.watchers:
                    self.check(watch, sink.reports[-1][1])

    # -- invariants ---------------------------------------------------------------------------------------------------

    def check(self, watch: Watch, revision: int = 0) -> None:
        """Check that a watcher got all events up to a revision, and up to the last that it was told of; no others."""
        deliveries = watch.sink.deliveries.get(watch.watch_id, [])
        last = 0
        for told, delivered in deliveries:
            assert delivered[0].kv.mod_revision > last, "a revision was split, or told twice"
            last = told
        got = [event for _, delivered in deliveries for event in delivered]
        wanted = self.twin.events(watch.key, watch.end, watch.first, max(last, revision), watch.prev_kv)
        assert [_without_previous(event) for event in got] == [_without_previous(event) for event in wanted]
        for have, want in zip(got, wanted, strict=True):
            assert have == want or (not have.HasField("prev_kv") and want.kv.mod_revision - 1 < self.twin.compacted), (
                "only what was compacted may be missing"
            )

    def settle(self) -> None:
        """Let everybody read, and check that all have everything, or were told that they cannot have it."""
        for stream, sink in self.streams:
            sink.room = None
            stream.resume()
        while self.watchable.sync_unsynced():
            pass
        for watch in self.watches:
            if any(watch_id == watch.watch_id for watch_id, _, _ in watch.sink.cancellations):
                self.check(watch)
            else:
                assert watch.watch_id in watch.stream.watchers
                self.check(watch, self.store.revision)
        assert self.watchable.unsynced_count == 0


def _without_previous(event: Event) -> Event:
    return Event(type=event.type, kv=event.kv)


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.slow
def test_watchers_get_every_event_under_random_interleavings(seed: int) -> None:
    world = World(seed)
    often = [world.write, world.step, world.step, world.step, world.watch]
    seldom = [world.cancel, world.hold, world.resume, world.compact, world.remove, world.remove, world.progress]
    rarely = [world.close, world.adopt]
    for _ in range(400):
        chance = world.rng.random()
        happening: Callable[[], None] = world.rng.choice(often if chance < 0.8 else seldom if chance < 0.98 else rarely)
        happening()
        if world.watches:
            world.check(world.rng.choice(world.watches))
    world.settle()


# -- single events, injected after each step --------------------------------------------------------------------------


class LaggingWatchers:
    """Ten watchers on two streams that catch up with sixty revisions, stopped after some steps."""

    def __init__(self, steps: int) -> None:
        self.store = Store()
        for number in range(60):
            self.store.put(KEYS[number % 5], b"v" * 20)
        self.watchable = WatchableStore(self.store)
        self.sinks = [Sink(), Sink()]
        self.streams = [self.watchable.new_stream(sink) for sink in self.sinks]
        for number in range(10):
            self.streams[number % 2].watch(b"a", b"c", 2 + number)
        for _ in range(steps):
            self.watchable.sync_unsynced()

    def settle(self) -> None:
        """Take all steps that are left."""
        while self.watchable.sync_unsynced():
            pass

    def expected(self, watch_id: int, which: int, last: int = 61) -> list[int]:
        """Return the revisions that a watcher has to get."""
        return [revision for revision in range(2 + 2 * watch_id + which, last + 1) if (revision - 2) % 5 < 3]


STEPS = range(0, 250, 11)


def test_lagging_watchers_catch_up_on_all_events_in_a_bounded_number_of_small_steps() -> None:
    lagging = LaggingWatchers(0)
    steps = 1
    while lagging.watchable.sync_unsynced():
        steps += 1
    assert 100 < steps < STEPS.stop
    for which, sink in enumerate(lagging.sinks):
        assert all(sink.revisions(watch_id) == lagging.expected(watch_id, which) for watch_id in range(5))


@pytest.mark.parametrize("steps", STEPS)
def test_cancelling_a_watcher_during_catch_up_does_not_affect_other_watchers(steps: int) -> None:
    lagging = LaggingWatchers(steps)
    got = lagging.sinks[0].revisions(2)
    lagging.streams[0].cancel(2)
    lagging.settle()
    assert lagging.sinks[0].revisions(2) == got
    assert all(lagging.sinks[0].revisions(watch_id) == lagging.expected(watch_id, 0) for watch_id in (0, 1, 3, 4))
    assert lagging.watchable.watcher_count == 9


@pytest.mark.parametrize("steps", STEPS)
def test_closing_a_watch_stream_during_catch_up_affects_only_its_watchers(steps: int) -> None:
    lagging = LaggingWatchers(steps)
    got = [lagging.sinks[0].revisions(watch_id) for watch_id in range(5)]
    lagging.streams[0].close()
    lagging.settle()
    assert [lagging.sinks[0].revisions(watch_id) for watch_id in range(5)] == got
    assert all(lagging.sinks[1].revisions(watch_id) == lagging.expected(watch_id, 1) for watch_id in range(5))
    assert lagging.watchable.watcher_count == 5


@pytest.mark.parametrize("steps", STEPS)
def test_watch_stream_blocked_during_catch_up_gets_all_events_after_it_resumes(steps: int) -> None:
    lagging = LaggingWatchers(steps)
    lagging.sinks[0].full = True
    lagging.settle()
    assert all(lagging.sinks[1].revisions(watch_id) == lagging.expected(watch_id, 1) for watch_id in range(5))
    refused = lagging.sinks[0].refused
    assert refused <= 1, "a full sink is asked once"
    lagging.sinks[0].full = False
    lagging.streams[0].resume()
    lagging.settle()
    assert all(lagging.sinks[0].revisions(watch_id) == lagging.expected(watch_id, 0) for watch_id in range(5))


@pytest.mark.parametrize("steps", STEPS)
def test_compaction_during_catch_up_cancels_a_watcher_or_delivers_all_its_events(steps: int) -> None:
    lagging = LaggingWatchers(steps)
    run(lagging.store.compact(40))
    lagging.settle()
    for which, sink in enumerate(lagging.sinks):
        cancelled = {watch_id for watch_id, revision, _ in sink.cancellations if revision == 40}
        for watch_id in range(5):
            expected = lagging.expected(watch_id, which)
            got = sink.revisions(watch_id)
            assert got == (expected[: len(got)] if watch_id in cancelled else expected)


@pytest.mark.parametrize("compacted", [0, 40, 70])
@pytest.mark.parametrize("steps", STEPS)
def test_snapshot_install_either_cancels_a_lagging_watcher_or_delivers_all_its_events(
    steps: int, compacted: int
) -> None:
    lagging = LaggingWatchers(steps)
    other = Store.restore(lagging.store.snapshot())
    for number in range(60, 80):
        other.put(KEYS[number % 5], b"v" * 20)
    if compacted:
        run(other.compact(compacted))
    lagging.store.adopt(Store.restore(other.snapshot()))
    lagging.watchable.adopted()
    lagging.settle()
    for which, sink in enumerate(lagging.sinks):
        cancelled = {watch_id for watch_id, revision, _ in sink.cancellations if revision == compacted}
        for watch_id in range(5):
            expected = lagging.expected(watch_id, which, 81)
            got = sink.revisions(watch_id)
            assert got == (expected[: len(got)] if watch_id in cancelled else expected)


def test_unsynced_watchers_catch_up_despite_continuous_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_module, "STEP_COST", 40)
    monkeypatch.setattr(watch_module, "SYNC_MATCHES", 1000)
    monkeypatch.setattr(events, "RESPONSE_BYTES_MAX", 10_000)
    lagging = LaggingWatchers(0)
    for _ in range(300):
        if not lagging.watchable.unsynced_count:
            break
        lagging.store.put(b"b", b"")
        lagging.watchable.sync_unsynced()
    assert not lagging.watchable.unsynced_count


def test_compaction_keeps_history_for_undelivered_events() -> None:
    store = Store()
    watchable = WatchableStore(store)
    sink = Sink()
    stream = watchable.new_stream(sink)
    for _ in range(30):
        stream.watch(b"a", prev_kv=True)
    for number in range(10):
        store.put(b"a", b"%d" % number)
    removal = store.compact(store.revision)
    assert len(sink.deliveries) < 30
    for _ in range(100):
        next(removal)
    while watchable.sync_unsynced():
        pass
    for watch_id in range(30):
        told = [(event.kv.value, event.prev_kv.value) for event in sink.events(watch_id)]
        assert told == [(b"%d" % number, b"%d" % (number - 1) if number else b"") for number in range(10)]
    run(removal)
    assert [revision for revision, _ in store.log.items(0, 100)] == [store.revision]


@pytest.mark.parametrize(("key", "end"), [(b"p/a", b""), (b"p/", b"p0"), (b"p/a", b"p/b"), (b"p/a", b"\0")])
def test_watch_from_a_past_revision_replays_exactly_the_events_in_its_key_range(key: bytes, end: bytes) -> None:
    store = Store()
    watchable = WatchableStore(store)
    names = [b"o/p/a", b"p", b"p/a", b"p/a" + b"x" * 20_000, b"p/b", b"p0", b"q"]
    for name in names:
        store.put(name, b"p/a" * 10_000)
    store.delete_range(b"\0", b"\0")
    watchable.flush()
    sink = Sink()
    watch_id, _ = watchable.new_stream(sink).watch(key, end, start_revision=2)
    while watchable.sync_unsynced():
        pass
    assert [event.kv.key for event in sink.events(watch_id)] == 2 * [name for name in names if holds(key, end, name)]
