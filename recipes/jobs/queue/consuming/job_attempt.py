"""An attempt at a queue's job: how it is counted, acknowledged and released."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any

from recipes._core.handlers.attempt import Attempt, Handler
from recipes._core.handlers.handler_runner import Runner
from recipes._core.stop_signal import StopReason
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.lease_clock import now
from recipes.client.session import Session
from recipes.client.txn import Txn
from recipes.errors import ClientError, SessionLostError
from recipes.jobs.queue.consuming.ack_batcher import AckBatcher
from recipes.jobs.queue.consuming.claim_txn import releasing
from recipes.jobs.queue.consuming.claims import Claimer
from recipes.jobs.queue.consuming.consumer import release_jobs
from recipes.jobs.queue.job import Job


@dataclass(frozen=True, slots=True)
class WorkerParts:
    """What the attempts of one worker share.

    Attributes:
        announce: Called before each handler. On failure it must release the job.
        on_trouble: Called with the error of such a request, or with None if a claim turned out to be deleted.
    """

    runner: Runner[JobAttempt]
    handler: Handler[Any]
    acks: AckBatcher
    announce: Callable[[Any], Awaitable[None]] | None
    on_trouble: Callable[[Exception | None], None]


class JobAttempt(Attempt[Job]):
    """An attempt at a claimed job.

    Attributes:
        claimer: The claimer of its queue.
        claimed_at: When the claim arrived, on the monotonic clock.
    """

    _waits_for_room = True

    def __init__(self, worker: WorkerParts, claimer: Claimer, job: Job) -> None:
        needs_request = job._claimed.to_count == "before start" or worker.announce is not None
        steps = (self._count_and_announce,) if needs_request else ()
        super().__init__(worker.runner, worker.handler, job, job, job._suspicion, steps)
        self.trace = job._trace
        self.may_follow = self.may_follow and job._may_share_ack
        self.claimer = claimer
        self.claimed_at = now()
        self._worker = worker

    async def _count_and_announce(self) -> bool:
        job = self.item
        try:
            if job._claimed.to_count != "before start" or await self.claimer.start(job._claimed):
                if self._worker.announce is not None:
                    await self._worker.announce(job)
                return True
            self._worker.on_trouble(None)
        except (SessionLostError, ClientError) as error:
            self._worker.on_trouble(error)
        self.cancel(StopReason.LOST)
        return False

    def _watch_duration(self) -> None:
        super()._watch_duration()
        if self.item._claimed.to_count == "after start":
            self._worker.acks.count(self.item, partial(self.claimer.counting, self.item._claimed))

    def cancel(self, reason: StopReason) -> None:
        """Stop the attempt because its claim is gone. A plain function learns it from ``job.lost``."""
        self.stop(reason)
        self.item.lost.set()

    def discard(self) -> None:
        """Forget an attempt that never started."""
        self.item._forget()

    def way_out(self) -> str:
        store = self.claimer.store
        command = kvctl_command("queue cancel", store.name, self.item.id, namespace=store.client.namespace)
        # A thread cannot be cancelled and keeps its slot, so only a restart of the process helps.
        if self._thread is not None:
            return f"restart the process, which retries the job unless you cancel it first: {command}"
        return f"cancel the job: {command}"

    def __str__(self) -> str:
        return self.item._what

    def _end(self, error: BaseException | None) -> None:
        if self._signal.has_begun and not self._has_ended:
            self._runner.lane.policy.record((self._returned_at or now()) - self._began_at)
        super()._end(error)

    def _ack_later(self) -> bool:
        if self._runner.is_stopping() or not self.item._begin_shared_ack():
            return False
        self._worker.acks.add(self.item)
        return True

    async def _settle(self, failure: BaseException | None) -> None:
        job = self.item
        if job.lost.is_set():
            job._forget()
        elif isinstance(failure, Exception | None):
            await job._exit(failure)
        else:
            await release_jobs(job)

    def _finish(self) -> None:
        job = self.item
        self._worker.acks.counts.pop(job, None)
        if job._is_claim_deleted:
            self._worker.on_trouble(None)
        # Unless the job was acknowledged, its item may be free again and ahead of all cached candidates, so force a new
        # scan.
        if not job._is_acknowledged:
            self.claimer.candidates.invalidate()
        super()._finish()


def releases(attempts: Iterable[JobAttempt]) -> Iterator[tuple[Claimer, Session, Txn]]:
    """Yield the txns that release uncounted jobs: one per claim txn, which the server's limits therefore allow too."""
    for (claimer, session, name), batch in groupby(attempts, lambda one: (one.claimer, *one.item._claimed[:2])):
        yield claimer, session, Txn(then=[releasing(claimer.store, one.item._place, name) for one in batch])
