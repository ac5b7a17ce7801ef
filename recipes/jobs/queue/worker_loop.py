"""The worker loop behind ``Queue.run`` and ``Work.run``.

One task sends all requests, one *round* at a time. A round acknowledges finished jobs and, in the same txn, claims
items for every free slot and for the prefetch buffer. So a worker never holds more jobs than both can take, and needs
fewer requests per job under load. :mod:`recipes.jobs.queue.prefetch_policy` sizes the buffer.
The loop of :mod:`recipes._core.handler_runner` takes one job at a time from an iterator, so it cannot batch requests.
This one shares only its handling of a single job and its drain.

The slots come from a lane of the process's dispatcher. They are reserved for a claim, and never held while idle.

A queue that is empty or heavily contended is skipped until the worker reaches the head of its wait list.

A job whose previous worker died runs alone in the process (:mod:`recipes._core.crash_isolation`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from contextvars import copy_context
from functools import partial
from typing import Any

from kvserver.errors import Code
from recipes._base.lifecycle import first_of, start_detached
from recipes._base.loggers import get_logger
from recipes._core.crash_isolation import POLL_SECONDS, Suspect, is_isolating, worker_loop
from recipes._core.dispatcher import Lane
from recipes._core.handler_runner import cancellation_check, drain_jobs, handle_one
from recipes._core.leased_key import WakeSink
from recipes._core.threads import HandlerStopwatch
from recipes.client.cancellation import closing, opening
from recipes.client.idempotent_writes import Shield, shielded
from recipes.client.internals import watch_hub
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import SessionState
from recipes.client.session import Session
from recipes.client.watch import Subscription, WatchSpec
from recipes.errors import ClientError, OutcomeUnknownError, SessionLostError
from recipes.jobs.queue.ack_batcher import AckBatcher
from recipes.jobs.queue.candidates import JOBS_MAX
from recipes.jobs.queue.claims import Claimed
from recipes.jobs.queue.consumer import Consumer, ErrorBackoff, release_jobs
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.prefetch_buffer import PrefetchBuffer
from recipes.jobs.queue.prefetch_policy import PrefetchPolicy
from recipes.jobs.queue.scan import QueueScan

logger = get_logger("recipes.queue.slots")

LINGER_SECONDS = 0.1
"""While prefetched jobs are waiting, acknowledgements wait this long after a request for the next claim."""

RETURN_SECONDS = 0.1
"""Workers that claim full batches mostly cause contention, so those that were crowded out return one per interval."""


class _Source:
    """A queue that a worker consumes.

    Attributes:
        awake: Whether to try claiming from it.
        in_line: Whether a task is waiting in its wait list.
        news: The scan that this task made on reaching the head of the list.
        pause_watch: The watch on its pause key, once a buffer of fixed size has been filled.
    """

    def __init__(self, consumer: Consumer) -> None:
        self.consumer = consumer
        self.claimer = consumer._new_claimer()
        self.claimer.isolates = True
        self.awake = True
        self.in_line = False
        self.news: QueueScan | None = None
        self.pause_watch: Subscription | None = None


class WorkerLoop:
    """Runs a handler on the jobs of one or more queues, with bounded concurrency.

    Args:
        consumers: The job sources, in priority order.
        handler: Processes one job.
        lane: The slots.
        prepare: Called before the handler. On failure it must release the job; the next round raises its error.
        prefetch: The number of jobs to claim beyond the slots, or None to adapt it.
    """

    def __init__(
        self,
        consumers: Sequence[Consumer],
        handler: Callable[[Any], Awaitable[None]],
        lane: Lane,
        prepare: Callable[[Any], Awaitable[None]] | None = None,
        prefetch: int | None = 0,
    ) -> None:
        self._client = consumers[0]._client
        self._sources = [_Source(consumer) for consumer in consumers]
        self._handler = handler
        self._prepare = prepare
        self._lane = lane
        self._changed = asyncio.Event()
        self._reserved = 0  # slots taken from the lane, but not yet given to a job
        self._is_starved = False  # whether other lanes use all slots of the process
        self._policy = PrefetchPolicy(prefetch, lane.concurrency, consumers[0]._store.max_tries)
        # A job that the worker holds is in one of these three.
        self._buffer = self._new_buffer()
        self._running: dict[asyncio.Task[None], Job] = {}
        self._acks = AckBatcher(self._client, self._start, self._drop_buffer)
        self._suspects: set[Job] = set()  # running jobs that are waiting to run in isolation
        self._claiming = self._starting = False
        self._is_held_up = False  # whether a suspect kept the last round from claiming
        self._waiters: set[asyncio.Task[None]] = set()
        self._shield = Shield()
        self._context = copy_context()  # a job may be started from the task of the previous one
        self._round_ended = asyncio.Event()
        self._is_stopping: Callable[[], bool] = lambda: False
        self._linger: asyncio.TimerHandle | None = None
        self._stopped = False
        self._error: Exception | None = None  # from another task, raised by the next round

    async def run(self, drain: float) -> None:
        """Process jobs until cancelled, then wait up to ``drain`` seconds for running handlers.

        Raises:
            ClientError: a permanent error occurred.
        """
        is_cancelled = cancellation_check()
        self._is_stopping = lambda: self._stopped or is_cancelled()
        with worker_loop(self._is_busy):
            try:
                await opening(self._client, self._shield.run(self._rounds()))
            finally:
                self._stopped = True
                self._acks.close(OutcomeUnknownError(Code.CANCELLED, "the worker stopped before the response arrived"))
                await drain_jobs(self._running, drain)

    # rounds

    async def _rounds(self) -> None:
        backoff = ErrorBackoff(self._sources[-1].consumer)
        try:
            while True:
                self._changed.clear()
                self._is_starved = False
                if self._buffer.is_closed:
                    await self._release_buffer()
                self._start_prefetched()
                try:
                    busy = await self._round()
                except (SessionLostError, ClientError) as error:
                    self._acks.failed()
                    self._return_slots()
                    await backoff.wait_out(error)
                    continue
                if busy:
                    backoff.reset()
                elif not self._changed.is_set():
                    self._return_slots()
                    await self._idle()
        finally:
            self._stopped = True
            self._return_slots()
            for source in self._sources:
                if source.pause_watch is not None:
                    source.pause_watch.close()
            for waiter in self._waiters:
                waiter.cancel()
            if self._buffer:
                await closing(self._client, self._buffer.release())
            if self._waiters:
                await asyncio.wait(self._waiters)

    async def _idle(self) -> None:
        """Wait until another round may have something to do."""
        if self._is_starved:
            await first_of(self._changed.wait(), self._wait_for_slot())
        elif self._is_held_up or self._has_job_to_start:  # by a suspect, perhaps of another thread
            await asyncio.sleep(POLL_SECONDS)
        else:
            await self._changed.wait()

    def _is_busy(self) -> bool:
        """Return whether a crash of the process would cost a job of this loop an attempt."""
        if self._claiming or self._starting or self._acks:
            return True
        return any(job not in self._suspects and not job.lost.is_set() for job in self._running.copy().values())

    async def _round(self) -> bool:
        """Acknowledge and claim once; return whether there was anything to do."""
        self._claiming = True  # before the check: see crash_isolation
        self._is_held_up = is_isolating()
        self._claiming = not self._is_held_up
        try:
            if self._error is not None:
                error, self._error = self._error, None
                raise error
            return (self._claiming and await self._claim_next()) or await self._acknowledge()
        finally:
            self._claiming = False
            self._round_ended.set()

    async def _claim_next(self) -> bool:
        for source in self._sources:
            if not (source.awake and self._wants_jobs):
                continue
            session = await source.consumer._live_session()
            if await self._has_candidates(source):
                if not await self._claim(source, session):
                    break
                self._start_lingering()
                if source.claimer.candidates.crowded:
                    self._rest(source, session, RETURN_SECONDS if source.claimer.candidates.takes_full_batches else 0)
                return True
            self._rest(source, session)
        return False

    async def _acknowledge(self) -> bool:
        if not (self._acks.finished or self._acks.counts) or (self._linger and self._buffer):
            return False
        with self._shield:
            await self._acks.send(self._sources[-1].claimer.jobs_max)
        self._start_lingering()
        return True

    def _start_lingering(self) -> None:
        def end() -> None:
            self._linger = None
            self._changed.set()

        if self._buffer:
            if self._linger is not None:
                self._linger.cancel()
            self._linger = asyncio.get_running_loop().call_later(LINGER_SECONDS, end)

    async def _has_candidates(self, source: _Source) -> bool:
        claimer = source.claimer
        news, source.news = source.news, None
        if news is not None:
            claimer.candidates.learn(news)
            claimer.candidates.untried = False
        claimer.candidates.prefetch = self._policy.target(claimer.candidates.backlog)
        wanted = self._wanted(source)
        if not claimer.candidates.suffice(wanted):
            await claimer.scan(wanted)
        if claimer.candidates.is_paused:
            self._drop_buffer()
        return bool(claimer.candidates.free)

    @property
    def _buffer_size(self) -> int:
        return self._policy.size(max([source.claimer.candidates.backlog for source in self._sources]))

    @property
    def _room(self) -> int:
        """The number of jobs that the worker can claim once the finished ones are acknowledged."""
        return self._lane.concurrency + self._buffer_size - len(self._running) - len(self._buffer)

    @property
    def _wants_jobs(self) -> bool:
        if self._is_starved:
            return False
        return self._room >= (min(JOBS_MAX, self._policy.batch(self._buffer_size)) if self._buffer else 1)

    def _wanted(self, source: _Source) -> int:
        return max(1, min(source.claimer.jobs_max, self._room))

    async def _claim(self, source: _Source, session: Session) -> bool:
        """Claim for the free slots and the buffer. Return False if there is no room for any job."""
        claimer = source.claimer
        left_over = max(0, len(self._acks.finished) - claimer.jobs_max)  # these jobs stay claimed beyond this round
        wanted = min(claimer.jobs_max, self._room - left_over)
        slots = 0
        if not self._buffer:
            slots = self._reserve(min(wanted, self._lane.concurrency - len(self._running)))
            wanted = min(wanted, slots + self._buffer_size)
        if wanted <= 0:
            return False
        before = self._sources[: self._sources.index(source)]
        rather = [other.claimer for other in before]
        immediate: list[Claimed] = []
        try:
            with self._shield:
                await self._acks.load(claimer.jobs_max)
                claimed = await claimer.claim(session, wanted, self._acks, rather, slots, self._buffer.expect)
                immediate = [one for one in claimed or () if one.to_count is None]
                self._buffer.extend([one for one in claimed or () if one.to_count])
        except BaseException:
            self._buffer.extend([])
            await shielded(release_jobs(*map(claimer.job, immediate)))
            raise
        self._policy.record_claim([len(one.value) for one in claimed or ()])
        if self._buffer and self._policy.hold_seconds is None:
            self._watch_for_pause(source)
        for one in immediate:
            self._launch(one)
        if claimed is None:
            for other in before:
                other.awake = True
                other.claimer.candidates.invalidate()
        return True

    # slots

    def _reserve(self, wanted: int) -> int:
        """Return how many of ``wanted`` slots are reserved."""
        self._reserved += self._lane.try_acquire(wanted - self._reserved)
        self._is_starved = wanted > 0 and not self._reserved
        return max(0, min(wanted, self._reserved))

    async def _wait_for_slot(self) -> None:
        await self._lane.acquire()
        self._reserved += 1

    def _return_slots(self) -> None:
        self._lane.release(self._reserved)
        self._reserved = 0

    # the buffer

    def _new_buffer(self) -> PrefetchBuffer:
        return PrefetchBuffer(self._client, self._policy.hold_seconds, self._changed.set)

    def _drop_buffer(self) -> None:
        """Start no prefetched item: whoever deleted one claim may have deleted theirs too."""
        self._buffer.close()
        self._changed.set()

    def _watch_for_pause(self, source: _Source) -> None:
        """Release a buffer without a time limit at a pause. A busy worker has no other watch, and may send nothing."""

        def paused(_: ClientError | None) -> None:
            self._buffer.is_closed = True  # even an empty one: a claim from before the pause may be in flight
            self._changed.set()

        if source.pause_watch is None or source.pause_watch.closed:
            spec = WatchSpec(self._client.namespace + to_bytes(source.claimer.store.pause_key), deletes=False)
            since = source.claimer.candidates.revision + 1
            source.pause_watch = watch_hub(self._client).add(spec, WakeSink(paused), since)

    async def _release_buffer(self) -> None:
        await self._buffer.release()
        self._buffer = self._new_buffer()
        self._policy.reset()

    # waiting

    def _rest(self, source: _Source, session: Session, pause: float = 0) -> None:
        if source.news is not None:
            return
        source.awake = False
        if not source.in_line:
            source.in_line = True
            waiter = start_detached(self._wait(source, session, pause), name="recipes-in-line")
            self._waiters.add(waiter)
            waiter.add_done_callback(self._waiters.discard)

    async def _wait(self, source: _Source, session: Session, pause: float) -> None:
        line = source.consumer._line
        async with AsyncExitStack() as stack:
            try:
                await stack.enter_async_context(line.turn(session))
                await asyncio.sleep(pause)
                source.news = await line.until_free(session, source.claimer.candidates.to_read(self._wanted(source)))
            except Exception as error:
                self._error = error
            source.awake, source.in_line = True, False
            self._changed.set()
            self._round_ended.clear()
            await self._round_ended.wait()  # leaving the list would delay the claim, and wake the next worker in vain

    # jobs

    def _start(self, job: Job, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="recipes-job", context=self._context.copy())
        self._running[task] = job
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        job = self._running.pop(task)
        self._acks.counts.pop(job, None)
        if job._is_claim_deleted:
            self._drop_buffer()
        if not job._is_acknowledged:  # it may be free again, ahead of all cached candidates
            for source in self._sources:
                source.claimer.candidates.invalidate()
        self._changed.set()

    def _free_slot(self, _: asyncio.Task[None]) -> None:
        self._lane.release()
        self._start_prefetched()

    @property
    def _has_job_to_start(self) -> bool:
        has_slot = len(self._running) < self._lane.concurrency and not self._is_starved
        return has_slot and bool(self._buffer) and not self._buffer.is_closed

    def _start_prefetched(self) -> None:
        """Fill the free slots from the buffer."""
        while self._has_job_to_start and not self._is_stopping():
            self._starting = True  # before the check: see crash_isolation
            try:
                if is_isolating() and not self._buffer.first.is_suspect:  # a suspect waits in its slot
                    return
                if not self._reserve(1) or (item := self._buffer.pop()) is None:
                    return
                if item.session.state is not SessionState.LOST:
                    self._launch(item)
            finally:
                self._starting = False

    def _launch(self, claimed: Claimed) -> None:
        """Start a job in a reserved slot."""
        job = claimed.claimer.job(claimed)
        if claimed.to_count == "after start":
            self._acks.counts[job] = partial(claimed.claimer.counting, claimed)
        if claimed.to_count == "before start" and claimed.is_suspect:
            suspect = Suspect(is_last=job.tries >= job._store.max_tries)
            self._suspects.add(job)
            job.lost.add_callback(suspect.close)
            task = self._start(job, self._handle_alone(job, suspect, claimed))
            task.add_done_callback(lambda _: suspect.close())
        else:
            task = self._start(job, self._handle(job, claimed))
        self._reserved -= 1
        task.add_done_callback(self._free_slot)

    async def _handle_alone(self, job: Job, suspect: Suspect, claimed: Claimed) -> None:
        while not (self._stopped or job.lost.is_set() or suspect.try_start()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        self._suspects.remove(job)
        await (self._handle(job, claimed) if suspect.is_started else release_jobs(job))

    async def _handle(self, job: Job, claimed: Claimed) -> None:
        try:
            if claimed.to_count == "before start" and not await claimed.claimer.start(claimed):
                self._drop_buffer()
                return
            if self._prepare is not None:
                await self._prepare(job)
        except (SessionLostError, ClientError) as error:
            self._drop_buffer()
            self._error = error
            return
        except asyncio.CancelledError:
            await closing(self._client, release_jobs(job))  # the attempt may have been counted
            raise
        if claimed.is_suspect:
            logger.info("%r runs alone: the worker of its previous attempt died", job, extra=job._attempt.fields)
        await handle_one(job, self._perform, self._is_stopping)

    async def _perform(self, job: Job) -> None:
        stopwatch = HandlerStopwatch()
        try:
            await self._handler(job)
        finally:
            self._policy.record(stopwatch.seconds)
        job._batch_ack = self._batch_ack  # only now: a handler may exit its own `async with job` and continue

    def _batch_ack(self, job: Job) -> bool:
        """Batch the acknowledgement of the calling task's job. Return False if the loop has stopped."""
        task = asyncio.current_task()
        if self._stopped or task is None:
            return False
        del self._running[task]
        task.remove_done_callback(self._ended)
        task.remove_done_callback(self._free_slot)
        self._acks.add(job)
        self._free_slot(task)
        if self._is_starved or self._wants_jobs or not (self._linger and self._buffer):
            self._changed.set()
        return True
