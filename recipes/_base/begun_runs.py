"""Runs of a timetable that have begun, so that one whose process dies can be given to another.

Keys, beside those of :mod:`recipes.cron`: ``fires.open/<job>/<time>``, from the beginning of a run to its end, JSON
with who runs it and how often it was begun; ``fires.claims/<job>/<time>``, leased by the process that runs it. ::

    (time taken) --> open and claimed --(ended)--> gone
                     open and claimed --(process died)--> open --(begun again)--> open and claimed
                     open, begun TRIES_MAX times --> gone, and the time's record says that it was given up
"""

from __future__ import annotations

import asyncio
import json
import logging
import threading
from collections.abc import Awaitable
from dataclasses import dataclass

from recipes._base.callers import current_caller
from recipes._base.safe_writes import finish
from recipes.client.backoff import Backoff
from recipes.client.client import Client
from recipes.client.clock import now
from recipes.client.txn import CreateRevision, Delete, Get, ModRevision, Operation, Put
from recipes.client.types import KeyValue
from recipes.errors import (
    ClientError,
    DeadlineExceededError,
    OutcomeUnknownError,
    UnavailableError,
)
from recipes.session import Session

logger = logging.getLogger(__name__)

TRIES_MAX = 5
"""How often a run is begun: one that kills its process must not kill all of them, again and again."""

ENDED = "ended"
GIVEN_UP = "given-up"
"""What the record of a time says behind its owner, for people who look. The seconds that it took follow ``ended``."""

OUTAGES = (UnavailableError, DeadlineExceededError, OutcomeUnknownError)
"""Failures after which it is worth asking again."""


@dataclass(frozen=True, slots=True)
class Run:
    """A run that this process has begun.

    Attributes:
        time: The time's text, the last part of its keys.
        claim: The key that lives as long as the run is this process's.
        token: The revision at which it was taken.
        tries: How often it was begun, this time included.
        session: What keeps the claim.
        caller: The task or thread that got it.
        began_at: When, in seconds of :func:`~recipes.client.clock.now`.
    """

    time: str
    claim: str
    token: int
    tries: int
    session: Session
    caller: object
    began_at: float


