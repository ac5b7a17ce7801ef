"""Waiting in a queue by counting deletions.

A contender learns on joining how many keys precede it, and no key can be inserted ahead of it later. Its turn comes
when enough keys with a smaller create revision have been deleted. One watch, shared by a client's waiters, reports that
for all of them without any reads.

Each deletion is counted at most once, because a waiter tracks the last revision it counted. A missed deletion makes a
waiter late, never early, and waiters reread the queue whenever one may have been missed. Data keys among the contenders
inflate the count and never leave, so counting stops once a waiter has seen one.

A counting client receives an event for every release. So waiters count only when that is cheaper than sleeping and then
reading the queue; see :meth:`Countdown.is_worthwhile`.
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
from recipes._core.leases.leased_key import Wake
from recipes._runtime.event_loops.forking import after_fork_in_child
from recipes.client.client import Client
from recipes.client.transport.watch import Subscription, WatchHub, WatchSink, WatchSpec
from recipes.errors import ClientError

CROWD = 16
"""With this many waiters on one client, they all count deletions. An event costs as much as sorting this many keys."""

RECENT_MAX = 1024
"""The number of deletions remembered for waiters whose response arrives after later events."""


@dataclass(slots=True, eq=False)
class Waiter:
    """A waiter that counts deletions.

    Attributes:
        token: The create revision of its key.
        departures: How many predecessors must still leave; its turn comes at 0 or less.
        revision: The revision up to which deletions are counted.
        wake: Called when its turn has come or it must reread the queue.
    """

    token: int
    departures: int
    revision: int
    wake: Wake

    def count(self, deletions: Iterable[tuple[int, int]]) -> None:
        """Count deletions, each given as its revision and its key's create revision. Pass whole revisions only."""
        counted = self.revision
        for revision, created in deletions:
            if revision > counted:
                self.revision = max(self.revision, revision)
                self.departures -= created < self.token
                if created == self.token:
                    self.wake(None)


class Countdown(WatchSink):
    """One client's waiters in one queue.

    Args:
        prefix: The queue's key prefix, including the namespace.
        poll_seconds: The fallback poll interval while the watch is silent.

    Attributes:
        waiting: The number of waiters, counting or sleeping.
        has_data: Whether a waiter has seen a key without a lease in the queue.
    """

    def __init__(self, watches: WatchHub, prefix: bytes, poll_seconds: float) -> None:
        self.waiting = 0
        self.has_data = False
        self._was_crowded = False
        self._watches = watches
        self._prefix = prefix
        self._poll_seconds = poll_seconds
        self._waiters: dict[int, Waiter] = {}
        self._subscription: Subscription | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._recent: deque[tuple[int, int]] = deque()
        # Every deletion after this revision is in `_recent`, or has yet to be delivered.
        self._recent_after = 0

    def is_worthwhile(self, departures: int, stride: int) -> bool:
        """Return whether counting is worthwhile: usually, if it costs at most ``stride`` events per waiter."""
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
        """Stop counting for a waiter."""
        if self._waiters.get(waiter.token) is waiter:
            del self._waiters[waiter.token]
        if not self._waiters:
            self._stop()

    def invalidate(self, error: ClientError | None = None) -> None:
        """Make all waiters reread the queue, because a deletion may have been missed."""
        self._stop()
        waiters = self._waiters
        self._waiters = {}
        for waiter in waiters.values():
            waiter.wake(error)

    def saw_data(self) -> None:
        """Stop all counting: the counts may include data."""
        if not self.has_data:
            self.has_data = True
            self.invalidate()

    def on_failed(self, error: ClientError) -> None:
        self.invalidate(error)

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        deletions = [(event.kv.mod_revision, event.prev_kv.create_revision) for event in events]
        tokens = sorted(created for _, created in deletions)
        # Invalidate the countdown if a deleted key's place in the queue is unknown. That shows as a create revision of
        # 0, which means that the key's previous value was compacted.
        if not tokens[0]:
            self.invalidate()
            return
        self._recent += deletions
        while len(self._recent) > RECENT_MAX:
            self._recent_after = self._recent.popleft()[0]
        first = deletions[0][0]
        last = deletions[-1][0]
        gone = set(tokens)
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
        self._subscription = None
        self._timer = None
        self._recent.clear()

    def _check_progress(self, before: tuple[int, int] | None) -> None:
        """Make the first waiter poll on behalf of all if it has not advanced since the last check."""
        first = self._waiters[min(self._waiters)]
        state = (first.token, first.departures)
        if state == before:
            first.wake(None)
        # In a crowded queue, schedule the next check much sooner, unless this check has just woken the first waiter.
        # Waiters that join a crowded queue do not look for data keys (those without a lease), and such a key would
        # stall the countdown.
        seconds = self._poll_seconds / (40 if self._was_crowded and state != before else 2)
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check_progress, state)


_countdowns: dict[tuple[WatchHub, bytes], Countdown] = {}
after_fork_in_child(_countdowns.clear)


def is_crowded(client: Client, prefix: bytes) -> bool:
    """Return whether a client has so many waiters in a queue that every new one counts deletions."""
    countdown = _countdowns.get((client._core.watches, client.namespace + prefix))
    return countdown is not None and countdown.waiting >= CROWD and not countdown.has_data


@contextmanager
def waiting_in(client: Client, prefix: bytes, poll_seconds: float) -> Iterator[Countdown]:
    """Register as one of a client's waiters in a queue for the duration of the block."""
    where = (client._core.watches, client.namespace + prefix)
    countdown = _countdowns.get(where)
    if countdown is None:
        countdown = Countdown(*where, poll_seconds)
        _countdowns[where] = countdown
    countdown.waiting += 1
    try:
        yield countdown
    finally:
        countdown.waiting -= 1
        if not countdown.waiting and _countdowns.get(where) is countdown:
            del _countdowns[where]
