"""One queue of a worker: finds its candidates, waits for more, and reports pauses and cancellations.

A queue that is empty or heavily contended is skipped until the worker reaches the head of its wait list.

A crashed job that this process may not start now is released, and *hidden* from its scans until it may. Meanwhile the
worker stays out of the wait list, so that workers with room for that job move up, and watches the queue by itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import NamedTuple

from recipes._core.handlers.crash_isolation import Suspicion
from recipes._core.handlers.handler_runner import Runner
from recipes._core.leases.leased_key import WakeSink
from recipes._core.mirror.prefix_mirror import Mirror
from recipes._core.rejected_watch import retry_seconds
from recipes._core.stop_signal import StopReason
from recipes._runtime.event_loops.cross_thread import post_unless_closed
from recipes._runtime.lifecycle import cancel_and_wait, first_of, start_detached
from recipes._runtime.loggers import get_logger
from recipes.client.key_ranges import to_bytes
from recipes.client.session import Session
from recipes.client.transport.watch import Subscription, WatchSpec
from recipes.errors import ClientError
from recipes.jobs.queue.consuming.consumer import Consumer
from recipes.jobs.queue.consuming.job_attempt import JobAttempt
from recipes.jobs.queue.keys import CANCELLED, cancelled_key
from recipes.jobs.queue.scan import QueueScan

logger = get_logger(__name__)

RETURN_SECONDS = 0.1
"""Workers that were crowded out and claim full batches rejoin at one per this interval, to limit contention."""


class _Refusal(NamedTuple):
    """Why a job was released, and the revision of that claim."""

    suspicion: Suspicion
    revision: int


class Source:
    """A queue that a worker consumes.

    Args:
        on_pause: Called when the queue is paused after :meth:`watch_for_pause`.

    Attributes:
        is_awake: Whether to try claiming from it.
        round_ended: The worker sets it after each round.
    """

    def __init__(self, consumer: Consumer, runner: Runner[JobAttempt], on_pause: Callable[[], None]) -> None:
        self.consumer = consumer
        self.claimer = consumer._new_claimer(isolates=True)
        self.is_awake = True
        self.round_ended = asyncio.Event()
        self._store = self.claimer.store
        self._runner = runner
        self._on_pause = on_pause
        # This is the result of the last wait for a free item: a scan, or the error that ended the wait.
        self._news: QueueScan | Exception | None = None
        self._waiters: set[asyncio.Task[None]] = set()
        self._is_waiting = False
        self._refused: dict[str, _Refusal] = {}
        self._isolation_opened = asyncio.Event()
        self._pauses: Subscription | None = None
        self._notices: Mirror | None = None
        # This counts how often the watch of the `_notices` mirror has failed since it last started. The count
        # determines the delay before the next retry.
        self._earlier_rejections = 0

    # The methods below find items to claim.

    async def find(self) -> int:
        """Make sure that the candidates are fresh. Return how many may be claimed in one txn, or 0 if there is none."""
        candidates = self.claimer.candidates
        lane = self._runner.lane
        news, self._news = self._news, None
        if isinstance(news, Exception):
            raise news
        if news is not None:
            candidates.learn(news)
            candidates.untried = False
        candidates.prefetch = lane.policy.target(candidates.backlog)
        if not candidates.suffice(self._wanted()) or self._refused:
            hidden = self._hidden()
            await self.claimer.scan(self._wanted(), hidden)
            listed = set(hidden).union(place.id for place in candidates.free) if self._refused else ()
            self._refused = {job: refusal for job, refusal in self._refused.items() if job in listed}
        if not candidates.free:
            return 0
        refusal = self._refused.get(candidates.free[0].id)
        is_suspect_next = refusal is not None and refusal.suspicion is Suspicion.SUSPECT
        return 1 if is_suspect_next else self.claimer.jobs_max

    def _wanted(self) -> int:
        return max(1, min(self.claimer.jobs_max, self._runner.lane.wanted()))

    def hide(self, attempt: JobAttempt) -> None:
        """Exclude a job from this worker's claims until crash isolation allows it to run."""
        job = attempt.item
        # Warn only for the first job, because one crash can affect many jobs.
        if not self._refused:
            logger.warning(
                "job %s of queue %r is left to other workers for now: its worker died, and it must not run beside "
                "another such job",
                job.id,
                self._store.name,
                extra=attempt.trace.fields,
            )
        self._refused[job.id] = _Refusal(attempt.suspicion, job.fencing_token)

    def _hidden(self) -> dict[str, int]:
        self._isolation_opened.clear()
        admits = self._runner.isolation.admits
        return {
            job: revision
            for job, (suspicion, revision) in self._refused.items()
            if not admits(suspicion, self._on_isolation_open)
        }

    def _on_isolation_open(self) -> None:
        post_unless_closed(self._runner.loop, self._isolation_opened.set)

    # The methods below wait for a free item.

    def rest(self, session: Session, *, is_crowded: bool = False) -> None:
        """Skip this queue until it has a free item for this worker."""
        if self._news is not None:
            return
        self.is_awake = False
        if not self._is_waiting:
            self._is_waiting = True
            seconds = RETURN_SECONDS if is_crowded and self.claimer.candidates.takes_full_batches else 0
            waiter = start_detached(self._wait(session, seconds), name="recipes-in-line")
            self._waiters.add(waiter)
            waiter.add_done_callback(self._waiters.discard)

    async def _wait(self, session: Session, seconds: float) -> None:
        line = self.consumer._line
        to_read = self.claimer.candidates.to_read
        async with AsyncExitStack() as stack:
            try:
                if hidden := self._hidden():
                    await first_of(line.until_free(session, to_read(1), hidden=hidden), self._isolation_opened.wait())
                    self.claimer.candidates.invalidate()
                else:
                    await stack.enter_async_context(line.turn(session))
                    await asyncio.sleep(seconds)
                    self._news = await line.until_free(session, to_read(self._wanted()))
            except Exception as error:
                self._news = error
            self.is_awake = True
            self._is_waiting = False
            self._runner.wake()
            self.round_ended.clear()
            # Stay in the wait list until the worker has tried to claim the item. Leaving earlier would delay the claim,
            # and would wake the next worker needlessly.
            await self.round_ended.wait()

    # The methods below watch for pauses and cancellations. A busy worker needs these watches, because it has no other
    # watch and may send no request for a long time.

    def watch_for_pause(self) -> None:
        """Watch the pause key from the last scan on."""
        if self._pauses is None or self._pauses.closed:
            client = self._store.client
            spec = WatchSpec(client.namespace + to_bytes(self._store.pause_key), deletes=False)
            since = self.claimer.candidates.revision + 1
            self._pauses = client._core.watches.add(spec, WakeSink(lambda _: self._on_pause()), since)

    def stop_cancelled(self, _: object = None) -> None:
        """Stop the attempts whose jobs have a notice (:mod:`recipes.jobs.queue.cancel`), from now on."""
        store = self._store
        if self._notices is None:
            prefix = to_bytes(store.base + CANCELLED)
            self._notices = Mirror(
                store.client,
                prefix,
                on_change=self.stop_cancelled,
                on_failed=self._watch_failed,
                on_watching=self._watch_started,
                resumes=False,
                recipe="jobs",
            )
            self._notices.relist()
        if not self._notices.state:
            return
        lane = self._runner.lane
        # Copy the prefetched attempts before the running ones, so that an attempt that starts in between is not missed.
        for attempt in (*lane.prefetched.copy(), *lane.running.copy()):
            job = attempt.item
            notice = store.client.namespace + to_bytes(cancelled_key(store.name, job.id, job.fencing_token))
            if notice in self._notices.state and not job.lost.is_set():
                logger.info("job %s of queue %r was cancelled", job.id, store.name, extra=attempt.trace.fields)
                attempt.cancel(StopReason.CANCEL)

    def _watch_started(self) -> None:
        self._earlier_rejections = 0

    def _watch_failed(self, error: ClientError) -> None:
        """Watch again after a delay. Leave the report to the claims, which need the same permission."""
        name = self._store.name
        logger.info("queue %r: cannot watch for cancellations: %s", name, error, extra={"queue": name})
        if self._notices is not None and not self._store.client._core.watches.closed:
            self._notices.relist(retry_seconds(error, self._earlier_rejections))
            self._earlier_rejections += 1

    async def stop_claiming(self) -> None:
        """Leave the wait list."""
        if self._pauses is not None:
            self._pauses.close()
        await cancel_and_wait(self._waiters)

    async def close(self) -> None:
        """Stop watching for cancellations."""
        if self._notices is not None:
            await self._notices.close()
