"""Withdraws a worker's prefetched items when they wait too long.

A handler that blocks the event loop also blocks the loop's timers, while another thread keeps the claims alive. So the
watchdog runs on that thread too. It makes one attempt to release the items, and those of a claim whose response the
loop has not read. The worker repeats the release, with retries, when its loop runs again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context

from recipes._core.handlers.dispatcher import Lane
from recipes._runtime.event_loops.background import lease_loop
from recipes._runtime.event_loops.cross_thread import post_unless_closed
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.client.transport.keepalive import KeepaliveHub
from recipes.jobs.queue.consuming.claim_txn import ClaimTxn
from recipes.jobs.queue.consuming.job_attempt import JobAttempt, releases

MOVING_FACTOR = 4
"""While items keep starting, they may wait this many times as long: on an overloaded machine a release adds load."""

CHECKS = 4
"""How often the items are checked within their time limit."""


class PrefetchWatchdog:
    """Limits how long one lane's prefetched items wait, if its policy has such a limit.

    Args:
        client: The worker's client.
        lane: The worker's lane.
        on_withdrawn: Called on the worker's loop with the items.
    """

    def __init__(
        self, client: Client, lane: Lane[JobAttempt], on_withdrawn: Callable[[list[JobAttempt]], None]
    ) -> None:
        self._client = client
        self._lane = lane
        self._hold_seconds = lane.policy.hold_seconds or 0.0
        self._on_withdrawn = on_withdrawn
        self._loop = asyncio.get_running_loop()
        self._loop_ran_at = 0.0
        # This timer runs on the thread that keeps leases alive, and not on the worker's event loop.
        self._timer: asyncio.TimerHandle | None = None

    def expect(self, claim: ClaimTxn) -> None:
        """Watch a claim in flight, and then its items. While the loop runs, only the response is late."""
        if self._hold_seconds and self._lane.claim is claim:
            self._loop_ran_at = now()
            hub = self._client._core.keepalives(own_thread=True)
            if self._timer is None:
                lease_loop().call_soon_threadsafe(self._check, hub, None, 0.0, context=Context())
            self._loop.call_later(self._hold_seconds / 2, self.expect, claim, context=Context())

    def _check(self, hub: KeepaliveHub, last_head: object, moved_at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        # Clear the timer before reading the lane, so that a claim that begins from now on schedules a new check.
        self._timer = None
        # Read the claim before the prefetched items. Another thread moves the claimed items to `prefetched`, so reading
        # in the opposite order could miss both the claim and its items.
        is_claiming = self._lane.claim is not None
        head = next(iter(self._lane.prefetched.copy()), None)
        if head is None and not is_claiming:
            return
        if head is not last_head:
            moved_at = now()
        deadline = self._loop_ran_at + self._hold_seconds
        if head is not None:
            deadline = min(moved_at + self._hold_seconds, head.claimed_at + MOVING_FACTOR * self._hold_seconds)
        if now() >= deadline:
            self._withdraw(hub)
            return
        seconds = min(deadline - now(), self._hold_seconds / CHECKS)
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check, hub, head, moved_at)

    def _withdraw(self, hub: KeepaliveHub) -> None:
        attempts, claim = self._lane.withdraw()
        if isinstance(claim, ClaimTxn):
            hub.txn_soon(claim.undoing().message(self._client.namespace))
        for _, _, txn in releases(attempts):
            hub.txn_soon(txn.message(self._client.namespace))
        post_unless_closed(self._loop, lambda: self._on_withdrawn(attempts))
