"""Waiting for one's turn by counting those that leave.

Who joins a queue learns how many are before it, and nobody can come between them later. So its turn has come when
enough keys with a smaller create revision were deleted. A watch tells that, with no key read, and of any number of
waiters at once. The waiters of one client share that watch.

Each deletion is counted once at most: a waiter knows up to which revision it has counted. A deletion that is missed
makes it late, never early; wherever that may have happened, it is told to look at the queue. Data that is stored among
the contenders is counted too and never leaves, so once a waiter has seen some, nobody counts.

Every client that counts hears of every release. So only those count for whom that is cheaper than to sleep and read the
queue afterwards, see :meth:`Countdown.pays`.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import takewhile

from kvserver.proto import kv_pb2
from kvserver.proto.conventions import prefix_end
from recipes._core.leased_key import Wake
from recipes.client.client import Client
from recipes.client.forking import after_fork_in_child
from recipes.client.watch import Subscription, WatchHub, WatchSink, WatchSpec
from recipes.errors import ClientError

CROWD = 16
"""So many waiters of one client count wherever they stand: an event costs about as much as sorting so many keys."""

RECENT_MAX = 1024
"""Deletions that are remembered for waiters whose answer was overtaken by events."""


@dataclass(slots=True, eq=False)
class Waiter:
    """One that counts.

    Attributes:
        token: The create revision of its key.
        departures: How many of those before it have yet to leave; its turn has come at 0 or less.
        revision: As of which revision that is so.
        wake: Called when its turn has come, or it has to look.
    """

    token: int
    departures: int
    revision: int
    wake: Wake

    def count(self, deletions: Iterable[tuple[int, int]]) -> None:
        """Count deletions of whole revisions, each given as its revision and the create revision of its key."""
        counted = self.revision
        for revision, created in deletions:
            if revision > counted:
                self.revision = max(self.revision, revision)
                self.departures -= created < self.token
                if created == self.token:
                    self.wake(None)


class Countdown(WatchSink):
    """The waiters of one client in one queue.

    Args:
        watches: The client's watches.
        prefix: What the keys of the queue begin with, namespace included.
        look_seconds: How long a silent watch is trusted.

    Attributes:
        waiting: How many wait, whether they count or sleep.
        has_data: Whether one of them has seen a key without a lease in the queue.
    """

    def __init__(self, watches: WatchHub, prefix: bytes, look_seconds: float) -> None:
        self.waiting = 0
        self.has_data = False
        self._was_crowded = False
        self._watches = watches
        self._prefix = prefix
        self._look_seconds = look_seconds
        self._waiters: dict[int, Waiter] = {}
        self._subscription: Subscription | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._recent: deque[tuple[int, int]] = deque()
        self._recent_after = 0  # every deletion after this revision is remembered, or yet to come

    def pays(self, departures: int, stride: int) -> bool:
        """Return whether to count so many departures: as a rule, if that makes ``stride`` events a waiter at most."""
        return self.waiting >= CROWD or departures <= stride * self.waiting

    def add(self, waiter: Waiter) -> None:
        """Count for a waiter until it is removed."""
        self._was_crowded |= self.waiting >= CROWD
        if self._subscription is None or self._subscription.closed or waiter.revision < self._recent_after:
            self._watch_after(waiter.revision)
        self._waiters[waiter.token] = waiter
        waiter.count(list(takewhile(lambda deletion: deletion[0] > waiter.revision, reversed(self._recent))))
        if waiter.departures <= 0:
            waiter.wake(None)
        if self._timer is None:
            self._check_progress(None)

    def remove(self, waiter: Waiter) -> None:
        """Count no more for a waiter."""
        if self._waiters.get(waiter.token) is waiter:
            del self._waiters[waiter.token]
        if not self._waiters:
            self._stop()

    def doubt(self, error: ClientError | None = None) -> None:
        """Have all look at the queue: a deletion may have been missed."""
        self._stop()
        waiters, self._waiters = self._waiters, {}
        for waiter in waiters.values():
            waiter.wake(error)

    def saw_data(self) -> None:
        """Stop all counting: the counts may include data."""
        if not self.has_data:
            self.has_data = True
            self.doubt()

    def on_failed(self, error: ClientError) -> None:
        self.doubt(error)

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        deletions = [(event.kv.mod_revision, event.prev_kv.create_revision) for event in events]
        tokens = sorted(created for _, created in deletions)
        if not tokens[0]:  # what was deleted has been compacted away
            self.doubt()
            return
        self._recent += deletions
        while len(self._recent) > RECENT_MAX:
            self._recent_after = self._recent.popleft()[0]
        first, last, gone = deletions[0][0], deletions[-1][0], set(tokens)
        for token, waiter in self._waiters.items():
            if waiter.revision < first and token not in gone:
                waiter.departures -= bisect_left(tokens, token)
                waiter.revision = last
            else:
                waiter.count(deletions)
            if waiter.departures <= 0:
                waiter.wake(None)

    def _watch_after(self, revision: int) -> None:
        self._stop()
        self._recent_after = revision
        spec = WatchSpec(self._prefix, prefix_end(self._prefix), previous=True, puts=False)
        self._subscription = self._watches.add(spec, self, start_revision=revision + 1)

    def _stop(self) -> None:
        if self._subscription is not None:
            self._subscription.close()
        if self._timer is not None:
            self._timer.cancel()
        self._subscription = self._timer = None
        self._recent.clear()

    def _check_progress(self, before: tuple[int, int] | None) -> None:
        """Have the first waiter look, for all, if it has not moved since the last time."""
        first = self._waiters[min(self._waiters)]
        state = (first.token, first.departures)
        if state == before:
            first.wake(None)
        # Who joins a crowd counts without checking for data, so the first stall is examined promptly.
        seconds = self._look_seconds / (40 if self._was_crowded and state != before else 2)
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check_progress, state)


_countdowns: dict[tuple[WatchHub, bytes], Countdown] = {}
after_fork_in_child(_countdowns.clear)


def is_crowded(client: Client, prefix: bytes) -> bool:
    """Return whether so many of a client wait in a queue that any further one counts."""
    countdown = _countdowns.get((client._core.watches, client.namespace + prefix))
    return countdown is not None and countdown.waiting >= CROWD and not countdown.has_data


@contextmanager
def waiting_in(client: Client, prefix: bytes, look_seconds: float) -> Iterator[Countdown]:
    """Be one of a client's waiters in a queue during the body."""
    where = (client._core.watches, client.namespace + prefix)
    countdown = _countdowns.get(where)
    if countdown is None:
        countdown = _countdowns[where] = Countdown(*where, look_seconds)
    countdown.waiting += 1
    try:
        yield countdown
    finally:
        countdown.waiting -= 1
        if not countdown.waiting and _countdowns.get(where) is countdown:
            del _countdowns[where]
