"""Admits writes to a backlog, delays them, or refuses them. :mod:`~recipes._core.backlogs.decision` has the rule.

A write is counted before it is sent. Admitting it needs a request only if the backlog is full, or if the client has
used up its *credit*: the bytes that it may write between two checks.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from datetime import timedelta
from functools import partial

from kvserver.proto.conventions import prefix_end
from recipes._core.backlogs.decision import ITEM_OVERHEAD_BYTES, Holding, above_ceiling, limit_decision
from recipes._core.backlogs.gauge import BacklogState, Gauge, gauges, sample
from recipes._core.handlers.backpressure import PATIENCE_SECONDS, POLL_SECONDS, REVIEW_SECONDS, Refusal, remember
from recipes._core.handlers.redelivery import fits
from recipes._core.handlers.rings import RingSearch
from recipes._core.stop_signal import Source, current_stop
from recipes._runtime.denied_requests import if_permitted
from recipes._runtime.event_loops.loop_bypass import to_loop
from recipes._runtime.lifecycle import start_detached
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.errors import QueueFullError, RecipeError

logger = get_logger(__name__)

is_promised: ContextVar[bool] = ContextVar("recipes_promised_write", default=False)
"""Whether the current write was admitted before its database transaction committed, and so must not be refused."""

reclaimers: list[Callable[[Client], Awaitable[int]]] = []
"""Functions that delete handled items of other backlogs, read the space again, and return how many they deleted."""


class BacklogLimit:
    """The limit of a queue, or of a group's dead letters. Topics have a subclass.

    Args:
        subject: What an error calls the backlog.
        waiters: The prefix of the keys of waiting handlers, which also identifies the backlog.
        old_dead: The key that counts a queue's dead letters from before the store reached the ceiling.
        parts: The prefixes of its ``items``, of its ``dead`` letters, and of the keys of its running ``readers``.
    """

    _error = QueueFullError
    _first_credit = 0
    """How many bytes a new client may write before its first check of the store's space.

    Only the subclass for topics sets this above 0. Unchecked writes are safe there, because a full topic has a marker
    key that makes them fail.
    """

    def __init__(self, client: Client, subject: str, waiters: str, old_dead: str = "", **parts: Sequence[str]) -> None:
        self.gauge = gauges.get(client._core) or gauges.setdefault(client._core, Gauge())
        self.waiters = waiters
        self.state = self.gauge.backlogs.setdefault((client.namespace, waiters), BacklogState())
        self._client = client
        self._subject = subject
        self._old_dead = old_dead
        self._parts = parts

    def admits(self, items: int, size: int, *, force: bool = False) -> bool:
        """Count a write and return True, or return False if it needs :meth:`admit`. This is a hot path."""
        state = self.state
        cost = size + items * ITEM_OVERHEAD_BYTES
        if not force and (self.gauge.is_spent(cost, self._first_credit) or state.refusal or self._is_stale()):
            return False
        self.gauge.unchecked += cost
        state.items += items
        state.size += size
        return True

    def _is_stale(self) -> bool:
        """Return whether the backlog may have become full, because the store is crowded and has been read again."""
        return self.gauge.is_crowded and self.state.space is not self.gauge.space and not self.state.refusal

    def wrote(self, revision: int) -> None:
        """Record that a write has succeeded at ``revision`` or later. This is a hot path."""
        self.gauge.revision = revision
        self.state.written_at = now()
        if (signal := current_stop.get()) is not None:
            signal.has_written = True

    async def admit(
        self,
        items: int,
        size: int,
        timeout: float | None,
        is_duplicate: Callable[[], Awaitable[object]] | None = None,
        *,
        waits: bool = True,
    ) -> float:
        """Wait for room and count a write. Return the seconds left for the write, or raise ``QueueFullError``.

        Args:
            is_duplicate: Returns whether the items are stored already. A duplicate needs no room.
            waits: Whether to wait briefly for the consumers to catch up. A handler that has already published or
                enqueued something waits without a time limit.
        """
        await to_loop()
        began = stalled_since = now()
        seconds = self._client._core.config.timeout_seconds if timeout is None else timeout
        signal = current_stop.get()
        source = None if signal is None else signal.runner.source
        state = self.state
        is_refused = partial(self._is_refused, source, max(1, items), size, seconds / 4)
        refusal = Refusal(asyncio.get_running_loop(), self._client._core.channel, is_refused)

        def is_patient() -> bool:
            # Wait only if the backlog has running consumers, or has accepted a write from this client before. Otherwise
            # every short-lived producer would wait for consumers that are down.
            may_drain = state.is_read or state.written_at > -math.inf
            return waits and may_drain and now() < min(state.full_since + PATIENCE_SECONDS, began + seconds / 4)

        def stays() -> bool:
            # Running consumers that finish nothing may be waiting for one of the handler's locks. The ring search
            # cannot see such a deadlock, so the handler has to get the error, and release its locks.
            nonlocal stalled_since
            stalled_since = max(stalled_since, state.full_since) if state.is_slowest_running else now()
            is_stalled = state.is_slowest_running and now() > stalled_since + REVIEW_SECONDS
            return waits and timeout is None and not (is_stalled and signal is not None and signal.holds_lock())

        if not is_promised.get() and await is_refused() and not (is_duplicate and await is_duplicate()):
            if signal is None:
                has_room = await refusal.wait(is_patient)
            else:
                has_room = await signal.runner.wait_in_place(signal, refusal, is_patient, stays=stays)
            if not has_room and state.refusal:
                refusal.written_at = state.written_at if signal is None or signal.has_written else -math.inf
                raise remember(self._error(state.refusal), refusal)
        self.admits(items, size, force=True)
        # Return the whole timeout after a short wait, and half of it otherwise. Concurrent puts share a txn only if
        # their timeouts are equal, which the exact remaining time would prevent.
        return seconds if now() < began + seconds / 10 else seconds / 2

    async def _is_refused(self, source: Source | None, items: int, size: int, seconds: float) -> bool:
        """Return whether the write is refused. If a check takes longer than ``seconds``, use the previous result.

        Raises:
            QueueFullError: The caller is in a cycle of handlers that wait for each other's backlogs, and no room is
                left. It has to fail, or the cycle would deadlock.
        """
        gauge = self.gauge
        state = self.state
        # Handlers that wait for each other in a cycle (a ring) may exceed the limit. While the store is below the
        # ceiling, give them a deadline of now, so that the check runs in the background. The ring would drain slowly if
        # each of its writes waited for a check.
        is_exempt = state.refusal and source in state.rings and state.rings[source].has_found_ring
        has_margin = gauge.space.used + gauge.unchecked < above_ceiling(gauge.space, thirds=0)
        deadline = now() + (0 if is_exempt and has_margin else seconds)
        is_due = gauge.is_spent(size + items * ITEM_OVERHEAD_BYTES) or self._is_recheck_due()
        is_stale = self._is_stale()
        while is_due or is_stale or gauge.unchecked >= gauge.credit:
            if not await self.refresh(deadline, asks=is_due):
                break
            is_due = is_stale = False
        # A full backlog accepts one new item for each item that its consumers finish, until the store is about to
        # reject all writes.
        may_replace = gauge.space.used < above_ceiling(gauge.space, thirds=2 if gauge.space.has_history else 1)
        if not state.refusal or (may_replace and state.items + items <= state.items_allowed):
            return False
        if source is None:
            return True
        search = state.rings.setdefault(source, RingSearch())
        is_ring = search.is_ring(source, [(self._client.namespace, self.waiters, group) for group in state.behind])
        if search.task is None or search.task.done():
            search.task = self._start(partial(search.run, self._client, source, self.waiters))
        if not is_ring:
            return True
        if gauge.space.used < above_ceiling(gauge.space, thirds=2):
            return False
        if now() > max(state.full_since, state.written_at) + REVIEW_SECONDS:
            raise remember(self._error(state.refusal), None)
        return True

    def _is_recheck_due(self) -> bool:
        """Return whether to read a full backlog again. That happens more often while its consumers make progress."""
        state = self.state
        interval = POLL_SECONDS if now() < state.full_since + PATIENCE_SECONDS else PATIENCE_SECONDS
        return bool(state.refusal) and now() >= state.checked_at + interval

    def _start(self, work: Callable[[], Awaitable[None]]) -> asyncio.Task[bool]:
        """Start a task that is cancelled when the client closes. Its result is whether ``work`` has succeeded."""

        async def run() -> bool:
            try:
                await work()
            except (RecipeError, RuntimeError, TimeoutError, StopAsyncIteration) as error:
                # The store is unreachable, the role lacks a permission or the client is closed. The next write reports
                # that.
                logger.debug("%s: its backlog could not be checked: %s", self._subject, error)
                return False
            return True

        task = start_detached(run(), name="recipes-backlog", log_failure=False)
        self._client._core.unfinished.adopt(task, idle=True)
        return task

    async def refresh(self, deadline: float, *, asks: bool = True, always: bool = False) -> bool:
        """Wait for the running check, or start one. Return whether it has succeeded by the deadline."""
        await to_loop()
        task = self.state.checking
        if task is None or task.done() or task.get_loop() is not asyncio.get_running_loop():
            task = self.state.checking = self._start(partial(self._ask_and_check, asks, always))
        await asyncio.wait([task], timeout=max(0, deadline - now()))
        return task.done() and not task.cancelled() and task.result()

    async def _ask_and_check(self, asks: bool, always: bool) -> None:
        """Read the store's space, and measure the backlog if it may be full.

        If the backlog is full and the store is crowded, delete handled messages and measure again.
        """
        gauge = self.gauge
        if asks or gauge.unchecked >= gauge.credit:
            await gauge.ask(self._client)
        if not (always or self._is_recheck_due() or (gauge.is_crowded and not self.state.refusal)):
            return
        await self._check()
        if self.state.refusal and gauge.is_crowded and now() >= gauge.reclaim_at:
            gauge.reclaim_at = now() + REVIEW_SECONDS
            if sum([await reclaim(self._client) for reclaim in reclaimers]):
                await self._check()
                gauge.reclaim_at = now()

    async def _check(self) -> None:
        """Measure the backlog, and record whether it is full."""
        state = self.state
        starts = {to_bytes(prefix): part for part, prefixes in self._parts.items() for prefix in prefixes}
        found = await sample(self._client, [(start, prefix_end(start)) for start in starts])
        counts, sizes = Counter[str](), Counter[str]()
        for part, (count, size) in zip(starts.values(), found, strict=True):
            counts[part] += count
            sizes[part] += size
        # The sample has only the oldest jobs. This producer's newer jobs may be larger, so use the larger mean size.
        item_bytes = max(sizes["items"] // max(1, counts["items"]), state.size // max(1, state.items))
        state.is_read = state.is_slowest_running = counts["readers"] > 0
        letter_bytes = sizes["dead"] // max(1, counts["dead"]) + ITEM_OVERHEAD_BYTES
        dead_bytes = letter_bytes * await self._new_dead_letters(counts["dead"])
        held = Holding(counts["items"], item_bytes, dead_bytes, state.is_read)
        refusal = (
            f"{self._subject} is full, so nothing was stored: it has {held.items:,} waiting or delayed jobs and "
            f"{counts['dead']:,} dead letters; start or add workers, or delete dead letters{self._space_advice()}"
        )
        is_full = held.items >= limit_decision(self.gauge.space, held).capacity
        self._conclude(refusal if is_full else "", held.items + counts["dead"])

    async def _new_dead_letters(self, total: int) -> int:
        """Return how many dead letters were added above the ceiling. Older ones do not show that jobs still fail."""
        if not (total and self._old_dead):
            return total
        stored = await self._client.get(self._old_dead)
        if self.gauge.space.used < above_ceiling(self.gauge.space, thirds=0):
            if stored is not None:
                await if_permitted(self._client.delete(self._old_dead), 0)
            return 0
        if stored is not None and total >= int(stored.value):
            return total - int(stored.value)
        # The count needs a TTL, because no check reads it, and so none deletes it, while the store is not crowded.
        record = self._client.put(self._old_dead, str(total), ttl=timedelta(days=1))
        return 0 if await if_permitted(fits(record), False) else total

    def _space_advice(self) -> str:
        space = self.gauge.space
        remedy = "compact its history" if space.has_history else "delete other data"
        return f"; the store is {space.used / space.quota:.0%} full: {remedy}, or give it more space"

    def _conclude(self, refusal: str, length: int) -> None:
        """Record the result of a check, which has found ``length`` items."""
        state = self.state
        if not state.refusal:
            state.full_length = length
        allowed = state.items + state.full_length - length
        if not state.refusal or allowed > state.items_allowed:
            state.full_since = now()
        state.items_allowed = allowed
        state.refusal = refusal
        state.space = self.gauge.space
        state.checked_at = now()
        self.gauge.recent[self._client.namespace, self.waiters] = state
