"""Distributed cron: many processes share a schedule, and one of them runs the job at each scheduled time.

Keys: ``fires/<job>/<time>`` holds the owner of a time (in UTC); ``fires.last/<job>`` the latest claimed time.

At each scheduled time, every process checks whether it is claimed and claims it if not. One txn creates the time's key
and advances the latest time, so neither a slow clock nor a delayed request can repeat an old time. There is no leader
election, a crash loses only that process's run, and each time is claimed at most once. With ``retry=True`` another
process retries the run of a dead process (:mod:`recipes.jobs.cron.active_runs`). Those claims also let ``Cron.run``
detect overlapping runs: the claiming txn compares them. A time that no process claims is logged and recorded as missed
(:mod:`recipes.jobs.cron.missed_runs`).

Scheduling uses the server clock (:mod:`recipes.client.server_clock`). A process with a wrong clock may have claimed
future times, which would block the job until then. Such claims are deleted shortly before the next time is due, and
whenever a time is claimed.
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
import warnings
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from types import TracebackType
from typing import Literal, TypeAlias, get_args
from zoneinfo import ZoneInfo

from kvserver.proto.conventions import prefix_end
from recipes._base.arguments import TimeLimit, default_owner, duration, plain_name
from recipes._base.callables import Handler
from recipes._base.lifecycle import Reader
from recipes._base.loggers import get_logger
from recipes._core.handler_runner import Stoppable, handle
from recipes._core.redelivery import is_store_full, retry_seconds
from recipes.client.client import Client
from recipes.client.forking import register_after_fork
from recipes.client.idempotent_writes import fence
from recipes.client.key_ranges import to_bytes
from recipes.client.retry import Retry, is_transient
from recipes.client.server_clock import clock_of
from recipes.client.session import check_ttl
from recipes.client.txn import Compare, CreateRevision, Delete, Get, ModRevision, Operation, Put
from recipes.client.types import TxnResult
from recipes.errors import ClientError
from recipes.jobs.cron.active_runs import SKIPPED, ActiveRuns, Run
from recipes.jobs.cron.held_run import HeldRun
from recipes.jobs.cron.keys import LAST_RUN, RUNS
from recipes.jobs.cron.missed_runs import MissedRuns, is_missed
from recipes.jobs.cron.schedule import NEVER, CronExpression, Every, Schedule, time_text
from recipes.jobs.cron.workers import delete_job, registered

logger = get_logger("recipes.cron")

HISTORY_FIRES = 100
"""Number of scheduled times kept in the history."""

SPREAD_SECONDS = 0.05
"""Maximum jitter after a scheduled time, which spreads out the processes' requests."""

SLEEP_SECONDS_MAX = 60.0
"""Maximum sleep between clock reads, because the clock may be adjusted."""

UNIQUE_BYTES = 6
"""Random bytes in the owner name, by which a process recognises its own claims."""

LATE_SECONDS_MAX = 31 * 86_400.0

AHEAD_MAX = timedelta(seconds=5)
"""A claim further ahead indicates a wrong clock: accepted clocks are within 2 s of the server, so up to 4 s apart.
"""

PRECHECK_SECONDS = (10.0, 20.0)
"""The window before a scheduled time in which each process checks for a premature claim."""

RUNS_MAX = 100
"""Maximum concurrent runs per process, if runs may overlap."""

_Overlap: TypeAlias = Literal["skip", "wait", "allow"]


def check_overlap(overlap: str) -> None:
    """Raise ``ValueError`` for an unknown overlap policy."""
    if overlap not in get_args(_Overlap):
        raise ValueError(f'overlap={overlap!r}: expected "skip", "wait" or "allow"')


@dataclass(frozen=True, slots=True)
class Fire:
    """A scheduled run that this process must execute. Created by :class:`Cron`.

    Attributes:
        job: The job's name.
        time: The scheduled time, in UTC.
        fencing_token: A number that increases with every run.
        tries: The attempt number: above 1 after a failure or a crash.
    """

    job: str
    time: datetime
    fencing_token: int
    _guard: Compare = field(repr=False)
    tries: int = 1

    def guard(self) -> Compare:
        """Return the txn condition that this process still owns the run."""
        return self._guard


