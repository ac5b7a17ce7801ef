"""A countdown's watch, timer and waiters, without a server."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from kvserver.proto import kv_pb2
from recipes import CompactedError
from recipes.client.transport.watch import WatchSpec
from recipes.locks import countdown as countdown_module
from recipes.locks.countdown import CROWD, Countdown, Waiter, is_crowded, waiting_in

POLL_SECONDS = 80


@dataclass
class Watch:
    spec: WatchSpec
    start_revision: int
    closed: bool = False

    def close(self) -> None:
        self.closed = True


@dataclass
class Timer:
    seconds: float
    callback: Callable[[], None]
    is_pending: bool = True

    def cancel(self) -> None:
        self.is_pending = False


class Queue:
    """Plays the watch hub and the event loop for one countdown.

    Attributes:
        woken: The token of each waiter that was woken, with the error that it got.
    """

    def __init__(self) -> None:
        self.countdown = Countdown(self, b"q/", POLL_SECONDS)
        self.watches: list[Watch] = []
        self.woken: list[tuple[int, Exception | None]] = []
        self._timers: list[Timer] = []

    def add(self, spec: WatchSpec, sink: object, start_revision: int) -> Watch:
        self.watches.append(Watch(spec, start_revision))
        return self.watches[-1]

    def call_later(self, seconds: float, callback: Callable[..., None], *args: object) -> Timer:
        self._timers.append(Timer(seconds, lambda: callback(*args)))
        return self._timers[-1]

    @property
    def open_watches(self) -> list[int]:
        return [watch.start_revision for watch in self.watches if not watch.closed]

    @property
    def timers(self) -> list[float]:
        return [timer.seconds for timer in self._timers if timer.is_pending]

    def fire_timer(self) -> None:
        (timer,) = (timer for timer in self._timers if timer.is_pending)
        timer.cancel()
        timer.callback()

    def join(self, token: int, departures: int, revision: int = 0) -> Waiter:
        waiter = Waiter(token, departures, revision or token, lambda error: self.woken.append((token, error)))
        self.countdown.add(waiter)
        return waiter

    def delete(self, *deletions: tuple[int, int]) -> None:
        """Deliver deletions in one response, each given as its revision and the token of its key."""
        self.countdown.on_events(
            [kv_pb2.Event(kv={"mod_revision": at}, prev_kv={"create_revision": token}) for at, token in deletions]
        )


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> Queue:
    made = Queue()
    monkeypatch.setattr(countdown_module, "asyncio", SimpleNamespace(get_running_loop=lambda: made))
    return made


def test_waiters_share_one_watch_and_one_timer_until_the_last_leaves(queue: Queue) -> None:
    waiters = [queue.join(10, 1), queue.join(11, 2, revision=10), queue.join(12, 3)]
    assert queue.watches == [Watch(WatchSpec(b"q/", b"q0", previous=True, puts=False), 11)]
    for waiter in waiters:
        assert (queue.open_watches, queue.timers) == ([11], [POLL_SECONDS / 2])
        queue.countdown.remove(waiter)
    assert (queue.open_watches, queue.timers, queue.woken) == ([], [], [])
    queue.join(13, 1)
    assert (queue.open_watches, queue.timers) == ([14], [POLL_SECONDS / 2])


def test_closed_watch_is_replaced_for_the_next_waiter(queue: Queue) -> None:
    queue.join(10, 1)
    queue.watches[0].close()
    queue.join(11, 2)
    assert queue.open_watches == [12]


def test_watch_restarts_for_a_waiter_with_an_older_revision_and_no_deletion_counts_twice(queue: Queue) -> None:
    newer = queue.join(12, 5)
    queue.delete((13, 1))
    older = queue.join(10, 4)
    assert (queue.open_watches, len(queue.timers)) == ([11], 1)
    queue.delete((11, 2))
    queue.delete((13, 1))
    assert (newer.departures, older.departures) == (4, 2)


@pytest.mark.parametrize(("revision", "watches"), [(11, [11]), (10, [11, 11])])
def test_late_waiter_counts_the_remembered_deletions_or_restarts_the_watch(
    queue: Queue, monkeypatch: pytest.MonkeyPatch, revision: int, watches: list[int]
) -> None:
    monkeypatch.setattr(countdown_module, "RECENT_MAX", 2)
    queue.join(10, 9)
    queue.delete((11, 1), (12, 2), (13, 3))
    late = queue.join(9, 2, revision)
    assert [watch.start_revision for watch in queue.watches] == watches
    assert (late.departures, queue.woken) == ((0, [(9, None)]) if revision == 11 else (2, []))


def test_waiter_counts_only_older_keys_that_were_deleted_after_its_revision() -> None:
    woken = []
    waiter = Waiter(10, 5, 20, woken.append)
    waiter.count([(20, 1), (22, 2), (22, 3), (21, 11)])
    assert (waiter.departures, waiter.revision, woken) == (3, 22, [])
    waiter.count([(23, 10)])
    assert (waiter.departures, woken) == (3, [None])


def test_waiter_is_woken_by_its_last_departure_and_not_before(queue: Queue) -> None:
    queue.join(10, 2)
    queue.delete((11, 1), (12, 11))
    assert queue.woken == []
    queue.delete((13, 2))
    assert queue.woken == [(10, None)]


def test_waiter_is_woken_by_the_deletion_of_its_own_key(queue: Queue) -> None:
    queue.join(10, 2)
    queue.delete((11, 10))
    assert queue.woken == [(10, None)]


@pytest.mark.parametrize("cause", ["failed watch", "compacted previous value", "data"])
def test_all_waiters_are_woken_once_and_dropped_if_the_count_is_unreliable(queue: Queue, cause: str) -> None:
    waiters = [queue.join(10, 1), queue.join(11, 2)]
    error = CompactedError() if cause == "failed watch" else None
    if cause == "failed watch":
        queue.countdown.on_failed(error)
    elif cause == "data":
        queue.countdown.saw_data()
    else:
        queue.delete((12, 1), (12, 0))
    queue.countdown.invalidate()
    assert queue.woken == [(10, error), (11, error)]
    assert [waiter.departures for waiter in waiters] == [1, 2]


def test_invalidation_stops_the_watch_and_the_timer(queue: Queue) -> None:
    queue.join(10, 1)
    queue.countdown.invalidate()
    assert (queue.open_watches, queue.timers) == ([], [])


def test_only_the_first_sighting_of_data_wakes_the_waiters(queue: Queue) -> None:
    queue.countdown.saw_data()
    queue.join(10, 1)
    queue.countdown.saw_data()
    assert queue.woken == []


def test_removing_a_stale_waiter_keeps_its_replacement(queue: Queue) -> None:
    stale = queue.join(10, 1)
    queue.countdown.invalidate()
    replacement = queue.join(10, 1)
    queue.countdown.remove(stale)
    queue.delete((11, 1))
    assert replacement.departures == 0


def test_only_the_first_waiter_polls_and_only_if_it_has_not_advanced(queue: Queue) -> None:
    queue.join(10, 3)
    queue.join(11, 4)
    queue.delete((12, 1))
    queue.fire_timer()
    assert queue.woken == []
    queue.fire_timer()
    assert (queue.woken, queue.timers) == ([(10, None)], [POLL_SECONDS / 2])


def test_first_stall_of_a_queue_that_was_crowded_is_examined_early(queue: Queue) -> None:
    queue.countdown.waiting = CROWD
    queue.join(10, 3)
    queue.countdown.waiting = 2
    queue.join(11, 4)
    assert queue.timers == [POLL_SECONDS / 40]
    queue.fire_timer()
    assert queue.timers == [POLL_SECONDS / 2]
    queue.delete((12, 1))
    queue.fire_timer()
    assert queue.timers == [POLL_SECONDS / 40]


@pytest.mark.parametrize(
    ("waiting", "departures", "expected"),
    [(2, 6, True), (2, 7, False), (CROWD - 1, 1000, False), (CROWD, 1000, True)],
)
def test_counting_is_worthwhile_near_the_front_or_in_a_crowd(
    queue: Queue, waiting: int, departures: int, expected: bool
) -> None:
    queue.countdown.waiting = waiting
    assert queue.countdown.is_worthwhile(departures, stride=3) is expected


@pytest.fixture
def client(queue: Queue) -> SimpleNamespace:
    return SimpleNamespace(_core=SimpleNamespace(watches=queue), namespace=b"app/")


def test_queue_is_crowded_while_enough_waiters_wait_and_none_has_seen_data(client) -> None:
    with ExitStack() as waiters:
        for _ in range(CROWD - 1):
            countdown = waiters.enter_context(waiting_in(client, b"q/", POLL_SECONDS))
        assert not is_crowded(client, b"q/")
        with waiting_in(client, b"q/", POLL_SECONDS):
            assert is_crowded(client, b"q/")
            assert not is_crowded(client, b"other/")
        assert not is_crowded(client, b"q/")
        with waiting_in(client, b"q/", POLL_SECONDS) as same:
            assert same is countdown
            countdown.saw_data()
            assert not is_crowded(client, b"q/")
    with waiting_in(client, b"q/", POLL_SECONDS) as fresh:
        assert not fresh.has_data