class BegunRuns:
    """The runs of one job.

    Args:
        client: The client.
        job: The job's name.
        name: Who this process is; unique.
        ttl: Seconds after which others get a run whose process died.
    """

    def __init__(self, client: Client, job: str, name: str, ttl: int) -> None:
        self._client = client
        self._job = job
        self._name = name
        self._ttl = ttl
        self._open = f"fires.open/{job}/"
        self._claims = f"fires.claims/{job}/"
        self._mine: list[Run] = []
        self._seen_revision = 0

    @property
    def watchable(self) -> bool:
        """Whether :meth:`wait` can be used: the last look succeeded, and news since then can be waited for."""
        return self._seen_revision > 0

    def opening(self, time: str, session: Session, tries: int = 1) -> list[Operation]:
        """Return what has to be written in the txn that begins a run."""
        record = json.dumps({"owner": self._name, "tries": tries})
        return [Put(self._open + time, record), Put(self._claims + time, self._name, lease=session)]

    def began(self, time: str, session: Session, token: int, tries: int = 1) -> Run:
        """Take note that a run is this process's."""
        run = Run(time, self._claims + time, token, tries, session, current_caller(), now())
        self._mine.append(run)
        return run

    async def session(self) -> Session:
        """Return a new session for a run."""
        return await Session(self._client, ttl=self._ttl).open()

    async def take_over(self) -> Run | None:
        """Begin a run again whose process died, if there is one."""
        while True:
            self._seen_revision = 0
            seen = await self._client.txn(
                then=[Get(self._open, prefix=True), Get(self._claims, prefix=True, keys_only=True)]
            )
            claimed = {item.key.rpartition("/")[2] for item in seen.range(1)}
            lost = [item for item in seen.range(0) if item.key.rpartition("/")[2] not in claimed]
            if not lost:
                self._seen_revision = seen.revision
                return None
            run = await self._begin_again(lost[0])
            if run is not None:
                return run

    async def _begin_again(self, item: KeyValue) -> Run | None:
        time = item.key.rpartition("/")[2]
        owner, tries = parse_open_run(item)
        unchanged = [ModRevision(item.key) == item.mod_revision, CreateRevision(self._claims + time) == 0]
        if tries >= TRIES_MAX:
            record = Put(f"fires/{self._job}/{time}", f"{owner} {GIVEN_UP}")
            if await self._client.txn(when=unchanged, then=[Delete(item.key), record]):
                logger.error("job %r at %s is given up: it was begun %d times and never ended", self._job, time, tries)
            return None
        session = await self.session()
        try:
            result = await self._client.txn(when=unchanged, then=self.opening(time, session, tries + 1))
        except BaseException:
            await session.close()
            raise
        if not result:
            await session.close()
            return None
        logger.warning("job %r at %s is begun again: the process of %s did not end it", self._job, time, owner)
        return self.began(time, session, result.revision, tries + 1)

    async def wait(self, seconds: float, closed: asyncio.Event) -> None:
        """Wait until a run may have lost its process, for so many seconds at most, or until closed."""
        events = self._client.watch(self._claims, prefix=True, start_revision=self._seen_revision + 1, puts=False)
        waiting = [asyncio.ensure_future(closed.wait()), asyncio.ensure_future(_quietly(events.next()))]
        try:
            await asyncio.wait(waiting, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            events.close()
            for task in waiting:
                task.cancel()
            await asyncio.wait(waiting)

    # the end

    async def end(self, *, everything: bool = False) -> None:
        """Record that the caller's run has ended, so that nobody begins it again; all runs if ``everything``."""
        for run in [run for run in self._mine if everything or _is_over(run.caller)]:
            self._mine.remove(run)
            await finish(self._end(run))

    async def _end(self, run: Run) -> None:
        ending = [Delete(self._open + run.time), Delete(run.claim)]
        record = Put(f"fires/{self._job}/{run.time}", f"{self._name} {ENDED} {now() - run.began_at:.3f}")
        backoff = Backoff()
        try:
            while not run.session.lost.is_set():
                try:
                    ended = await self._client.txn(
                        when=[CreateRevision(run.claim) == run.token],
                        then=[*ending, record],
                        otherwise=[Get(self._open + run.time)],
                    )
                except OUTAGES as error:
                    logger.info("job %r at %s: %s; recording its end again", self._job, run.time, error)
                    await backoff.pause()
                    continue
                if ended or ended.range(0).first is None:  # or an earlier attempt did it, whose answer was lost
                    return
                break
            logger.warning(
                "job %r at %s ended after its session: another process may have begun it again", self._job, run.time
            )
        finally:
            await run.session.close()

    async def release(self) -> None:
        """Give up what has begun and not ended: another process may begin it again at once."""
        runs, self._mine = self._mine, []
        for run in runs:
            await run.session.close()

    def forget(self, name: str) -> None:
        """Begin anew in a forked child: the runs are the parent's."""
        self._name = name
        self._mine = []


def parse_open_run(item: KeyValue) -> tuple[str, int]:
    """Return who began a run, and how often it was begun."""
    try:
        record = json.loads(item.value)
        return str(record["owner"]), int(record["tries"])
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(f"{item.key!r} is no record of a run: {error!r}; delete it") from error


def _is_over(caller: object) -> bool:
    """Return whether a run has ended that ``caller`` had, given that the running task asks for the next."""
    if caller is current_caller():
        return True
    if isinstance(caller, asyncio.Task):
        return caller.done()  # asyncio.wait_for makes a task of its own for each call
    return isinstance(caller, threading.Thread) and not caller.is_alive()


async def _quietly(event: Awaitable[object]) -> None:
    """Wait for an event. A watch that fails is a reason to look as well, and looking shows why."""
    try:
        await event
    except (ClientError, StopAsyncIteration) as error:
        logger.debug("the watch for runs without a process ended: %r", error)
