"""Keeping the slots of a worker busy: the loop of ``Queue.run`` and ``Work.run``.

One task talks to the servers, a *round* at a time. A round acknowledges the jobs whose handlers have returned, and in
the same txn claims items for their slots and all other idle ones. So a worker never has more jobs than slots, and the
busier it is, the fewer requests a job takes.

An acknowledgement that no round takes soon, or whose round fails, is sent by itself as ``Job.ack`` does. A queue that
has nothing, or too many rivals, is left alone until the worker's turn in the line of its consumers has come.

A job whose previous worker died runs alone in the process (:mod:`recipes._core.crash_isolation`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from kvserver.errors import Code
from recipes._core.crash_isolation import POLL_SECONDS, Suspect, is_isolating, worker_loop
from recipes._core.handler_runner import drain_jobs, handle_one
from recipes.client.cancellation import opening
from recipes.client.idempotent_writes import shielded
from recipes.client.lease_clock import now
from recipes.client.session import Attempts, Session
from recipes.client.txn import Txn
from recipes.errors import ClientError, OutcomeUnknownError, SessionLostError, may_have_written
from recipes.jobs.queue.claims import Claimed
from recipes.jobs.queue.consumer import Consumer, Setbacks, give_back
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.scan import Outlook

logger = logging.getLogger("recipes.queue.slots")

ACK_WAIT_SECONDS = 0.5
"""An acknowledgement that has waited so long for a round is sent by itself."""

QUICK_SECONDS = 0.02
"""Workers whose jobs take less than this mostly compete. Those that were crowded out come back one in so long."""


class _Source:
    """A queue that a worker takes from.

    Attributes:
        awake: Whether it is worth a try.
        in_line: Whether a task waits for the worker's turn.
        news: What that task saw when its turn came.
    """

    def __init__(self, consumer: Consumer) -> None:
        self.consumer = consumer
        self.claimer = consumer._new_claimer()
        self.claimer.isolates = True
        self.awake = True
        self.in_line = False
        self.news: Outlook | None = None


class Slots:
    """Runs a handler for the jobs of some queues, so many at a time.

    Args:
        consumers: Where jobs come from; a queue goes before those that follow it.
        handler: Handles one job.
        concurrency: How many slots there are.
        prepare: Called before the handler; if it fails it gives the job back, and its error counts as a round's.

    Attributes:
        txns: The acknowledgements of the present round.
    """

    def __init__(
        self,
        consumers: Sequence[Consumer],
        handler: Callable[[Any], Awaitable[None]],
        concurrency: int,
        prepare: Callable[[Any], Awaitable[None]] | None = None,
    ) -> None:
        self._client = consumers[0]._client
        self._sources = [_Source(consumer) for consumer in consumers]
        self._handler = handler
        self._prepare = prepare
        self._concurrency = concurrency
        # A job that has a slot is in one of these three.
        self._running: dict[asyncio.Task[None], Job] = {}
        self._finished: list[Job] = []
        self._carried: list[Job] = []
        self.txns: list[Txn] = []
        self._suspects: set[Job] = set()  # those of the running jobs that wait for their turn
        self._claiming = False
        self._waiters: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._finished_at = 0.0
        self._jobs_are_quick = False
        self._stopped = False
        self._error: Exception | None = None  # of another task, for the next round to raise

    async def run(self, drain: float) -> None:
        """Handle jobs until cancelled; then give those under way ``drain`` seconds.

        Raises:
            ClientError: the servers refused for good.
        """
        with worker_loop(self._is_busy):
            try:
                await opening(self._client, self._rounds())
            finally:
                self._stopped = True
                if self._timer is not None:
                    self._timer.cancel()
                self.failed(OutcomeUnknownError(Code.CANCELLED, "the worker was stopped before the answer came"))
                self._send_alone(self._finished)
                await drain_jobs(self._running, drain)

    # rounds

    async def _rounds(self) -> None:
        setbacks = Setbacks(self._sources[-1].consumer)
        try:
            while True:
                self._changed.clear()
                self._claiming = True
                may_claim = not is_isolating()
                self._claiming = may_claim
                try:
                    busy = await self._round(may_claim)
                except (SessionLostError, ClientError) as error:
                    self._claiming = False
                    self._send_alone(self._carried)
                    await setbacks.wait_out(error)
                    continue
                self._claiming = False
                if busy:
                    setbacks.reset()
                else:
                    await (self._changed.wait() if may_claim else asyncio.sleep(POLL_SECONDS))
        finally:
            self._claiming = False
            for waiter in self._waiters:
                waiter.cancel()
            if self._waiters:
                await asyncio.wait(self._waiters)

    def _is_busy(self) -> bool:
        """Return whether a crash of the process would cost a job of this loop an attempt."""
        if self._claiming or self._finished or self._carried:
            return True
        return any(job not in self._suspects and not job.lost.is_set() for job in self._running.copy().values())

    async def _round(self, may_claim: bool) -> bool:
        """Acknowledge and claim once; return whether there was anything to do."""
        if self._error is not None:
            error, self._error = self._error, None
            raise error
        for source in self._sources if may_claim else ():
            if not source.awake or len(self._running) >= self._concurrency:
                continue
            session = await source.consumer._live_session()
            if await self._has_candidates(source):
                taken: dict[Job, Claimed] = {}
                try:
                    await shielded(self._claim(source, session, taken))
                except BaseException:
                    await shielded(give_back([*taken]))
                    raise
                for job, claimed in taken.items():
                    if claimed.is_suspect:
                        self._start_alone(job, source, claimed)
                    else:
                        self._start(job, self._handle(job))
                if source.claimer.candidates.crowded:
                    self._rest(source, session, QUICK_SECONDS if self._jobs_are_quick else 0)
                return True
            self._rest(source, session)
        if not self._finished:
            return False
        await shielded(self._acknowledge())
        return True

    async def _has_candidates(self, source: _Source) -> bool:
        claimer = source.claimer
        news, source.news = source.news, None
        if news is not None:
            claimer.candidates.learn(news)
            claimer.candidates.untried = False
        wanted = self._wanted(source)
        if not claimer.candidates.suffice(wanted):
            await claimer.look(wanted)
        return bool(claimer.candidates.free)

    def _wanted(self, source: _Source) -> int:
        return max(1, min(source.claimer.jobs_max, self._concurrency - len(self._running)))

    async def _claim(self, source: _Source, session: Session, taken: dict[Job, Claimed]) -> None:
        claimer, before = source.claimer, self._sources[: self._sources.index(source)]
        await self._load(claimer.jobs_max)
        wanted = min(claimer.jobs_max, self._concurrency - len(self._running) - len(self._finished))
        if wanted <= 0:  # acknowledgements that went by themselves keep their slots until they are answered
            self._send_alone(self._carried)
            return
        claimed = await claimer.claim(session, wanted, self, [other.claimer for other in before])
        if claimed is None:
            for other in before:
                other.awake = True
                other.claimer.candidates.doubt()
        else:
            taken.update((source.consumer._job(one, session), one) for one in claimed)

    # waiting

    def _rest(self, source: _Source, session: Session, pause: float = 0) -> None:
        if source.news is not None:
            return
        source.awake = False
        if not source.in_line:
            source.in_line = True
            waiter = asyncio.create_task(self._wait(source, session, pause), name="recipes-in-line")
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
        finally:
            await line.abandon(end_session=False)

    # jobs

    def _start(self, job: Job, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="recipes-job")
        self._running[task] = job
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        job = self._running.pop(task, None)
        if job is not None:
            if not job._is_acknowledged:  # it may be free again, before all that is remembered
                for source in self._sources:
                    source.claimer.candidates.doubt()
            self._changed.set()

    def _start_alone(self, job: Job, source: _Source, claimed: Claimed) -> None:
        suspect = Suspect(is_last=job.tries >= job._store.max_tries)
        self._suspects.add(job)
        job.lost.add_callback(suspect.close)
        self._start(job, self._handle_alone(job, suspect, source, claimed)).add_done_callback(lambda _: suspect.close())

    async def _handle_alone(self, job: Job, suspect: Suspect, source: _Source, claimed: Claimed) -> None:
        try:
            while not (self._stopped or job.lost.is_set() or suspect.try_start()):  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
            self._suspects.remove(job)
            if not suspect.is_started:
                await give_back([job])
            elif await source.claimer.start(job.session, claimed):
                logger.info("%r runs alone: the worker of its previous attempt died", job)
                await self._handle(job)
        except (SessionLostError, ClientError) as error:
            self._error = error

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
        job._hand_in = self._hand_in  # only now: a handler may leave an `async with job` of its own, and go on

    def _hand_in(self, job: Job) -> bool:
        """Take over the acknowledgement of the calling task's job; return False if there are no more rounds."""
        task = asyncio.current_task()
        if self._stopped or task is None:
            return False
        del self._running[task]
        if not self._finished:
            self._finished_at = now()
        self._finished.append(job)
        self._changed.set()
        if self._timer is None:
            self._send_overdue()
        return True

    # acknowledgements

    async def _load(self, most: int) -> None:
        """Make finished jobs part of this round."""
        self._carried, self._finished = self._finished[:most], self._finished[most:]
        self._finished_at = now()
        self.txns = [await job._ack_txn() for job in self._carried]

    async def _acknowledge(self) -> None:
        await self._load(self._sources[-1].claimer.jobs_max)
        if not self._carried:
            return
        try:
            result = await self._client.txn(then=self.txns, timeout=Attempts(self._carried[-1].session).timeout)
        except ClientError as error:
            self.failed(error)
        else:
            self.answered([bool(answer) for answer in result.responses])

    def answered(self, succeeded: Sequence[bool]) -> None:
        """End the jobs of this round."""
        for job, was_held in zip(self._carried, succeeded, strict=False):  # none are left after the end of run()
            job.lost.set()
            if not was_held:
                logger.warning("%s", job.lost_error())
        self._carried = []

    def failed(self, error: ClientError) -> None:
        """Let each job of this round find out for itself."""
        doubt = OutcomeUnknownError(error.code, error.message) if may_have_written(error) else None
        self._send_alone(self._carried, doubt)

    def _send_overdue(self) -> None:
        self._timer = None
        if (left := self._finished_at + ACK_WAIT_SECONDS - now()) <= 0:
            self._send_alone(self._finished)
        elif self._finished:
            self._timer = asyncio.get_running_loop().call_later(left, self._send_overdue)

    def _send_alone(self, jobs: list[Job], doubt: OutcomeUnknownError | None = None) -> None:
        """Empty a list of finished jobs: each is acknowledged by a task of its own."""
        for job in jobs:
            self._start(job, _ack(job, doubt))
        jobs.clear()


async def _ack(job: Job, doubt: OutcomeUnknownError | None) -> None:
    try:
        await job._ack_alone(doubt)
    except SessionLostError as error:
        logger.warning("%s", error)
    except ClientError:
        logger.exception("%r failed", job)
