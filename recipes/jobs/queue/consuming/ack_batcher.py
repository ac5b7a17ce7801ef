"""Batches a worker's acknowledgements, so that they share a request with its next claim.

An acknowledgement that no request picks up soon, or whose batch fails, is sent separately, like ``Job.ack``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextvars import Context

from kvserver.proto.rpc_pb2 import ResponseOp, TxnRequest
from recipes._runtime.lifecycle import cancel_and_wait
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.client.session import Attempts
from recipes.client.txn import Txn
from recipes.errors import ClientError, OutcomeUnknownError, SessionLostError, may_have_written
from recipes.jobs.queue.job import Job

logger = get_logger(__name__)

LINGER_SECONDS = 0.1
"""While prefetched jobs are waiting, acknowledgements wait up to this long to be sent with the next claim request."""

ACK_WAIT_SECONDS = 0.5
"""How long an acknowledgement waits for a request before it is sent separately."""

GROUP_JOBS = 16
"""Acknowledgements per nested txn, which applies all or none. Each has up to five operations."""


class AckBatcher:
    """The pending acknowledgements of one worker.

    Args:
        client: The client.
        on_change: Called when a separate acknowledgement has ended, or there may be a batch to send.
        on_lost: Called when a response shows that a claim is gone.

    Attributes:
        finished: The jobs that wait for a request.
        counts: Txns that count the attempts of running jobs, which started without that. They are sent only once.
        request: The batch that :meth:`load` has built.
        alone: The separate acknowledgements in flight.
    """

    def __init__(self, client: Client, on_change: Callable[[], None], on_lost: Callable[[], None]) -> None:
        self._client = client
        self._on_change = on_change
        self._on_lost = on_lost
        self.finished: list[Job] = []
        self.counts: dict[Job, Callable[[], Txn]] = {}
        self.request = TxnRequest()
        self.alone: set[asyncio.Task[None]] = set()
        self._loaded: list[Job] = []
        self._linger: asyncio.TimerHandle | None = None
        self._has_counts = False
        self._timer: asyncio.TimerHandle | None = None
        self._finished_at = 0.0

    @property
    def is_lingering(self) -> bool:
        """Whether the last request is so recent that a claim will probably follow."""
        return self._linger is not None

    def linger(self) -> None:
        """Record that a request was sent while prefetched jobs are waiting."""

        def end() -> None:
            self._linger = None
            self._on_change()

        if self._linger is not None:
            self._linger.cancel()
        self._linger = asyncio.get_running_loop().call_later(LINGER_SECONDS, end)

    def add(self, job: Job) -> None:
        """Acknowledge a job with the next request."""
        if not self.finished:
            self._finished_at = now()
        self.finished.append(job)
        self.counts.pop(job, None)
        if self._timer is None:
            self._send_overdue()
        self._wake_unless_lingering()

    def count(self, job: Job, counting: Callable[[], Txn]) -> None:
        """Add the write that counts a started job's attempt to the next request."""
        self.counts[job] = counting
        self._wake_unless_lingering()

    def _wake_unless_lingering(self) -> None:
        # Wake the worker, so that it sends the acknowledgements. A worker whose prefetch buffer is full sends no claim
        # request that could carry them.
        if not self.is_lingering:
            self._on_change()

    async def load(self, most: int) -> None:
        """Build the next request from up to ``most`` acknowledgements and up to ``most`` attempt counts."""
        self._loaded, self.finished = self.finished[:most], self.finished[most:]
        self._finished_at = now()
        self.request = request = TxnRequest()
        for number, job in enumerate(self._loaded[:]):
            if not number % GROUP_JOBS:
                group = request.success.add().request_txn
            await job._compose_ack(group)
        counts = {job: self.counts.pop(job) for job in [*self.counts][:most]}
        # The counts go into a nested txn. At the top level, they would use up the operation limit of the claim txn in
        # the same request.
        writes = [count() for job, count in counts.items() if not job._settled]
        self._has_counts = bool(writes)
        if writes:
            request.success.append(Txn(then=writes).encode(self._client.namespace))

    async def send(self, most: int) -> None:
        """Send a batch without a claim."""
        jobs = self.finished or [*self.counts]
        timeout = Attempts(jobs[0].session).timeout
        await self.load(most)
        if not self.request.success:
            return
        try:
            response = await self._client.rpc.kv.txn(self.request, timeout=timeout)
        except ClientError as error:
            self.failed(error)
        else:
            self.completed(response.responses[:])

    def completed(self, responses: Sequence[ResponseOp]) -> None:
        """Complete the jobs of the batch. In a group with a lost job, each is acknowledged separately."""
        # The list is empty if `close()` was called while the request was in flight.
        loaded, self._loaded = self._loaded, []
        counts = responses[-1].response_txn.responses if self._has_counts else ()
        if not all(count.response_txn.succeeded for count in counts):
            self._on_lost()
        for first, response in zip(range(0, len(loaded), GROUP_JOBS), responses, strict=False):
            group = loaded[first : first + GROUP_JOBS]
            if response.response_txn.succeeded:
                for job in group:
                    job.lost.set()
            else:
                self._on_lost()
                self._send_alone(group)

    def failed(self, error: ClientError | None = None) -> None:
        """Acknowledge each job of the batch separately. Without an ``error``, the batch was not sent."""
        doubt = OutcomeUnknownError(error.code, error.message) if error and may_have_written(error) else None
        self._send_alone(self._loaded, doubt)

    def close(self, error: ClientError) -> None:
        """Send all acknowledgements separately. ``error`` is the outcome of a batch that is in flight."""
        if self._timer is not None:
            self._timer.cancel()
        self.failed(error)
        self._send_alone(self.finished)

    async def wait_for_separate(self, deadline: float) -> None:
        """Wait for the separate acknowledgements. After the deadline they continue in the background."""
        try:
            if self.alone:
                await asyncio.wait(self.alone, timeout=max(0, deadline - now()))
        finally:
            await cancel_and_wait(self.alone)

    def _send_overdue(self) -> None:
        self._timer = None
        if (left := self._finished_at + ACK_WAIT_SECONDS - now()) <= 0:
            self._send_alone(self.finished)
        elif self.finished:
            self._timer = asyncio.get_running_loop().call_later(left, self._send_overdue, context=Context())

    def _send_alone(self, jobs: list[Job], doubt: OutcomeUnknownError | None = None) -> None:
        """Acknowledge each job in its own task, and clear the list."""
        for job in jobs:
            task = asyncio.create_task(self._ack(job, doubt), name="recipes-job")
            self.alone.add(task)
            task.add_done_callback(self._sent_alone)
        jobs.clear()

    def _sent_alone(self, task: asyncio.Task[None]) -> None:
        self.alone.remove(task)
        self._on_change()

    async def _ack(self, job: Job, doubt: OutcomeUnknownError | None) -> None:
        try:
            await job._ack_alone(doubt)
        except SessionLostError as error:
            logger.warning("%s", error, extra=job._trace.fields)
            self._on_lost()
        except ClientError:
            logger.exception("%s could not be acknowledged", job._what, extra=job._trace.fields)
