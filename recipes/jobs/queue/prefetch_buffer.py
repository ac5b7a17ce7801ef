"""The items that a worker has claimed but not started, and the watchdog that releases them when they wait too long.

A handler that blocks the event loop also blocks the loop's timers, while another thread keeps the claims alive. So the
watchdog runs on that thread too. It makes one attempt to release the items, and those of a claim whose response the
loop has not read. The worker repeats the release, with retries, when its loop runs again.

The two threads need no lock. The watchdog closes the buffer *before* it reads the items, and the worker checks that the
buffer is open *after* it removes one. So no item is both started and released. A closed buffer is never reopened.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextvars import Context
from itertools import groupby
from operator import attrgetter

from recipes._base.loggers import get_logger
from recipes.client.background import lease_loop
from recipes.client.client import Client
from recipes.client.internals import core_of
from recipes.client.keepalive import KeepaliveHub
from recipes.client.lease_clock import now
from recipes.client.session import Session
from recipes.client.txn import Txn
from recipes.errors import ClientError, SessionLostError
from recipes.jobs.queue.claim_txn import ClaimTxn, releasing
from recipes.jobs.queue.claims import Claimed, Claimer

logger = get_logger("recipes.queue.slots")

MOVING_FACTOR = 4
"""While items keep starting, they may wait this many times as long: on an overloaded machine a release adds load."""


class PrefetchBuffer:
    """A FIFO buffer of claimed items.

    Args:
        client: The worker's client.
        hold_seconds: How long the buffer may stand still before it closes itself, or None for no limit.
        on_expired: Called on the worker's loop when it has.

    Attributes:
        is_closed: Whether the items must be released instead of started.
    """

    def __init__(self, client: Client, hold_seconds: float | None, on_expired: Callable[[], None]) -> None:
        self._client = client
        self._hold_seconds = hold_seconds
        self._on_expired = on_expired
        self._loop = asyncio.get_running_loop()
        self._items: deque[tuple[Claimed, float]] = deque()  # each with the time of its claim
        self._in_flight: tuple[ClaimTxn, float] | None = None  # and when the loop last ran
        self._popped_at = 0.0
        self._timer: asyncio.TimerHandle | None = None  # belongs to the lease loop
        self.is_closed = False

    def __len__(self) -> int:
        return len(self._items)

    @property
    def first(self) -> Claimed:
        """The next item."""
        return self._items[0][0]

    def expect(self, txn: ClaimTxn) -> None:
        """Record that a claim is in flight, until the next :meth:`extend`."""
        self._in_flight = (txn, now())
        if self._hold_seconds is not None:
            hub = core_of(self._client).keepalives(own_thread=True)
            lease_loop().call_soon_threadsafe(self._watch, hub, self._hold_seconds, context=Context())
            self._loop.call_later(self._hold_seconds / 2, self._still_expect, txn, context=Context())

    def _still_expect(self, txn: ClaimTxn) -> None:
        """Show the watchdog that the response is late, not the loop. A release would only add to the server's load."""
        if self._in_flight is not None and self._in_flight[0] is txn:
            self.expect(txn)

    def extend(self, items: Sequence[Claimed]) -> None:
        """Add the result of a claim at the end."""
        claimed_at = now()
        self._items.extend([(item, claimed_at) for item in items])
        self._in_flight = None

    def pop(self) -> Claimed | None:
        """Remove and return the next item, or None if the buffer is closed."""
        item, claimed_at = self._items.popleft()
        if self.is_closed:
            self._items.appendleft((item, claimed_at))
            return None
        self._popped_at = now()
        return item

    def close(self) -> None:
        """Start none of the current items. An empty buffer stays open."""
        if self._items:
            self.is_closed = True

    async def release(self) -> None:
        """Return the items to their queues, retrying while their session lives."""
        self.close()
        for claimer, session, txn in self._releases():
            try:
                await claimer.release(session, txn)
            except (SessionLostError, ClientError) as error:
                logger.info("%s; %d prefetched items are released with their session", error, len(txn.then))
        self._items.clear()

    def _releases(self) -> Iterator[tuple[Claimer, Session, Txn]]:
        """Yield one release for the items of each claim txn, which the server's limits therefore allow too."""
        items = [item for item, _ in self._items.copy()]
        for (claimer, session, name), batch in groupby(items, attrgetter("claimer", "session", "name")):
            yield claimer, session, Txn(then=[releasing(claimer.store, item.place, name) for item in batch])

    # on the lease loop

    def _watch(self, hub: KeepaliveHub, hold_seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        in_flight = self._in_flight  # before the items, to which its result moves
        times = [claimed_at for _, claimed_at in self._items.copy()]
        if in_flight is not None:
            times.append(in_flight[1])
        if not times or self.is_closed:
            return
        oldest = min(times)
        deadline = min(max(oldest, self._popped_at) + hold_seconds, oldest + MOVING_FACTOR * hold_seconds)
        if (left := deadline - now()) > 0:
            self._timer = asyncio.get_running_loop().call_later(left, self._watch, hub, hold_seconds)
        else:
            self._expire(hub)

    def _expire(self, hub: KeepaliveHub) -> None:
        self.is_closed = True
        if (in_flight := self._in_flight) is not None:
            hub.txn_soon(in_flight[0].undoing().message(self._client.namespace))
        for _, _, txn in self._releases():
            hub.txn_soon(txn.message(self._client.namespace))
        try:
            self._loop.call_soon_threadsafe(self._on_expired)
        except RuntimeError:
            logger.debug("the worker's loop was closed with %d prefetched items", len(self._items))
