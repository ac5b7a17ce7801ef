"""The worker loop behind ``Queue.run`` and ``Work.run``.

One task sends all requests, one *round* at a time. A round acknowledges finished jobs and, in the same txn, claims
items for every free slot and for the prefetch buffer. So a worker never holds more jobs than both can take, and needs
fewer requests per job under load.

A queue that is empty or heavily contended is skipped until the worker reaches the head of its wait list.

A job whose previous worker died runs alone in the process (:mod:`recipes._core.crash_isolation`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any

from kvserver.errors import Code
from recipes._base.lifecycle import start_detached
from recipes._base.loggers import get_logger
from recipes._core.crash_isolation import POLL_SECONDS, Suspect, is_isolating, worker_loop
from recipes._core.handler_runner import drain_jobs, handle_one
from recipes.client.cancellation import closing, opening
from recipes.client.idempotent_writes import Shield, shielded
from recipes.client.lease_clock import now
from recipes.client.session import Session
from recipes.errors import ClientError, OutcomeUnknownError, SessionLostError
from recipes.jobs.queue.ack_batcher import AckBatcher
from recipes.jobs.queue.candidates import PrefetchCandidates
from recipes.jobs.queue.claims import JOBS_MAX, Claimed
from recipes.jobs.queue.consumer import Consumer, ErrorBackoff, release_jobs
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.scan import QueueScan

logger = get_logger("recipes.queue.slots")

PREFETCH_MAX = 1000
"""The largest ``prefetch``. Each prefetched item is released by its own request on shutdown."""

LINGER_SECONDS = 0.02
"""While prefetched jobs are waiting, acknowledgements wait this long after a request for the next claim."""

QUICK_SECONDS = 0.02
"""Jobs shorter than this mostly cause contention, so a worker that was crowded out does not return immediately."""


class _Source:
    """A queue that a worker consumes.

    Attributes:
        awake: Whether to try claiming from it.
        in_line: Whether a task is waiting in its wait list.
        news: The scan that this task made on reaching the head of the list.
    """

    def __init__(self, consumer: Consumer, prefetches: bool) -> None:
        self.consumer = consumer
        self.claimer = consumer._new_claimer()
        self.claimer.isolates = True
        if prefetches:
            self.claimer.candidates = PrefetchCandidates()
        self.awake = True
        self.in_line = False
        self.news: QueueScan | None = None


class WorkerLoop:
    """Runs a handler on the jobs of one or more queues, with bounded concurrency.

    Args:
        consumers: The job sources, in priority order.
        handler: Processes one job.
        concurrency: The number of slots.
        prepare: Called before the handler. On failure it must release the job; the next round raises its error.
        prefetch: The number of jobs to claim beyond the slots.
    """

    def __init__(
        self,
        consumers: Sequence[Consumer],
        handler: Callable[[Any], Awaitable[None]],
        concurrency: int,
        prepare: Callable[[Any], Awaitable[None]] | None = None,
        prefetch: int = 0,
    ) -> None:
        self._client = consumers[0]._client
        self._sources = [_Source(consumer, prefetch > 0) for consumer in consumers]
        self._handler = handler
        self._prepare = prepare
        self._concurrency = concurrency
        self._capacity = concurrency + prefetch
        self._refill = min(JOBS_MAX, max(1, (prefetch + 1) // 2))  # the buffer is refilled in batches
        # A job that the worker holds is in one of these three.
        self._prefetched: deque[tuple[Job, _Source, Claimed]] = deque()
        self._running: dict[asyncio.Task[None], Job] = {}
        self._acks = AckBatcher(self._client, self._start)
        self._suspects: set[Job] = set()  # running jobs that are waiting to run in isolation
        self._claiming = self._starting = False
        self._waiters: set[asyncio.Task[None]] = set()
        self._shield = Shield()
        self._context = copy_context()  # a job may be started from the task of the previous one
        self._changed = asyncio.Event()
        self._round_ended = asyncio.Event()
        self._is_stopping: Callable[[], bool] = lambda: False
        self._linger: asyncio.TimerHandle | None = None
        self._jobs_are_quick = False
        self._stopped = False
        self._error: Exception | None = None  # from another task, raised by the next round

    async def run(self, drain: float) -> None:
        """Process jobs until cancelled, then wait up to ``drain`` seconds for running handlers.

        Raises:
            ClientError: a permanent error occurred.
        """
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        cancelling = task.cancelling()
        self._is_stopping = lambda: self._stopped or task.cancelling() > cancelling
        with worker_loop(self._is_busy):
            try:
                await opening(self._client, self._shield.run(self._rounds()))
            finally:
                self._stopped = True
                self._acks.close(OutcomeUnknownError(Code.CANCELLED, "the worker stopped before the response arrived"))
                while self._prefetched:
                    job, _, _ = self._prefetched.popleft()
                    self._start(job, release_jobs([job]))
                await drain_jobs(self._running, drain)

    # rounds

    async def _rounds(self) -> None:
        backoff = ErrorBackoff(self._sources[-1].consumer)
        try:
            while True:
                self._changed.clear()
                self._start_prefetched()
                self._claiming = True
                may_claim = not is_isolating()
                self._claiming = may_claim
                try:
                    busy = await self._round(may_claim)
                except (SessionLostError, ClientError) as error:
                    self._claiming = False
                    self._round_ended.set()
                    self._acks.failed()
                    await backoff.wait_out(error)
                    continue
                self._claiming = False
                self._round_ended.set()
                if busy:
                    backoff.reset()
                elif not may_claim or self._has_job_to_start:  # held up by a suspect, perhaps of another thread
                    await asyncio.sleep(POLL_SECONDS)
                else:
                    await self._changed.wait()
        finally:
            self._claiming = False
            for waiter in self._waiters:
                waiter.cancel()
            if self._waiters:
                await asyncio.wait(self._waiters)

    def _is_busy(self) -> bool:
        """Return whether a crash of the process would cost a job of this loop an attempt."""
        if self._claiming or self._starting or self._acks:
            return True
        return any(job not in self._suspects and not job.lost.is_set() for job in self._running.copy().values())

    async def _round(self, may_claim: bool) -> bool:
        """Acknowledge and claim once; return whether there was anything to do."""
        if self._error is not None:
            error, self._error = self._error, None
            raise error
        for source in self._sources if may_claim else ():
            if not (source.awake and self._wants_jobs):
                continue
            session = await source.consumer._live_session()
            if await self._has_candidates(source):
                taken: dict[Job, Claimed] = {}
                try:
                    with self._shield:
                        await self._claim(source, session, taken)
                except BaseException:
                    await shielded(release_jobs([*taken]))
                    raise
                for job, claimed in taken.items():
                    if claimed.to_count is None:
                        self._launch(job, source, claimed)
                    else:
                        self._prefetched.append((job, source, claimed))
                self._start_lingering()
                if (candidates := source.claimer.candidates).crowded:
                    self._rest(source, session, candidates.return_seconds if self._jobs_are_quick else 0)
                return True
            self._rest(source, session)
        if not (self._acks.finished or self._acks.counts) or (self._linger and self._prefetched):
            return False
        with self._shield:
            await self._acks.send(self._sources[-1].claimer.jobs_max)
        self._start_lingering()
        return True

    def _start_lingering(self) -> None:
        def end() -> None:
            self._linger = None
            self._changed.set()

        if self._prefetched:
            if self._linger is not None:
                self._linger.cancel()
            self._linger = asyncio.get_running_loop().call_later(LINGER_SECONDS, end)

    async def _has_candidates(self, source: _Source) -> bool:
        claimer = source.claimer
        news, source.news = source.news, None
        if news is not None:
            claimer.candidates.learn(news)
            claimer.candidates.untried = False
        wanted = self._wanted(source)
        if not claimer.candidates.suffice(wanted):
            await claimer.scan(wanted)
        return bool(claimer.candidates.free)

    @property
    def _room(self) -> int:
        """The number of jobs that the worker can claim once the finished ones are acknowledged."""
        return self._capacity - len(self._running) - len(self._prefetched)

    @property
    def _wants_jobs(self) -> bool:
        return self._room >= (self._refill if self._prefetched else 1)

    def _wanted(self, source: _Source) -> int:
        return max(1, min(source.claimer.jobs_max, self._room))

    async def _claim(self, source: _Source, session: Session, taken: dict[Job, Claimed]) -> None:
        claimer, before = source.claimer, self._sources[: self._sources.index(source)]
        await self._acks.load(claimer.jobs_max)
        wanted = min(claimer.jobs_max, self._room - len(self._acks.finished))
        if wanted <= 0:  # separately sent acknowledgements occupy their slots until they complete
            self._acks.failed()
            return
        slots = 0 if self._prefetched else self._concurrency - len(self._running)
        claimed = await claimer.claim(session, wanted, self._acks, [other.claimer for other in before], slots)
        if claimed is None:
            for other in before:
                other.awake = True
                other.claimer.candidates.invalidate()
        else:
            taken.update((source.consumer._job(one, session), one) for one in claimed)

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
        consumer = source.consumer
        line = consumer._line.place(session)
        try:
            try:
                await consumer._line.wait_until_first(line, session)
                await asyncio.sleep(pause)
                to_read = source.claimer.candidates.to_read(self._wanted(source))
                source.news = await consumer._until_free(session, to_read)
            except Exception as error:
                self._error = error
            source.awake, source.in_line = True, False
            self._changed.set()
            self._round_ended.clear()
            await self._round_ended.wait()  # leaving the list would delay the claim, and wake the next worker in vain
        finally:
            await line.abandon(end_session=False)

    # jobs

    def _start(self, job: Job, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="recipes-job", context=self._context.copy())
        self._running[task] = job
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        job = self._running.pop(task, None)
        if job is not None:
            self._acks.counts.pop(job, None)
            self._start_prefetched()
            if not job._is_acknowledged:  # it may be free again, ahead of all cached candidates
                for source in self._sources:
                    source.claimer.candidates.invalidate()
            self._changed.set()

    @property
    def _has_job_to_start(self) -> bool:
        return bool(self._prefetched) and len(self._running) < self._concurrency

    def _start_prefetched(self) -> None:
        """Fill the free slots from the buffer."""
        while self._has_job_to_start and not self._is_stopping():
            self._starting = True  # before the check: see crash_isolation
            try:
                job, source, claimed = self._prefetched[0]
                if is_isolating() and not claimed.is_suspect:  # a suspect waits for its turn in its slot
                    return
                self._prefetched.popleft()
                if not job.lost.is_set():
                    self._launch(job, source, claimed)
            finally:
                self._starting = False

    def _launch(self, job: Job, source: _Source, claimed: Claimed) -> None:
        if claimed.to_count != "before start":
            if claimed.to_count == "after start":
                self._acks.counts[job] = partial(source.claimer.counting, claimed)
            self._start(job, self._handle(job))
        elif not claimed.is_suspect:
            self._start(job, self._count_and_handle(job, source, claimed))
        else:
            suspect = Suspect(is_last=job.tries >= job._store.max_tries)
            self._suspects.add(job)
            job.lost.add_callback(suspect.close)
            task = self._start(job, self._handle_alone(job, suspect, source, claimed))
            task.add_done_callback(lambda _: suspect.close())

    async def _handle_alone(self, job: Job, suspect: Suspect, source: _Source, claimed: Claimed) -> None:
        while not (self._stopped or job.lost.is_set() or suspect.try_start()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        self._suspects.remove(job)
        await (self._count_and_handle(job, source, claimed) if suspect.is_started else release_jobs([job]))

    async def _count_and_handle(self, job: Job, source: _Source, claimed: Claimed) -> None:
        try:
            if not await source.claimer.start(job.session, claimed):
                return
        except (SessionLostError, ClientError) as error:
            self._error = error
            return
        except asyncio.CancelledError:
            await closing(self._client, release_jobs([job]))  # the attempt may have been counted
            raise
        if claimed.is_suspect:
            logger.info("%r runs alone: the worker of its previous attempt died", job, extra=job._attempt.fields)
        await self._handle(job)

    async def _handle(self, job: Job) -> None:
        if self._prepare is not None:
            try:
                await self._prepare(job)
            except (SessionLostError, ClientError) as error:
                self._error = error
                return
        await handle_one(job, self._perform)

    async def _perform(self, job: Job) -> None:
        began = now()
        await self._handler(job)
        self._jobs_are_quick = now() - began < QUICK_SECONDS
        if not job._is_suspect:  # its isolation lasts until it is acknowledged
            job._batch_ack = self._batch_ack  # only now: a handler may exit its own `async with job` and continue

    def _batch_ack(self, job: Job) -> bool:
        """Batch the acknowledgement of the calling task's job. Return False if the loop has stopped."""
        task = asyncio.current_task()
        if self._stopped or task is None:
            return False
        del self._running[task]
        task.remove_done_callback(self._ended)
        self._acks.add(job)
        self._start_prefetched()
        if self._wants_jobs or not (self._linger and self._prefetched):
            self._changed.set()
        return True
