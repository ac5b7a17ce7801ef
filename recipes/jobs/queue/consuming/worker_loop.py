"""The worker loop behind ``Queue.run``, ``Work.run``, ``@svc.task`` and ``kvctl queue work``.

It does the I/O for one lane of the dispatcher (:mod:`recipes._core.handlers.dispatcher`). One task sends all requests,
one *round* at a time. A round acknowledges finished jobs and, in the same txn, claims what the lane has room for. So a
worker needs fewer requests per job under load.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from contextvars import Context
from datetime import timedelta
from typing import Any, NamedTuple

from kvserver.errors import Code
from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.dispatcher import Dispatcher, Lane
from recipes._core.handlers.handler_runner import Runner
from recipes._core.handlers.long_calls import overdue_problem
from recipes._core.handlers.prefetch_policy import PrefetchPolicy
from recipes._runtime.event_loops.background import lease_loop
from recipes._runtime.event_loops.cross_thread import post_unless_closed
from recipes._runtime.loggers import get_logger
from recipes.client.cancellation import closing, opening
from recipes.client.client import Client
from recipes.client.idempotent_writes import Shield, shielded
from recipes.client.lease_clock import now
from recipes.client.session import Session
from recipes.client.transport.keepalive import KeepaliveHub
from recipes.errors import ClientError, OutcomeUnknownError, SessionLostError
from recipes.jobs.queue.consuming.ack_batcher import AckBatcher
from recipes.jobs.queue.consuming.claim_txn import ClaimTxn
from recipes.jobs.queue.consuming.consumer import Consumer, ErrorBackoff, release_jobs
from recipes.jobs.queue.consuming.job_attempt import JobAttempt, WorkerParts, releases
from recipes.jobs.queue.consuming.source import Source
from recipes.jobs.queue.job import Job, QueueItem

logger = get_logger(__name__)

MOVING_FACTOR = 4
"""While prefetched items keep starting, their time limit is this many times longer. Releasing them would add load."""

CHECKS = 4
"""How often the items are checked within their time limit."""


class RunOptions(NamedTuple):
    """The validated arguments of ``Queue.run``."""

    concurrency: int
    prefetch: int | None
    ttl: int | timedelta
    drain: float
    owner: str | None = None
    on_dead_letter: Callable[[QueueItem], object] | None = None


class WorkerLoop:
    """Runs a handler on the jobs of one or more queues. Create it in the task that calls :meth:`run`.

    Args:
        consumers: The queues, in priority order.
        handler: Processes one job.
        dispatcher: The slots of the process.
        concurrency: The most slots that it uses.
        prefetch: The number of jobs to claim beyond the slots, or None to adapt it.
        announce: See :class:`~recipes.jobs.queue.consuming.job_attempt.WorkerParts`.
    """

    def __init__(
        self,
        consumers: Sequence[Consumer],
        handler: Handler[Any],
        dispatcher: Dispatcher,
        concurrency: int,
        prefetch: int | None = 0,
        announce: Callable[[Any], Awaitable[None]] | None = None,
    ) -> None:
        policy = PrefetchPolicy(prefetch, concurrency, consumers[0]._store.max_tries)
        self._client = consumers[0]._client
        overdue = overdue_problem(self._client, logger, f"queue {consumers[-1]._store.name!r}")
        source = self._client.namespace, consumers[-1]._store.limit.waiters, ""
        self._runner: Runner[JobAttempt] = Runner(
            dispatcher, concurrency, policy, overdue=overdue, recipe="jobs", source=source
        )
        self._lane = self._runner.lane
        self._sources = [Source(consumer, self._runner, self._withdraw) for consumer in consumers]
        self._acks = AckBatcher(self._client, self._runner.wake, self._withdraw)
        self._parts = WorkerParts(self._runner, handler, self._acks, announce, self._withdraw)
        self._watchdog = PrefetchWatchdog(self._client, self._lane, self._on_withdrawn)
        self._shield = Shield()
        # This is an error that an attempt has reported. The next round of the loop raises it.
        self._error: Exception | None = None

    async def run(self, drain: float) -> None:
        """Process jobs until cancelled, then wait up to ``drain`` seconds for running handlers.

        Raises:
            ClientError: a permanent error occurred.
        """
        async with AsyncExitStack() as stack:
            for source in self._sources:
                stack.push_async_callback(source.close)
            try:
                await opening(self._client, self._shield.run(self._rounds()))
            finally:
                self._acks.close(OutcomeUnknownError(Code.CANCELLED, "the worker stopped before the response arrived"))
                stack.push_async_callback(self._acks.wait_for_separate, now() + drain)
                await self._runner.drain(drain)

    async def _rounds(self) -> None:
        backoff = ErrorBackoff(self._sources[-1].consumer)
        try:
            while True:
                self._runner.changed.clear()
                try:
                    is_busy = await self._round()
                except (SessionLostError, ClientError) as error:
                    self._acks.failed()
                    self._lane.unreserve()
                    await backoff.wait_out(error)
                    continue
                if is_busy:
                    backoff.reset()
                elif not self._runner.changed.is_set():
                    if not self._lane.is_starved:
                        self._lane.unreserve()
                    await self._runner.changed.wait()
        finally:
            self._withdraw()
            self._lane.unreserve()
            async with AsyncExitStack() as stack:
                for source in self._sources:
                    stack.push_async_callback(source.stop_claiming)
                if self._lane.withdrawn or self._lane.refused:
                    await closing(self._client, self._release())

    async def _round(self) -> bool:
        """Release, acknowledge and claim once; return whether there was anything to do."""
        try:
            if self._lane.withdrawn or self._lane.refused:
                await self._release()
            error, self._error = self._error, None
            if error is not None:
                raise error
            is_busy = await self._claim_next() or await self._acknowledge()
        finally:
            for source in self._sources:
                source.round_ended.set()
        if is_busy and self._lane.prefetched:
            self._acks.linger()
        return is_busy

    async def _acknowledge(self) -> bool:
        if not (self._acks.finished or self._acks.counts) or (self._acks.is_lingering and self._lane.prefetched):
            return False
        with self._shield:
            await self._acks.send(self._sources[-1].claimer.jobs_max)
        return True

    async def _claim_next(self) -> bool:
        for source in self._sources:
            if not (source.is_awake and self._lane.wanted() > len(self._acks.alone)):
                continue
            session = await source.consumer._live_session()
            most = await source.find()
            self._lane.backlog = max([one.claimer.candidates.backlog for one in self._sources])
            if not most:
                source.rest(session)
                continue
            if not await self._claim(source, session, most):
                return False
            if source.claimer.candidates.crowded:
                source.rest(session, is_crowded=True)
            return True
        return False

    async def _claim(self, source: Source, session: Session, most: int) -> bool:
        """Claim up to ``most`` jobs, and give them to the lane. Return False if it has no room for any."""
        claimer, lane = source.claimer, self._lane
        unacknowledged = len(self._acks.alone) + max(0, len(self._acks.finished) - claimer.jobs_max)
        wanted, slots = lane.plan_claim(min(most, lane.wanted() - unacknowledged))
        if wanted <= 0:
            return False
        before = self._sources[: self._sources.index(source)]
        prefetching: ClaimTxn | None = None
        jobs: list[Job] | None = []

        def on_prefetch(claim: ClaimTxn) -> None:
            nonlocal prefetching
            prefetching = lane.claim = claim
            source.watch_for_pause()
            self._watchdog.expect(claim)

        try:
            with self._shield:
                await self._acks.load(claimer.jobs_max)
                rather = [other.claimer for other in before]
                jobs = await claimer.claim(session, wanted, self._acks, rather, slots, on_prefetch)
            # The worker is stopping, but its cancellation has not reached this task yet. Do not start the claimed jobs.
            if self._runner.is_stopping():
                raise asyncio.CancelledError
        except BaseException:
            lane.claim = None
            lane.withdrawn += [JobAttempt(self._parts, claimer, job) for job in jobs or () if job._claimed.to_count]
            await shielded(release_jobs(*[job for job in jobs or () if not job._claimed.to_count]))
            raise
        if jobs is None:
            for other in before:
                other.is_awake = True
                other.claimer.candidates.invalidate()
        self._hand_over(source, jobs or [], prefetching)
        return True

    def _hand_over(self, source: Source, jobs: list[Job], claim: ClaimTxn | None) -> None:
        """Start the jobs whose attempts the claim has counted. The lane decides about the others."""
        self._lane.policy.record_claim([len(job.value) for job in jobs])
        uncounted = []
        for job in jobs:
            attempt = JobAttempt(self._parts, source.claimer, job)
            if job._claimed.to_count:
                uncounted.append(attempt)
            else:
                self._lane.start(attempt)
        if not self._lane.claimed(uncounted, claim):
            self._on_withdrawn(uncounted)
        if jobs:
            source.stop_cancelled()
        self._lane.backlog = max([one.claimer.candidates.backlog for one in self._sources])

    def _withdraw(self, error: Exception | None = None) -> None:
        """Withdraw all prefetched jobs: the queue is paused, or a claim was deleted and others may be gone too."""
        self._error = self._error or error
        self._on_withdrawn(self._lane.withdraw()[0])

    def _on_withdrawn(self, attempts: list[JobAttempt]) -> None:
        if attempts:
            self._lane.policy.reset()
        self._runner.wake()

    async def _release(self) -> None:
        """Return the withdrawn and refused jobs to their queues, retrying while their session lives."""
        for attempt in self._lane.refused:
            next(source for source in self._sources if source.claimer is attempt.claimer).hide(attempt)
        self._lane.withdrawn += self._lane.refused
        self._lane.refused.clear()
        attempts = self._lane.withdrawn.copy()
        for claimer, session, txn in releases(attempts):
            try:
                await claimer.release(session, txn)
            except (SessionLostError, ClientError) as error:
                logger.info("%s; %d prefetched items are released with their session", error, len(txn.then))
        for attempt in attempts:
            attempt.discard()
        del self._lane.withdrawn[: len(attempts)]


class PrefetchWatchdog:
    """Limits how long one lane's prefetched items wait, if its policy has such a limit.

    A handler that blocks the event loop also blocks the loop's timers, while another thread keeps the claims alive. So
    the watchdog runs on that thread too. It makes one attempt to release the items, and those of a claim whose response
    the loop has not read. The worker repeats the release, with retries, when its loop runs again.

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
        """Monitor a claim in flight, and then its items. While the event loop runs, a late response is not a stall."""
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
