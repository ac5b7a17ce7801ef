"""Runs of a timetable that have begun, so that one whose process dies can be given to another.

Keys, beside those of :mod:`recipes.jobs.cron.cron`: ``fires.open/<job>/<time>``, from the beginning of a run to its
end, JSON with who runs it and how often it was begun; ``fires.claims/<job>/<time>``, leased by the process that runs
it. ::

    (time taken) --> open and claimed --(ended)--> gone
                     open and claimed --(process died)--> open --(begun again)--> open and claimed
                     open, begun TRIES_MAX times --> gone, and the time's record says that it was given up

A run whose handler failed is open again, and its record says from when on it may be begun (``not_before``). A run that
is never to be begun again has only the claim, which tells other processes that the job is running; with
``notices_deaths`` it is open too, and given up when its process dies.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from recipes.client.client import Client
from recipes.client.idempotent_writes import shielded
from recipes.client.lease_clock import now
from recipes.client.retry import is_transient
from recipes.client.session import Attempts, Session
from recipes.client.txn import Compare, CreateRevision, Delete, Get, ModRevision, Operation, Put
from recipes.client.types import KeyValue
from recipes.errors import NO_SPACE_TEXT, ClientError, LeaseNotFoundError
from recipes.jobs.cron.keys import OPEN_RUNS, RUN_CLAIMS, RUNS
from recipes.jobs.cron.run_report import RunReport
from recipes.locks.owner import current_caller

logger = logging.getLogger("recipes.cron.begun_runs")

TRIES_MAX = 5
"""How often a run is begun: one that kills its process must not kill all of them, again and again."""

ENDED = "ended"
FAILED = "failed"
SKIPPED = "skipped"
GIVEN_UP = "given-up"
"""What the record of a time says behind its owner, for people who look. The seconds that it took follow ``ended``
and ``failed``, and then the report of a program."""


@dataclass(frozen=True, slots=True)
class Run:
    """A run that this process has begun.

    Attributes:
        time: The time's text, the last part of its keys.
        claim: The key that lives as long as the run is this process's.
        token: The revision at which it was taken.
        tries: How often it was begun, this time included.
        session: What keeps the claim.
        began_at: When, in seconds of :func:`~recipes.client.lease_clock.now`.
    """

    time: str
    claim: str
    token: int
    tries: int
    session: Session
    began_at: float


class BegunRuns:
    """The runs of one job.

    Args:
        client: The client.
        job: The job's name.
        name: Who this process is; unique.
        ttl: Seconds after which others get a run whose process died.
        retry: Whether runs that did not end well are begun again.

    Attributes:
        notices_deaths: Whether runs are kept open and looked after, which ``retry`` needs.
    """

    def __init__(self, client: Client, job: str, name: str, ttl: int, *, retry: bool) -> None:
        self.retry = self.notices_deaths = retry
        self._tries_max = TRIES_MAX if retry else 1
        self._client = client
        self._job = job
        self._name = name
        self._ttl = ttl
        self._open = f"{OPEN_RUNS}{job}/"
        self._claims = f"{RUN_CLAIMS}{job}/"
        self._mine: dict[Run, object] = {}  # with the task or thread that got each
        self._loop: asyncio.AbstractEventLoop | None = None
        self._retry_at = math.inf
        self._seen_revision = 0

    def claims(self) -> Get:
        """Return the read that finds the runs under way, in all processes."""
        return Get(self._claims, prefix=True, keys_only=True)

    def none_began(self, revision: int) -> Compare:
        """Return the condition that no run is under way which began after a revision."""
        return ModRevision(self._claims, prefix=True) < revision + 1

    async def begin(
        self,
        time: str,
        when: Sequence[Compare],
        then: Sequence[Operation] = (),
        tries: int = 1,
        *,
        is_wanted: Callable[[], bool] = lambda: False,
    ) -> Run | None:
        """Begin a run, in one txn with ``then``; return None if ``when`` does not hold.

        A txn without an answer is repeated under the same session while ``is_wanted()``: if its claim ended, others
        would take the run for one whose process died.
        """
        claim = self._claims + time
        if self.notices_deaths:
            then = [*then, Put(self._open + time, json.dumps({"owner": self._name, "tries": tries}))]
        session = await Session(self._client, ttl=self._ttl).open()
        token = 0
        try:
            token = await self._claim(claim, session, when, then, is_wanted)
        finally:
            if not token:
                await session.close()
        return Run(time, claim, token, tries, session, now()) if token else None

    async def _claim(
        self,
        claim: str,
        session: Session,
        when: Sequence[Compare],
        then: Sequence[Operation],
        is_wanted: Callable[[], bool],
    ) -> int:
        """Return the revision at which the claim became the session's, 0 if it did not."""
        attempts = Attempts(session, claim)
        then = [*then, Put(claim, self._name, lease=session)]
        while True:
            try:
                result = await self._client.txn(when=when, then=then, otherwise=[Get(claim)], timeout=attempts.timeout)
            except LeaseNotFoundError:
                return 0
            except ClientError as error:
                await attempts.after(error)
                if session.lost.is_set() or not is_wanted():
                    raise
                continue
            if result:
                return result.revision
            found = result.range(0).first
            return found.create_revision if found is not None and found.lease_id == session.lease_id else 0

    async def drop_claim(self, time: str, revision: int) -> None:
        """Delete the claim that an attempt of this process left up to a revision; never that of the next attempt."""
        claim = self._claims + time
        await self._client.txn(when=[ModRevision(claim) < revision + 1], then=[Delete(claim)])

    def hand_out(self, run: Run) -> None:
        """Take note that a run is the caller's until :meth:`end`, or until the caller's task fails."""
        self._mine[run] = caller = current_caller()
        self._loop = asyncio.get_running_loop()
        if isinstance(caller, asyncio.Task):
            caller.remove_done_callback(self._caller_ended)  # one for all its runs
            caller.add_done_callback(self._caller_ended)

    async def take_over(self, current: float, *, alone: bool) -> Run | None:
        """Begin a run again that failed or whose process died, if there is one.

        Args:
            current: The servers' time, in seconds since 1970.
            alone: Only while no other run is under way.
        """
        while self.notices_deaths:
            self._seen_revision, self._retry_at = 0, math.inf
            seen = await self._client.txn(then=[Get(self._open, prefix=True), self.claims()])
            claimed = {item.key.rpartition("/")[2] for item in seen.range(1)}
            lost = (item for item in seen.range(0) if item.key.rpartition("/")[2] not in claimed)
            first = None if alone and claimed else min(lost, key=_not_before, default=None)
            left = math.inf if first is None else _not_before(first) - current
            if first is None or left > 0:
                self._seen_revision, self._retry_at = seen.revision, now() + left
                break
            run = await self._begin_again(first, [self.none_began(seen.revision)] if alone else [])
            if run is not None:
                return run
        return None

    async def _begin_again(self, item: KeyValue, when: Sequence[Compare]) -> Run | None:
        time = item.key.rpartition("/")[2]
        owner, tries = parse_open_run(item)
        unchanged = [ModRevision(item.key) == item.mod_revision, CreateRevision(self._claims + time) == 0]
        if tries >= self._tries_max:
            record = Put(f"{RUNS}{self._job}/{time}", f"{owner} {GIVEN_UP}")
            if await self._client.txn(when=unchanged, then=[Delete(item.key), record]):
                self._tell_given_up(time, owner, tries)
            return None
        run = await self.begin(time, [*unchanged, *when], tries=tries + 1)
        if run is not None:
            logger.warning("job %r at %s is begun again: the process of %s did not end it", self._job, time, owner)
        return run

    def _tell_given_up(self, time: str, owner: str, tries: int) -> None:
        if self.retry:
            logger.error("job %r at %s is given up: it was begun %d times and never ended", self._job, time, tries)
        else:
            logger.error("job %r at %s is given up: %s died or was cut off", self._job, time, owner.partition(" ")[0])

    @property
    def watchable(self) -> bool:
        """Whether :meth:`wait` can be used: the last look succeeded, and news since then can be waited for."""
        return self._seen_revision > 0

    async def wait(self, seconds: float, closed: asyncio.Event) -> None:
        """Wait until there may be a run to take over, for so many seconds at most, or until closed."""
        await self.wait_for_end(self._seen_revision, min(seconds, self._retry_at - now()), closed)

    async def wait_for_end(self, revision: int, seconds: float, closed: asyncio.Event) -> None:
        """Wait until a claim ends after a revision, for so many seconds at most, or until closed."""
        events = self._client.watch(self._claims, prefix=True, start_revision=revision + 1, puts=False)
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
        for run, caller in list(self._mine.items()):
            if run in self._mine and (everything or _is_over(caller)):
                await shielded(self.record_end(self._take_back(run)))

    def _take_back(self, run: Run) -> Run:
        caller = self._mine.pop(run)
        if isinstance(caller, asyncio.Task) and caller not in self._mine.values():
            caller.remove_done_callback(self._caller_ended)
        return run

    async def record_end(self, run: Run, report: RunReport | None = None) -> None:
        """Record that a run has ended well."""
        await self._settle(run, ENDED, Delete(self._open + run.time), report)

    async def record_failure(self, run: Run, not_before: float, report: RunReport | None = None) -> None:
        """Record that a run has failed; if it is begun again, then not before a time in seconds since 1970."""
        key = self._open + run.time
        record = {"owner": self._name, "tries": run.tries, "not_before": not_before if run.tries < TRIES_MAX else 0}
        stays_open = self.retry and (run.tries < TRIES_MAX or report is None)  # giving up would overwrite the report
        await self._settle(run, FAILED, Put(key, json.dumps(record)) if stays_open else Delete(key), report)

    async def _settle(self, run: Run, state: str, change: Operation, report: RunReport | None) -> None:
        """Store a run's outcome and release its claim.

        If the store rejects that, the report is left out, and then the record: a run that succeeded must not be begun
        again because its history cannot be written. Even a full store accepts deletions.
        """
        what = f"job {self._job!r} at {run.time}"
        key, brief = f"{RUNS}{self._job}/{run.time}", f"{self._name} {state} {now() - run.began_at:.3f}"
        choices: list[list[Operation]] = [[change, Put(key, brief)], [change] if isinstance(change, Delete) else []]
        if report is not None:
            choices.insert(0, [change, Put(key, f"{brief} {report.encode()}")])
        attempts = Attempts(run.session, what)
        try:
            while not run.session.lost.is_set():
                try:
                    ended = await self._client.txn(
                        when=[CreateRevision(run.claim) == run.token],
                        then=[*choices[0], Delete(run.claim)],
                        otherwise=[Get(key)],
                    )
                except (ClientError, UnicodeError) as error:
                    if is_transient(error) and NO_SPACE_TEXT not in str(error):
                        await attempts.backoff(error)
                        continue
                    del choices[0]
                    if not choices:
                        raise
                    logger.warning("%s %s, but its record cannot be stored in full: %s", what, state, error)
                    continue
                if ended or any(item.text.startswith(brief) for item in ended.range(0)):  # by an earlier attempt
                    return
                break
            logger.warning("%s ended after its session: another process may have begun it again", what)
        finally:
            await run.session.close()

    async def release(self) -> None:
        """Give up what has begun and not ended: another process may begin it again at once."""
        for run in [self._take_back(run) for run in list(self._mine)]:
            await run.session.close()

    def abandon(self) -> None:
        """Give up all runs, since nobody can end them any more. May be called on any thread."""
        if self._mine and self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(lambda: self._release_soon(list(self._mine)))

    def _caller_ended(self, task: asyncio.Task[Any]) -> None:
        # exception() would count as having seen the error, and asyncio would no longer report it.
        if task.cancelled() or task._exception is not None:
            self._release_soon([run for run, caller in self._mine.items() if caller is task])

    def _release_soon(self, runs: Sequence[Run]) -> None:
        for run in runs:
            if not self._take_back(run).session.lost.is_set():
                logger.warning("job %r at %s was left without being ended: it is begun again", self._job, run.time)
                self._client._core.unfinished.adopt(asyncio.create_task(run.session.close(), name="recipes-closing"))

    def forget(self, name: str) -> None:
        """Begin anew in a forked child: the runs are the parent's."""
        self._name = name
        self._mine = {}


def parse_open_run(item: KeyValue) -> tuple[str, int]:
    """Return who began a run, and how often it was begun."""
    try:
        record = json.loads(item.value)
        return str(record["owner"]), int(record["tries"])
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(f"{item.key!r} is no record of a run: {error!r}; delete it") from error


def _not_before(item: KeyValue) -> float:
    """Return from when on an open run may be begun again, in seconds since 1970."""
    parse_open_run(item)  # says what is wrong with a record that is none
    return float(json.loads(item.value).get("not_before", 0))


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
