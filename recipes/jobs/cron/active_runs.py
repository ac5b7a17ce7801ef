"""Tracks the active runs of a cron job, so that another process can retry a run whose process died.

Keys, in addition to those of :mod:`recipes.jobs.cron.cron`: ``fires.open/<job>/<time>`` exists while the run is
unfinished and holds JSON with its owner and attempt count; ``fires.claims/<job>/<time>`` is leased by the owner. ::

    (time claimed) --> open and claimed --(finished)--> deleted
                       open and claimed --(process died)--> open --(retried)--> open and claimed
                       open, TRIES_MAX attempts --> deleted, and the history records "given-up"

A failed run stays open, and its record holds the earliest retry time (``not_before``). A run without retries has only
the claim, which shows other processes that the job is running. With ``detects_crashes`` it is open too, and is
abandoned if its process dies.
"""

from __future__ import annotations

import asyncio
import json
import math
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from recipes._base.lifecycle import start_detached
from recipes._base.loggers import get_logger
from recipes._core.owner import current_caller
from recipes._core.redelivery import is_store_full
from recipes.client.client import Client
from recipes.client.idempotent_writes import shielded
from recipes.client.lease_clock import now
from recipes.client.retry import is_transient
from recipes.client.session import Attempts, Session
from recipes.client.txn import Compare, CreateRevision, Delete, Get, ModRevision, Operation, Put
from recipes.client.types import KeyValue
from recipes.errors import ClientError, LeaseNotFoundError
from recipes.jobs.cron.keys import OPEN_RUNS, RUN_CLAIMS, RUNS
from recipes.jobs.cron.run_report import RunReport

logger = get_logger("recipes.cron.begun_runs")

TRIES_MAX = 5
"""Maximum attempts per run, so that a run that crashes its process cannot keep crashing all of them."""

ENDED = "ended"
FAILED = "failed"
SKIPPED = "skipped"
GIVEN_UP = "given-up"
"""States in a history record, after the owner. The duration and any report follow ``ended`` and ``failed``."""


@dataclass(frozen=True, slots=True)
class Run:
    """A run that this process has started.

    Attributes:
        time: The scheduled time, as the last segment of the run's keys.
        claim: The key that exists while this process owns the run.
        token: The revision at which the run was claimed.
        tries: The attempt number, starting at 1.
        session: The session that holds the claim.
        began_at: The start time, from :func:`~recipes.client.lease_clock.now`.
    """

    time: str
    claim: str
    token: int
    tries: int
    session: Session
    began_at: float


