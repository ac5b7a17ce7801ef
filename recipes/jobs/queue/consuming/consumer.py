"""The queue consumer, whose claims are tied to its session.

:mod:`recipes.jobs.queue.store` defines the delivery order, :mod:`recipes.jobs.queue.scan` finds free items, and
:mod:`recipes.jobs.queue.consuming.claims` claims them.

A consumer that finds no item joins a wait list (:mod:`recipes.jobs.queue.consuming.idle_consumers`) until it gets a
job. So does a consumer that loses all its candidates to competing consumers. So only about as many compete as can
succeed.
"""

from __future__ import annotations

import asyncio
import logging
from datetime import timedelta
from typing import Self

from recipes._core.leases.session_source import ExclusiveSessionSource, SessionSource
from recipes._runtime.arguments import TimeLimit, default_owner
from recipes._runtime.event_loops.forking import Origin
from recipes._runtime.lifecycle import Openable, undone_by
from recipes._runtime.loggers import get_logger
from recipes.client.cancellation import opening
from recipes.client.client import Client
from recipes.client.idempotent_writes import shielded
from recipes.client.internals import outage_note
from recipes.client.retry import Retry
from recipes.client.session import Session
from recipes.errors import AcquireTimeoutError, ClientError, SessionLostError
from recipes.jobs.queue.consuming.claims import Claimer
from recipes.jobs.queue.consuming.idle_consumers import IdleConsumers
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.scan import FREE_ITEMS, QueueLike

logger = get_logger(__name__)


class Consumer(Openable):
    """Claims jobs from a queue, one at a time or concurrently. Created by ``Queue.consumer``.

    If its session is lost, the consumer opens a new one. The jobs that it held are lost and redelivered.

    An exception in the loop body ends the loop, as usual. Use ``Queue.run`` for a loop that survives exceptions.

    ::

        async with queue.consumer() as jobs:
            async for job in jobs:
                async with job:
                    ...
    """

    def __init__(
        self,
        queue: QueueLike,
        client: Client,
        *,
        ttl: int | timedelta,
        owner: str | None,
        kind: type[Job] | None = None,
        sessions: SessionSource | None = None,
    ) -> None:
        self._queue = queue
        self._store = queue._store
        self._kind = Job if kind is None else kind
        self._client = client
        self._owner = default_owner() if owner is None else owner
        self._sessions = ExclusiveSessionSource(client, ttl) if sessions is None else sessions
        self._line = IdleConsumers(queue, self._owner)
        self._origin: Origin | None = None
        self._closed = False
        # An idle claimer is kept for the next claim, because it remembers whether other consumers compete for the
        # queue.
        self._spare: Claimer | None = None

    @undone_by(lambda _, job: job.release())
    async def claim(self, *, timeout: float | timedelta | None = None) -> Job:
        """Wait for the next job, retrying during outages. May be called concurrently.

        Args:
            timeout: Seconds to wait. Defaults to no limit.

        Raises:
            AcquireTimeoutError: no job arrived within the timeout. Nothing stays claimed.
            ClientError: a permanent error occurred.
        """
        name = self._store.name
        async with TimeLimit(
            timeout,
            lambda time: f"queue {name!r} had no job available in {time}{outage_note(self._client)}",
            AcquireTimeoutError,
        ):
            return await opening(self._client, self._claim(), release_jobs)

    @undone_by(lambda _, job: job.release())
    async def try_claim(self) -> Job | None:
        """Return the next job without waiting, or None if there is none.

        Raises:
            ClientError: the request was rejected or the cluster is unreachable.
        """
        return await opening(self._client, self._take(waits=False), release_jobs)

    def __aiter__(self) -> Self:
        return self

    @undone_by(lambda _, job: job.release())
    async def __anext__(self) -> Job:
        try:
            return await opening(self._client, self._claim(), release_jobs)
        except RuntimeError:
            if self._closed:
                raise StopAsyncIteration from None
            raise

    async def _claim(self) -> Job:
        backoff = ErrorBackoff(self)
        while True:
            try:
                if job := await self._take(waits=True):
                    return job
            except (SessionLostError, ClientError) as error:
                await backoff.wait_out(error)

    async def _live_session(self) -> Session:
        if self._closed:
            raise RuntimeError("the consumer is closed: create a new one")
        if self._origin is None:
            self._origin = Origin()
        self._origin.check(f"the consumer of queue {self._store.name!r}")
        return await self._sessions.live()

    # The methods below claim jobs.

    def _new_claimer(self, *, isolates: bool = False) -> Claimer:
        return Claimer(self._queue, self._owner, self._kind, isolates=isolates)

    async def _take(self, *, waits: bool) -> Job | None:
        """Claim the next item. If there is none, join the wait list or return None."""
        session = await self._live_session()
        claimer, self._spare = self._spare or self._new_claimer(), None
        candidates = claimer.candidates
        job: Job | None = None

        async def attempt() -> None:
            nonlocal job
            job = next(iter(await claimer.claim(session, 1) or ()), None)

        async def compete(*, insists: bool) -> None:
            while candidates.free:
                await shielded(attempt())
                if job is not None or (candidates.crowded and not insists):
                    return
                if not candidates.suffice(1):
                    await claimer.scan(1)

        try:
            await claimer.scan(1)
            await compete(insists=not waits)
            if waits and job is None:
                async with self._line.turn(session):
                    while job is None:
                        candidates.learn(await self._line.until_free(session, FREE_ITEMS))
                        await compete(insists=True)
        except BaseException:
            await shielded(release_jobs(job))
            raise
        self._spare = claimer
        return job

    # The methods below open and close the consumer.

    async def open(self) -> Self:
        """Open the session that holds the claims.

        Raises:
            ClientError: the lease could not be granted.
        """
        await self._live_session()
        return self

    async def close(self) -> None:
        """Close the session, which immediately releases unsettled jobs to other consumers. Idempotent.

        If the cluster is unreachable, this returns within the client's timeout; the claims expire with the TTL.
        """
        self._closed = True
        if self._origin is not None and not self._origin.is_parent:
            await self._sessions.close()

    def __repr__(self) -> str:
        return f"Consumer({self._store.name!r}, {self._owner!r})"


class ErrorBackoff(Retry):
    """A consumer's retry policy. A lost session is transient too, because the next attempt opens a new one."""

    def __init__(self, consumer: Consumer) -> None:
        name = consumer._store.name
        self._sessions = consumer._sessions
        super().__init__(logger, f"queue {name!r}", level=logging.WARNING, extra={"queue": name})

    async def wait_out(self, error: SessionLostError | ClientError) -> None:
        """Back off after an error; raise it if it is permanent."""
        if isinstance(error, ClientError) and not await self._sessions.recover(error):
            await self.after(error)
        else:
            logger.info("%s", error, extra=self._extra)
            await self.backoff()


async def release_jobs(*jobs: Job | None) -> None:
    """Release jobs that will not be delivered, unless they are settled."""

    async def release(job: Job) -> None:
        try:
            await job.release()
        except (SessionLostError, ClientError) as error:
            logger.info("%s; the job is released when its lease expires", error, extra=job._trace.fields)

    await asyncio.gather(*[release(job) for job in jobs if job is not None and not job._settled])
