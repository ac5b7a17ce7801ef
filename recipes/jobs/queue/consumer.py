"""Taking jobs from a queue: claims that live as long as their consumer.

Keys and order are those of :mod:`recipes.jobs.queue.store`; :mod:`recipes.jobs.queue.scan` finds free items, and
:mod:`recipes.jobs.queue.claims` claims them.

A consumer that finds nothing waits in line (:mod:`recipes.jobs.queue.idle_consumers`), and leaves the line with its
job. A consumer whose rivals take all that it tries waits in the same line: however many consumers there are, only about
as many compete as can win.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from datetime import timedelta
from typing import Self

from recipes._base.arguments import TimeLimit, default_owner
from recipes._base.lifecycle import Openable
from recipes.client.cancellation import closing, opening
from recipes.client.client import Client
from recipes.client.forking import Origin
from recipes.client.idempotent_writes import shielded
from recipes.client.lease_clock import SessionState
from recipes.client.retry import Retry
from recipes.client.session import Session, check_ttl
from recipes.errors import AcquireTimeoutError, ClientError, SessionLostError
from recipes.jobs.queue.claims import Claimed, Claimer
from recipes.jobs.queue.idle_consumers import Line
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.scan import FREE_ITEMS, Outlook, QueueLike
from recipes.jobs.queue.store import Arrivals
from recipes.locks.contender import Contender

logger = logging.getLogger("recipes.queue.consumer")

LOOK_SECONDS_MAX = 60.0
"""The first in line looks at least so often, since the clock that tells what is due may be set."""


class Consumer(Openable):
    """Takes jobs from a queue, one at a time or several at once; made by ``Queue.consumer``.

    A consumer that lost its session goes on with a new one; the jobs it had are lost, and handed out again.

    An exception in the body of a loop over it ends the loop, as anywhere; ``Queue.run`` is the loop that goes on.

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
    ) -> None:
        self._queue = queue
        self._store = queue._store
        self._kind = Job if kind is None else kind
        self._client = client
        self._ttl = check_ttl(ttl)
        self._owner = default_owner() if owner is None else owner
        self._session = Session(client, ttl=self._ttl)
        self._line = Line(queue, self._owner)
        self._opening = asyncio.Lock()
        self._origin: Origin | None = None
        self._closed = False
        self._spare: Claimer | None = None  # knows from the last claim whether there are rivals

    async def claim(self, *, timeout: float | timedelta | None = None) -> Job:
        """Wait for the next job. Several tasks may wait; outages are waited out.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            AcquireTimeoutError: there was none in time. Nothing is left behind.
            ClientError: the servers refused for good.
        """
        name = self._store.name
        async with TimeLimit(timeout, lambda time: f"queue {name!r} had nothing to do in {time}", AcquireTimeoutError):
            return await self._next()

    async def try_claim(self) -> Job | None:
        """Return the next job if there is one at this moment, else None.

        Raises:
            ClientError: the servers refused, or could not be reached.
        """

        async def take() -> Job | None:
            return await self._take(await self._live_session(), insist=True)

        async def undo(job: Job | None) -> None:
            await give_back([] if job is None else [job])

        return await opening(self._client, take(), undo)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Job:
        try:
            return await self._next()
        except RuntimeError:
            if self._closed:
                raise StopAsyncIteration from None
            raise

    async def _next(self) -> Job:
        return await opening(self._client, self._claim(), lambda job: give_back([job]))

    async def _claim(self) -> Job:
        setbacks = Setbacks(self)
        while True:
            try:
                session = await self._live_session()
                return await self._take(session, insist=False) or await self._wait_in_line(session)
            except (SessionLostError, ClientError) as error:
                await setbacks.wait_out(error)

    async def _live_session(self) -> Session:
        async with self._opening:
            if self._closed:
                raise RuntimeError("the consumer is closed: make a new one")
            if self._origin is None:
                self._origin = Origin()
            self._origin.check(f"the consumer of queue {self._store.name!r}")
            if self._session.state is SessionState.LOST:
                await self._session.close()
                session = Session(self._client, ttl=self._ttl)
                await session.open()
                self._session = session
            return self._session

    # claiming

    def _new_claimer(self) -> Claimer:
        return Claimer(self._store, self._queue._head, self._owner)

    def _job(self, claimed: Claimed, session: Session) -> Job:
        return claimed.job(self._kind, self._queue, session)

    async def _take(self, session: Session, outlook: Outlook | None = None, *, insist: bool) -> Job | None:
        """Claim the next item; return None if there is none.

        Args:
            session: What keeps the claim.
            outlook: What a look has just shown.
            insist: Go on among too many rivals, instead of returning None.
        """
        claimer, self._spare = self._spare or self._new_claimer(), None
        candidates = claimer.candidates
        taken: list[Job] = []

        async def attempt() -> None:
            taken.extend(self._job(claimed, session) for claimed in await claimer.claim(session, 1) or ())

        if outlook is None:
            await claimer.look(1)
        else:
            candidates.learn(outlook)
        while candidates.free:
            try:
                await shielded(attempt())
            except BaseException:
                await shielded(give_back(taken))
                raise
            if taken or (candidates.crowded and not insist):
                break
            if not candidates.suffice(1):
                await claimer.look(1)
        self._spare = claimer
        return taken[0] if taken else None

    # waiting

    async def _wait_in_line(self, session: Session) -> Job:
        line = self._line.place(session)
        taken: list[Job] = []
        try:
            await self._line.wait_until_first(line, session)
            while not taken:
                if job := await self._take(session, await self._until_free(session, FREE_ITEMS), insist=True):
                    taken.append(job)
            await line.leave()
        except BaseException:
            await shielded(give_back(taken, line))
            raise
        return taken[0]

    async def _until_free(self, session: Session, to_read: int) -> Outlook:
        """Watch the queue until an item is free; for the first in line."""
        arrivals = Arrivals(self._client, self._store.base)
        session.add_listener(arrivals.session_changed)
        try:
            while True:
                session.check()
                arrivals.changed.clear()
                outlook = await self._queue._head.look(to_read)
                if outlook.free:
                    return outlook
                arrivals.follow(outlook.revision + 1)
                seconds = LOOK_SECONDS_MAX
                if outlook.due_seconds is not None:
                    seconds = min(seconds, outlook.due_seconds + 0.001)
                try:
                    async with asyncio.timeout(seconds):
                        await arrivals.changed.wait()
                except TimeoutError:
                    pass  # something is due, or it is time to look
                if arrivals.error is not None:
                    raise arrivals.error
        finally:
            session.remove_listener(arrivals.session_changed)
            arrivals.close()

    # life

    async def open(self) -> Self:
        """Make the session that keeps the claims.

        Raises:
            ClientError: no lease could be had.
        """
        await self._live_session()
        return self

    async def close(self) -> None:
        """End the session: jobs that are not settled are free for others at once. May be called again.

        While the servers are away this takes no longer than the client's timeout; the jobs are free after the ttl.
        """
        self._closed = True
        if self._origin is not None and not self._origin.is_parent:
            await closing(self._client, self._close())

    async def _close(self) -> None:
        await self._session.close()
        async with self._opening:  # a new one may have been on its way
            await self._session.close()

    def __repr__(self) -> str:
        return f"Consumer({self._store.name!r}, {self._owner!r})"


class Setbacks(Retry):
    """The retry policy of a consumer, for which a lost session is transient too: the next attempt opens a new one."""

    def __init__(self, consumer: Consumer) -> None:
        super().__init__(logger, f"queue {consumer._store.name!r}", level=logging.WARNING)

    async def wait_out(self, error: SessionLostError | ClientError) -> None:
        """Back off after an error; raise it if it is permanent."""
        if isinstance(error, ClientError):
            await self.after(error)
        else:
            logger.info("%s", error)
            await self.backoff()


async def give_back(jobs: Sequence[Job], line: Contender | None = None) -> None:
    """Give back jobs that nobody will get, and leave the line."""

    async def release(job: Job) -> None:
        try:
            await job.release()
        except (SessionLostError, ClientError) as error:
            logger.info("%s; its lease gives it back", error)

    await asyncio.gather(*map(release, jobs))
    if line is not None:
        await line.abandon(end_session=False)