class ActiveRuns:
    """The active runs of one cron job.

    Args:
        client: The client.
        job: The job's name.
        name: The unique name of this process.
        ttl: Seconds until other processes can take over the run of a dead process.
        retry: Whether to retry failed runs.

    Attributes:
        detects_crashes: Whether open runs are recorded and monitored. Required for ``retry``.
    """

    def __init__(self, client: Client, job: str, name: str, ttl: int, *, retry: bool) -> None:
        self.retry = self.detects_crashes = retry
        self._tries_max = TRIES_MAX if retry else 1
        self._client = client
        self._job = job
        self._fields = {"cron_job": job}
        self._name = name
        self._ttl = ttl
        self._open = f"{OPEN_RUNS}{job}/"
        self._claims = f"{RUN_CLAIMS}{job}/"
        self._mine: dict[Run, object] = {}  # run -> the task or thread that received it
        self._loop: asyncio.AbstractEventLoop | None = None
        self._retry_at = math.inf
        self._seen_revision = 0

    def claims(self) -> Get:
        """Return the read that lists the active runs of all processes."""
        return Get(self._claims, prefix=True, keys_only=True)

    def none_began(self, revision: int) -> Compare:
        """Return the condition that no active run started after ``revision``."""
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
        """Start a run, in the same txn as ``then``. Return None if ``when`` fails.

        If the response is lost, the txn is retried under the same session while ``is_wanted()`` holds. Dropping the
        claim instead would look like a crash to other processes.
        """
        claim = self._claims + time
        if self.detects_crashes:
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
        """Return the revision at which the session acquired the claim, or 0 if it did not."""
        attempts = Attempts(session, claim, extra=self._fields)
        then = [*then, Put(claim, self._name, lease=session)]
        while True:
            try:
                result = await self._client.txn(when=when, then=then, otherwise=[Get(claim)], timeout=attempts.timeout)
            except LeaseNotFoundError:
                return 0
            except ClientError as error:
                if is_store_full(error) and not await self._may_hold(claim, session):
                    raise  # the caller may make room
                await attempts.after(error)
                if session.lost.is_set() or not is_wanted():
                    raise
                continue
            if result:
                return result.revision
            found = result.range(0).first
            return found.create_revision if found is not None and found.lease_id == session.lease_id else 0

    async def _may_hold(self, claim: str, session: Session) -> bool:
        """Return whether a rejected txn may have been applied, as on etcd the one that exceeds the quota is."""
        try:
            found = await self._client.get(claim)
        except ClientError:
            return True
        return found is not None and found.lease_id == session.lease_id

    async def drop_claim(self, time: str, revision: int) -> None:
        """Delete a claim that this process left behind at or before ``revision``; a newer claim is kept."""
        claim = self._claims + time
        await self._client.txn(when=[ModRevision(claim) < revision + 1], then=[Delete(claim)])

    def hand_out(self, run: Run) -> None:
        """Assign a run to the caller until :meth:`end` is called or the caller's task fails."""
        self._mine[run] = caller = current_caller()
        self._loop = asyncio.get_running_loop()
        if isinstance(caller, asyncio.Task):
            caller.remove_done_callback(self._caller_ended)  # one callback covers all runs of the task
            caller.add_done_callback(self._caller_ended)

    async def take_over(self, current: float, *, alone: bool) -> Run | None:
        """Retry a run that failed or whose process died, if there is one.

        Args:
            current: The server time, in Unix seconds.
            alone: Retry only if no other run is active.
        """
        while self.detects_crashes:
            self._seen_revision, self._retry_at = 0, math.inf
            seen = await self._client.txn(then=[Get(self._open, prefix=True), self.claims()])
            claimed = {item.key.rpartition("/")[2] for item in seen.range(1)}
            lost = (item for item in seen.range(0) if item.key.rpartition("/")[2] not in claimed)
            first = None if alone and claimed else min(lost, key=_not_before, default=None)
            left = math.inf if first is None else _not_before(first) - current
            if first is None or left > 0:
                self._seen_revision, self._retry_at = seen.revision, now() + left
                break
            run = await self._retry_run(first, [self.none_began(seen.revision)] if alone else [])
            if run is not None:
                return run
        return None

    async def _retry_run(self, item: KeyValue, when: Sequence[Compare]) -> Run | None:
        time = item.key.rpartition("/")[2]
        owner, tries = parse_open_run(item)
        unchanged = [ModRevision(item.key) == item.mod_revision, CreateRevision(self._claims + time) == 0]
        if tries >= self._tries_max:
            record = Put(f"{RUNS}{self._job}/{time}", f"{owner} {GIVEN_UP}")
            if await self._client.txn(when=unchanged, then=[Delete(item.key), record]):
                self._log_abandoned(time, owner, tries)
            return None
        run = await self.begin(time, [*unchanged, *when], tries=tries + 1)
        if run is not None:
            logger.warning(
                "job %r at %s is being retried: %s did not complete the run", self._job, time, owner, extra=self._fields
            )
        return run

    def _log_abandoned(self, time: str, owner: str, tries: int) -> None:
        if self.retry:
            logger.error(
                "job %r at %s is abandoned after %d unfinished attempts", self._job, time, tries, extra=self._fields
            )
        else:
            logger.error(
                "job %r at %s is abandoned: %s died or disconnected",
                self._job,
                time,
                owner.partition(" ")[0],
                extra=self._fields,
            )

    @property
    def watchable(self) -> bool:
        """Whether :meth:`wait` is usable: the last read succeeded, so there is a revision to watch from."""
        return self._seen_revision > 0

    async def wait(self, seconds: float, closed: asyncio.Event) -> None:
        """Wait until a run may need a retry, ``seconds`` elapse or ``closed`` is set."""
        await self.wait_for_end(self._seen_revision, min(seconds, self._retry_at - now()), closed)

    async def wait_for_end(self, revision: int, seconds: float, closed: asyncio.Event) -> None:
        """Wait until a claim is deleted after ``revision``, ``seconds`` elapse or ``closed`` is set."""
        events = self._client.watch(self._claims, prefix=True, start_revision=revision + 1, puts=False)
        waiting = [asyncio.ensure_future(closed.wait()), asyncio.ensure_future(_quietly(events.next()))]
        try:
            await asyncio.wait(waiting, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            events.close()
            for task in waiting:
                task.cancel()
            await asyncio.wait(waiting)

    # completion

    async def end(self, *, everything: bool = False) -> None:
        """Mark the caller's run as finished, so that it is not retried. With ``everything``, mark all runs."""
        for run, caller in list(self._mine.items()):
            if run in self._mine and (everything or _is_over(caller)):
                await shielded(self.record_end(self._take_back(run)))

    def _take_back(self, run: Run) -> Run:
        caller = self._mine.pop(run)
        if isinstance(caller, asyncio.Task) and caller not in self._mine.values():
            caller.remove_done_callback(self._caller_ended)
        return run

    async def record_end(self, run: Run, report: RunReport | None = None) -> None:
        """Record that a run succeeded."""
        await self._settle(run, ENDED, Delete(self._open + run.time), report)

    async def record_failure(self, run: Run, not_before: float, report: RunReport | None = None) -> None:
        """Record that a run failed. ``not_before`` is the earliest retry time, in Unix seconds."""
        key = self._open + run.time
        record = {"owner": self._name, "tries": run.tries, "not_before": not_before if run.tries < TRIES_MAX else 0}
        stays_open = self.retry and (run.tries < TRIES_MAX or report is None)  # abandoning would overwrite the report
        await self._settle(run, FAILED, Put(key, json.dumps(record)) if stays_open else Delete(key), report)

    async def _settle(self, run: Run, state: str, change: Operation, report: RunReport | None) -> None:
        """Store a run's outcome and release its claim.

        If the write is rejected, retry without the report and then without the history record: a successful run must
        not be repeated because its history cannot be written. Even a full store accepts deletions.
        """
        what = f"job {self._job!r} at {run.time}"
        key, brief = f"{RUNS}{self._job}/{run.time}", f"{self._name} {state} {now() - run.began_at:.3f}"
        choices: list[list[Operation]] = [[change, Put(key, brief)], [change] if isinstance(change, Delete) else []]
        if report is not None:
            choices.insert(0, [change, Put(key, f"{brief} {report.encode()}")])
        attempts = Attempts(run.session, what, extra=self._fields)
        try:
            while not run.session.lost.is_set():
                try:
                    ended = await self._client.txn(
                        when=[CreateRevision(run.claim) == run.token],
                        then=[*choices[0], Delete(run.claim)],
                        otherwise=[Get(key)],
                    )
                except (ClientError, UnicodeError) as error:
                    if is_transient(error) and not is_store_full(error):
                        await attempts.backoff(error)
                        continue
                    del choices[0]
                    if not choices:
                        raise
                    logger.warning(
                        "%s %s, but its record cannot be stored in full: %s", what, state, error, extra=self._fields
                    )
                    continue
                if ended or any(item.text.startswith(brief) for item in ended.range(0)):  # by an earlier attempt
                    return
                break
            logger.warning(
                "%s finished after its session expired: another process may have retried it", what, extra=self._fields
            )
        finally:
            await run.session.close()

    async def release(self) -> None:
        """Release all unfinished runs, so that another process can retry them immediately."""
        for run in [self._take_back(run) for run in list(self._mine)]:
            await run.session.close()

    def abandon(self) -> None:
        """Release all runs because no caller is left to finish them. Thread-safe."""
        if self._mine and self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(lambda: self._release_soon(list(self._mine)))

    def _caller_ended(self, task: asyncio.Task[Any]) -> None:
        # exception() would mark the error as retrieved, and asyncio would no longer log it.
        if task.cancelled() or task._exception is not None:
            self._release_soon([run for run, caller in self._mine.items() if caller is task])

    def _release_soon(self, runs: Sequence[Run]) -> None:
        for run in runs:
            if not self._take_back(run).session.lost.is_set():
                logger.warning(
                    "job %r at %s was left unfinished and will be retried", self._job, run.time, extra=self._fields
                )
                self._client._core.unfinished.adopt(start_detached(run.session.close(), name="recipes-closing"))

    def forget(self, name: str) -> None:
        """Reset in a forked child: the runs belong to the parent."""
        self._name = name
        self._mine = {}


def parse_open_run(item: KeyValue) -> tuple[str, int]:
    """Return the owner and attempt count of an open run."""
    try:
        record = json.loads(item.value)
        return str(record["owner"]), int(record["tries"])
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(f"{item.key!r} is not a valid run record: {error!r}; delete it") from error


def _not_before(item: KeyValue) -> float:
    """Return the earliest retry time of an open run, in Unix seconds."""
    parse_open_run(item)  # raises a descriptive error for an invalid record
    return float(json.loads(item.value).get("not_before", 0))


def _is_over(caller: object) -> bool:
    """Return whether the run of ``caller`` has finished, given that the current task requests the next run."""
    if caller is current_caller():
        return True
    if isinstance(caller, asyncio.Task):
        return caller.done()  # asyncio.wait_for creates a new task for each call
    return isinstance(caller, threading.Thread) and not caller.is_alive()


async def _quietly(event: Awaitable[object]) -> None:
    """Wait for an event. A failed watch also triggers a read, which then reports the cause."""
    try:
        await event
    except (ClientError, StopAsyncIteration) as error:
        logger.debug("the watch for orphaned runs failed: %r", error)