class Cron(Reader):
    """A distributed cron job: at each scheduled time, one of the participating processes runs it.

    Args:
        client: The client. Jobs are stored under its namespace.
        name: The job's name, without slashes.
        schedule: A cron expression such as ``"*/15 8-18 * * mon-fri"`` or ``"@daily"``, or an interval in whole seconds
            or as a ``timedelta``.
        zone: The expression's time zone: a name such as ``"Europe/Berlin"``, or a tzinfo.
        late: Grace period in seconds during which a run may still start if no process was available on time. Only the
            latest missed run is caught up; earlier ones are logged as a warning and shown by ``kvctl cron``.
        retry: Retry a run that fails or whose process dies, for up to five attempts.
        ttl: Seconds until other processes detect that a process died.

    ::

        async def report(fire: Fire) -> None:
            await write_report(fire.time)

        await Cron(kv, "report", "0 3 * * mon-fri", retry=True).run(report)

    A ``Cron`` is also an async iterator of the runs that this process claims. A run finishes when the loop advances,
    when ``async with`` exits without an exception, or on :meth:`done`. Wrap the loop in ``async with``, because an
    iterator cannot detect that the loop body failed.
    """

    def __init__(
        self,
        client: Client,
        name: str,
        schedule: str | int | timedelta,
        *,
        zone: str | tzinfo = UTC,
        late: float | timedelta = 60.0,
        retry: bool = False,
        ttl: int | timedelta = 10,
    ) -> None:
        self.name = plain_name("job", name)
        self._fields = {"cron_job": name}
        self._client = client
        self._clock = clock_of(client)
        self._schedule: Schedule
        if isinstance(schedule, str):
            self._schedule = CronExpression(schedule, ZoneInfo(zone) if isinstance(zone, str) else zone)
            for surprise in self._schedule.surprises:
                warnings.warn(surprise, stacklevel=2)
        else:
            self._schedule = Every(schedule)
        self._late = timedelta(seconds=duration("late", late, most=LATE_SECONDS_MAX))
        self._considered = self._prechecked = NEVER
        self._writing = ""
        self._store_is_full = False
        self._prefix = f"{RUNS}{name}/"
        self._last = f"{LAST_RUN}{name}"
        self._name = _unique_name()
        self._ttl = check_ttl(ttl)
        self._runs = ActiveRuns(client, name, self._name, self._ttl, retry=retry)
        self._missed = MissedRuns(client, name, self._schedule, HISTORY_FIRES)
        self._loops = Stoppable()
        self._is_iterated = False
        self._taking = asyncio.Lock()
        self._closed = asyncio.Event()
        register_after_fork(self)

    def after_fork(self) -> None:
        """Take a new identity in a forked child, so that it does not mistake the parent's runs for its own."""
        self._name = _unique_name()
        self._runs.forget(self._name)
        closed = self._closed.is_set()
        self._taking, self._closed = asyncio.Lock(), asyncio.Event()
        if closed:
            self._closed.set()

    def next_time(self) -> datetime:
        """Return the next scheduled time in UTC, regardless of which process will run it."""
        return self._next_after(_moment(self._clock.estimate()))

    def _next_after(self, moment: datetime) -> datetime:
        return self._schedule.next(moment).astimezone(UTC)

    async def run(
        self,
        handler: Callable[[Fire], Awaitable[None] | None],
        *,
        overlap: Literal["skip", "wait", "allow"] = "skip",
        timeout: float | timedelta | None = None,
        retry_delay: float | timedelta = 5.0,
        drain: float | timedelta = 30.0,
    ) -> None:
        """Run ``handler(fire)`` for each run that this process claims, until :meth:`stop`, cancellation or Ctrl-C.

        If the handler raises, the traceback is logged and the run is recorded as failed. With ``retry``, any process
        may then retry it. Requests are retried while the cluster is unreachable.

        Args:
            handler: Executes one run. The run finishes when the handler returns.
            overlap: What to do if an earlier run is still active in any process. ``"skip"`` skips the new run with a
                warning. ``"wait"`` starts it when the earlier run finishes, unless ``late`` seconds have passed or the
                next run is due. ``"allow"`` starts it anyway.
            timeout: Seconds after which a run fails and no longer counts as active. Defaults to no limit. A blocking
                handler cannot be interrupted, so guard its writes with ``fire.guard()``.
            retry_delay: Seconds before the first retry. The delay quadruples after each further failure.
            drain: Seconds to wait for running handlers on shutdown.

        Raises:
            ClientError: a permanent error occurred, such as permission denied.
        """
        check_overlap(overlap)
        work = Handler(handler, timeout)
        delay = duration("retry_delay", retry_delay, zero=True)
        await self._loops.run(self._serve(lambda held: work(self._fire(held.run)), overlap, delay, drain))

    async def _serve(
        self, handler: Callable[[HeldRun], Awaitable[None]], overlap: _Overlap, delay: float, drain: float | timedelta
    ) -> None:
        async with registered(self._client, self.name, self._ttl):
            await handle(self._held_runs(overlap, delay), handler, concurrency=RUNS_MAX, drain=drain)

    def stop(self) -> None:
        """Stop every :meth:`run` call gracefully: start no new runs and wait for the active ones.

        If no call is in progress, the next one returns immediately. Safe to call from a signal handler.
        """
        self._loops.stop()

    async def _held_runs(self, overlap: _Overlap, retry_delay: float) -> AsyncIterator[HeldRun]:
        def retry_at(tries: int) -> float:
            return self._clock.estimate() + retry_seconds(retry_delay, tries)

        retry = Retry(logger, f"job {self.name!r}", level=logging.WARNING, stop=self._closed, extra=self._fields)
        while not self._closed.is_set():
            try:
                run = await self._next(overlap)
            except ClientError as error:
                await retry.after(error)
                continue
            retry.reset()
            if isinstance(run, Run):
                yield HeldRun(self.name, self._runs, run, retry_at)

    async def next(self, *, timeout: float | timedelta | None = None) -> Fire:
        """Wait until this process claims a scheduled time, and return the run.

        Args:
            timeout: Seconds to wait. Defaults to no limit.

        Raises:
            TimeoutError: no run was claimed within the timeout.
            StopAsyncIteration: the ``Cron`` was closed.
            ClientError: the server rejected a request.
        """
        async with TimeLimit(timeout, lambda time: f"job {self.name!r}: this process claimed no run in {time}"):
            return await self._next_for_caller()

    async def done(self) -> None:
        """Mark the caller's current run as finished, so that it is not retried."""
        await self._runs.end()

    async def __anext__(self) -> Fire:
        if not self._is_iterated:
            # If the loop body raises, the only signal is that an unnamed Cron is garbage-collected.
            self._is_iterated = True
            weakref.finalize(self, self._runs.abandon).atexit = False
        return await self._next_for_caller()

    async def _next_for_caller(self) -> Fire:
        await self.done()
        taken = await self._next("allow" if self._runs.retry else None)
        if taken is None:
            raise StopAsyncIteration
        if isinstance(taken, Fire):
            return taken
        self._runs.hand_out(taken)
        return self._fire(taken)

    async def _next(self, overlap: _Overlap | None) -> Run | Fire | None:
        """Wait until this process claims a run. Return None if closed.

        Args:
            overlap: The overlap policy for a leased run, or None for an untracked run.
        """
        while not self._closed.is_set():
            current = await self._now()
            if self._clock.awaits_servers:
                await self._reach_servers()
                continue
            async with self._taking:  # two tasks that share this object must not get the same time
                due = self._due(current)
                if due is None:
                    taken: Run | Fire | None = await self._take_over(overlap)
                    if taken is None:
                        await self._report_missed(current)
                else:
                    taken = await self._take(due, overlap)
                    if not isinstance(taken, Run) or taken.time == time_text(due):
                        self._considered = due
                        if taken is not None:
                            self._missed.checked = due
            if taken is not None:
                return taken
            if due is None:
                await self._wait(current)
        return None

    async def _now(self) -> datetime:
        return _moment(await self._clock.time())

    async def _reach_servers(self) -> None:
        """Wait until the cluster is reachable or the job is closed, so that the local clock never picks a time."""
        retry = Retry(logger, f"job {self.name!r}", stop=self._closed, extra=self._fields)
        while not self._closed.is_set():
            try:
                await self._client.get(self._last)
            except ClientError as error:
                await retry.after(error)
            else:
                await self._clock.servers_reached()
                return

    def _due(self, current: datetime) -> datetime | None:
        """Return the latest time that is due, within ``late``, and not yet considered."""
        if self._considered > current + AHEAD_MAX:
            self._considered = NEVER  # set by a wrong clock that has since been corrected
        if self._missed.checked > current + AHEAD_MAX:
            self._missed.checked = NEVER
        due = self._schedule.latest(max(self._considered, current - self._late), current)
        return None if due is None else due.astimezone(UTC)

    async def _report_missed(self, current: datetime) -> None:
        """Report the runs whose grace period has passed."""
        try:
            await self._missed.report(current - self._late, record=self._clock.is_told)
        except ClientError as error:
            self._postpone(error, "checking for missed runs")

    def _postpone(self, error: ClientError, what: str) -> None:
        """Log a transient error of a step that is repeated at the next wake-up; raise a permanent one."""
        if not is_transient(error):
            raise error
        logger.info("job %r: %s; %s later", self.name, error, what, extra=self._fields)

    # waiting

    async def _wait(self, current: datetime) -> None:
        """Sleep until the next scheduled time after ``current``, or until an earlier check is due."""
        due = self._next_after(current)
        current = await self._now()  # an unreachable cluster may have cost several seconds
        left = max(0.0, (due - current).total_seconds())
        if left > AHEAD_MAX.total_seconds() and due != self._prechecked:
            if left <= PRECHECK_SECONDS[1]:
                self._prechecked = due
                await self._delete_future_claims(current)
                return
            left -= random.uniform(*PRECHECK_SECONDS)
        left = min(left + random.random() * SPREAD_SECONDS, SLEEP_SECONDS_MAX)
        if not self._runs.watchable:
            await self._pause(left)
        else:
            await self._runs.wait(left, self._closed)

    async def _pause(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._closed.wait()
        except TimeoutError:
            pass

    # claiming

    async def _take(self, due: datetime, overlap: _Overlap | None) -> Run | Fire | None:
        """Claim a time, unless it or a later one is already claimed. Retries outages within the grace period."""
        text = time_text(due)
        retry = Retry(logger, f"job {self.name!r} at {text}", stop=self._closed, extra=self._fields)
        alone = overlap in ("skip", "wait")
        patience = min(due + self._late, self._next_after(due)) if overlap == "wait" else NEVER
        has_waited = False
        self._store_is_full = False
        while (current := await self._now()) - due <= self._late or has_waited:
            in_vain, has_waited = has_waited and current >= patience, False
            try:
                await self._missed.report(due - timedelta(seconds=1), record=self._clock.is_told)
                seen = await self._client.txn(
                    then=[
                        Get(self._prefix + text),
                        Get(self._last),
                        Get(self._prefix, prefix=True, descending=True, limit=HISTORY_FIRES, keys_only=True),
                        *([self._runs.claims()] if alone else []),
                    ]
                )
                taken, last = seen.range(0).first, seen.range(1).first
                if last is not None and self._is_future(last.text, current):
                    await self._delete_future_claims(current)
                    await retry.backoff()  # a full store may have rejected the deletion
                    continue
                if taken is not None and is_missed(taken) and (last is None or last.text < text):
                    await self._client.txn(
                        when=[ModRevision(taken.key) == taken.mod_revision], then=[Delete(taken.key)]
                    )
                    has_waited = in_vain  # then it was skipped, not missed
                    continue
                # An earlier attempt may have claimed it, and then lost the response or been cancelled.
                if taken is not None and (taken.text, self._writing) == (self._name, text) and not self._runs.retry:
                    if overlap is None:
                        self._writing = ""
                        return self._bare_fire(due, taken.create_revision)
                    if last is None or last.text != text:
                        return None
                    await self._runs.drop_claim(text, seen.revision)
                elif taken is not None or (last is not None and last.text >= text):
                    self._missed.checked = due
                    return None
                busy = alone and any(not claim.key.endswith(text) for claim in seen.range(3))
                if busy and current < patience:
                    seconds = min((patience - current).total_seconds(), SLEEP_SECONDS_MAX)
                    await self._runs.wait_for_end(seen.revision, seconds, self._closed)
                    if self._closed.is_set():
                        return None
                    # Retries go first; otherwise they would starve when every run has to wait.
                    if (again := await self._take_over(overlap)) is not None:
                        return again
                    has_waited = True
                elif busy or in_vain:
                    if await self._skip(text, seen):
                        return None
                    has_waited = in_vain  # another process wrote a record first, possibly "missed"
                elif (begun := await self._begin(due, seen, overlap)) is not None:
                    return begun
            except ClientError as error:
                self._store_is_full = is_store_full(error)
                await retry.after(error)
                if self._closed.is_set():
                    return None
        logger.warning(
            "job %r at %s was not started: the cluster was unreachable for too long",
            self.name,
            text,
            extra=self._fields,
        )
        return None

    def _record(self, text: str, record: str, seen: TxnResult) -> tuple[list[Compare], list[Operation]]:
        """Return the txn that claims a time, unless another process has written since :meth:`_take` read."""
        key, history = self._prefix + text, seen.range(2)
        taken, last = seen.range(0).first, seen.range(1).first
        when = [
            CreateRevision(key) == (0 if taken is None else taken.create_revision),
            ModRevision(self._last) == (0 if last is None else last.mod_revision),
        ]
        then: list[Operation] = [Put(key, record), Put(self._last, text)]
        if len(history) == HISTORY_FIRES:
            then.insert(0, Delete(self._prefix, range_end=history[-1].raw_key))
        elif self._store_is_full and (older := [item for item in history if item.key < key]):
            then.insert(0, Delete(older[-1].raw_key))  # a full store admits a record in place of another
        return when, then

    async def _skip(self, text: str, seen: TxnResult) -> bool:
        when, then = self._record(text, f"{self._name} {SKIPPED}", seen)
        if not await self._client.txn(when=when, then=then):
            return False
        logger.warning(
            "job %r at %s is skipped: an earlier run is still in progress", self.name, text, extra=self._fields
        )
        return True

    async def _begin(self, due: datetime, seen: TxnResult, overlap: _Overlap | None) -> Run | Fire | None:
        self._writing = text = time_text(due)
        when, then = self._record(text, self._name, seen)
        begun: Run | Fire | None
        if overlap is None:
            result = await self._client.txn(when=when, then=then)
            begun = self._bare_fire(due, result.revision) if result else None
        else:
            if overlap != "allow":
                when.append(self._runs.none_began(seen.revision))
            begun = await self._runs.begin(text, when, then, is_wanted=lambda: self._is_wanted(due))
        if begun is not None:
            self._writing = ""
        return begun

    def _is_wanted(self, due: datetime) -> bool:
        """Return whether the run for ``due`` may still start."""
        return not self._closed.is_set() and _moment(self._clock.estimate()) - due <= self._late

    async def _take_over(self, overlap: _Overlap | None) -> Run | None:
        """Retry a run that failed or whose process died, if there is one."""
        try:
            return await self._runs.take_over(self._clock.estimate(), alone=overlap != "allow")
        except ClientError as error:
            self._postpone(error, "checking for orphaned runs")
            return None

    def _fire(self, run: Run) -> Fire:
        guard = fence(self._client, run.claim, run.token)
        return Fire(self.name, datetime.fromisoformat(run.time), run.token, guard, run.tries)

    def _bare_fire(self, due: datetime, revision: int) -> Fire:
        return Fire(self.name, due, revision, fence(self._client, self._prefix + time_text(due), revision))

    # premature claims by wrong clocks

    def _is_future(self, text: str, current: datetime) -> bool:
        """Return whether a claimed time is in the future. Always False while the server time is unknown."""
        return self._clock.is_told and text > time_text(current + AHEAD_MAX)

    async def _delete_future_claims(self, current: datetime) -> None:
        """Delete claims on future times, so that those runs happen on schedule."""
        ahead = self._prefix + time_text(current + AHEAD_MAX)
        try:
            seen = await self._client.txn(
                then=[
                    Get(self._last),
                    Get(self._prefix, range_end=ahead, descending=True, limit=1, keys_only=True),
                ]
            )
            last, before = seen.range(0).first, seen.range(1).first
            if last is None or not self._is_future(last.text, current):
                return
            freed = await self._client.txn(
                when=[ModRevision(self._last) == last.mod_revision],
                then=[
                    Delete(ahead, range_end=prefix_end(to_bytes(self._prefix))),
                    Delete(self._last) if before is None else Put(self._last, before.key.rpartition("/")[2]),
                ],
            )
        except ClientError as error:
            self._postpone(error, "checking for premature claims")
            return
        if freed:
            logger.warning(
                "job %r: %s was claimed early by a process whose clock is ahead; the claim was deleted",
                self.name,
                last.text,
                extra=self._fields,
            )

    # administration and lifecycle

    async def history(self, *, timeout: float | timedelta | None = None) -> list[tuple[datetime, str]]:
        """Return the recent scheduled runs and the workers that claimed them, newest first."""
        records = await self._client.range(self._prefix, prefix=True, descending=True, timeout=timeout)
        taken = (item for item in records if not is_missed(item))
        return [(datetime.fromisoformat(item.key.rpartition("/")[2]), item.text.partition(" ")[0]) for item in taken]

    async def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Atomically delete the job's history, claims and pending retries. Return the number of keys removed.

        A process that starts afterwards repeats the latest run if it is within ``late``.

        Args:
            force: Delete even if a process is in :meth:`run` or holds a claim. Processes keep running, but lose their
                current runs. Loops that are only waiting for the next time are not detected.
            timeout: Deadline in seconds. Defaults to the client's timeout.

        Raises:
            InUseError: processes are running; nothing was deleted.
        """
        return await delete_job(self._client, self.name, force=force, timeout=timeout)

    def close(self) -> None:
        """Stop scheduling and end any pending iteration. Idempotent."""
        self._closed.set()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
        await (self._runs.end(everything=True) if kind is None else self._runs.release())

    def __repr__(self) -> str:
        return f"Cron({self.name!r}, next_time={self.next_time().isoformat()})"


def _moment(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def _unique_name() -> str:
    return f"{default_owner()} {secrets.token_hex(UNIQUE_BYTES)}"
