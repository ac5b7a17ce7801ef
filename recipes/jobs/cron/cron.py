"""Jobs at set times: many processes keep one timetable, and at each time one of them runs the job.

Keys: ``fires/<job>/<time>``, who took it, the time in UTC; ``fires.last/<job>``, the latest time that was taken.

When a time comes, each process looks who has taken it, and takes it if nobody has: a txn that creates the time's key
and moves the latest one on, so that neither a slow clock nor a delayed request can bring an old time back. Nobody has
to be elected, and a process that dies takes nothing but its own run with it: each time is taken at most once. With
``retry=True`` a run whose process dies is begun again by another (:mod:`recipes.jobs.cron.active_runs`). The claims
kept there also tell ``Cron.run`` whether a run is under way anywhere; the txn that takes a time compares them. A time
that passes without a process is logged and recorded as missed (:mod:`recipes.jobs.cron.missed_runs`).

What time it is, the servers say (:mod:`recipes.client.server_clock`). A process that went by a wrong clock may have
taken times that have not come yet, which would stop the job for everybody until then. Times that lie ahead of the
servers' clocks are therefore deleted: shortly before the next time is due, and whenever one is taken.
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
from recipes._core.handler_runner import Stoppable, handle
from recipes._core.redelivery import retry_seconds
from recipes.client.client import Client
from recipes.client.forking import tell_after_fork
from recipes.client.idempotent_writes import fence
from recipes.client.key_ranges import to_bytes
from recipes.client.retry import Retry, is_transient
from recipes.client.server_clock import clock_of
from recipes.client.session import check_ttl
from recipes.client.txn import Compare, CreateRevision, Delete, Get, ModRevision, Operation, Put
from recipes.client.types import TxnResult
from recipes.errors import ClientError
from recipes.jobs.cron.active_runs import SKIPPED, BegunRuns, Run
from recipes.jobs.cron.held_run import HeldRun
from recipes.jobs.cron.keys import LAST_RUN, RUNS
from recipes.jobs.cron.missed_runs import MissedRuns, is_missed
from recipes.jobs.cron.schedule import NEVER, CronExpression, Every, Schedule, time_text
from recipes.jobs.cron.workers import delete_job, registered

logger = logging.getLogger("recipes.cron")

HISTORY_FIRES = 100
"""Taken times that are kept for people who look."""

SPREAD_SECONDS = 0.05
"""Processes ask within so long of the time, not all at once."""

SLEEP_SECONDS_MAX = 60.0
"""The clock is looked at so often at least: it may be set."""

UNIQUE_BYTES = 6
"""Random bytes in what a process writes to a time that it takes, to recognise itself."""

LATE_SECONDS_MAX = 31 * 86_400.0

AHEAD_MAX = timedelta(seconds=5)
"""A time that was taken longer than this before it came was taken by a wrong clock. Clocks that count are up to 2 s off
the servers' time, so two of them up to 4 s apart."""

LOOK_AHEAD_SECONDS = (10.0, 20.0)
"""Within this span before a time, each process looks whether a wrong clock has taken it already."""

RUNS_MAX = 100
"""Runs that one process has under way at most, where they may overlap."""

_Overlap: TypeAlias = Literal["skip", "wait", "allow"]


@dataclass(frozen=True, slots=True)
class Fire:
    """A time at which this process has to run the job; made by :class:`Cron`.

    Attributes:
        job: The job's name.
        time: When it was due, in UTC.
        fencing_token: A number that grows with every time that is taken.
        tries: How often this run was begun, this time included: above 1 when it failed, or a process died in it.
    """

    job: str
    time: datetime
    fencing_token: int
    _guard: Compare = field(repr=False)
    tries: int = 1

    def guard(self) -> Compare:
        """Return the condition that the run is still this process's."""
        return self._guard


class Cron(Reader):
    """A timetable that many processes keep together: at each time, one of them runs the job.

    Args:
        client: The client; jobs are below its namespace.
        name: The job's name, without slashes.
        schedule: A cron expression such as ``"*/15 8-18 * * mon-fri"`` or ``"@daily"``, or an interval: whole
            seconds, or a ``timedelta``.
        zone: Where the expression's hours are: a name such as ``"Europe/Berlin"``, or a tzinfo.
        late: For how many seconds after its time a run may still begin, when nobody was there or free. Of several that
            were missed only the last is made up for. The others are logged as a warning, and shown by ``kvctl cron``.
        retry: Begin a run again that fails or whose process dies, five times at most.
        ttl: Seconds after which the others notice that a process died.

    ::

        async def report(fire: Fire) -> None:
            await write_report(fire.time)

        await Cron(kv, "report", "0 3 * * mon-fri", retry=True).run(report)

    It is also an async iterator of the times that fall to this process. A run has then ended when the loop goes on to
    the next time, when ``async with`` is left without an exception, or with :meth:`done`. Put ``async with`` around the
    loop, since an iterator cannot see that the loop's body failed.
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
        self._considered = self._looked_ahead = NEVER
        self._writing = ""
        self._prefix = f"{RUNS}{name}/"
        self._last = f"{LAST_RUN}{name}"
        self._name = _unique_name()
        self._ttl = check_ttl(ttl)
        self._runs = BegunRuns(client, name, self._name, self._ttl, retry=retry)
        self._missed = MissedRuns(client, name, self._schedule, HISTORY_FIRES)
        self._loops = Stoppable()
        self._is_iterated = False
        self._taking = asyncio.Lock()
        self._closed = asyncio.Event()
        tell_after_fork(self)

    def after_fork(self) -> None:
        """Take part as a process of its own in a forked child, which otherwise takes the parent's runs for its own."""
        self._name = _unique_name()
        self._runs.forget(self._name)
        closed = self._closed.is_set()
        self._taking, self._closed = asyncio.Lock(), asyncio.Event()
        if closed:
            self._closed.set()

    def next_time(self) -> datetime:
        """Return when the job is due next, in UTC, whoever takes it."""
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
        """Run ``handler(fire)`` at each time that falls to this process, until :meth:`stop`, a cancellation or Ctrl-C.

        A run whose handler raises is logged with its traceback and recorded as failed; with ``retry`` it is begun
        again, here or elsewhere. Servers that are away are waited for.

        Args:
            handler: Does one run, which has ended when it returns.
            overlap: What becomes of a time while an earlier run is under way, on whichever machine. ``"skip"``: it is
                left out, with a warning. ``"wait"``: it is begun when that run ends, unless ``late`` seconds have
                passed or the next time has come. ``"allow"``: it is begun all the same.
            timeout: Seconds after which a run has failed, and no longer counts as under way; no limit when None. A
                handler that blocks cannot be ended: put ``fire.guard()`` into what it writes.
            retry_delay: Seconds before a failed run is begun again; four times as long after each further failure.
            drain: Seconds that handlers are given to end by themselves when it is stopped.

        Raises:
            ClientError: the servers refused for good, for lack of permission say.
        """
        if overlap not in get_args(_Overlap):
            raise ValueError(f'overlap={overlap!r}: give "skip", "wait" or "allow"')
        work = Handler(handler, timeout)
        delay = duration("retry_delay", retry_delay, zero=True)
        await self._loops.run(self._serve(lambda held: work(self._fire(held.run)), overlap, delay, drain))

    async def _serve(
        self, handler: Callable[[HeldRun], Awaitable[None]], overlap: _Overlap, delay: float, drain: float | timedelta
    ) -> None:
        async with registered(self._client, self.name, self._ttl):
            await handle(self._held_runs(overlap, delay), handler, concurrency=RUNS_MAX, drain=drain)

    def stop(self) -> None:
        """End every :meth:`run` of this object: it begins no more runs, waits for those under way, and returns.

        If there is none, the next one returns at once. May be called by a signal's handler.
        """
        self._loops.stop()

    async def _held_runs(self, overlap: _Overlap, retry_delay: float) -> AsyncIterator[HeldRun]:
        def retry_at(tries: int) -> float:
            return self._clock.estimate() + retry_seconds(retry_delay, tries)

        retry = Retry(logger, f"job {self.name!r}", level=logging.WARNING, stop=self._closed)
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
        """Wait for a time that falls to this process.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopAsyncIteration: it was closed.
            ClientError: the servers refused.
        """
        async with TimeLimit(timeout, lambda time: f"job {self.name!r}: no time fell to this process in {time}"):
            return await self._next_for_caller()

    async def done(self) -> None:
        """Say that the run which the caller got has ended; with ``retry``, nobody begins it again then."""
        await self._runs.end()

    async def __anext__(self) -> Fire:
        if not self._is_iterated:
            # A loop over a timetable without a name drops it when the body raises: that is all there is to notice.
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
        """Wait for what falls to this process; return None when it is closed.

        Args:
            overlap: The rule for a run with a claim; None for a bare time, of which nobody keeps track.
        """
        while not self._closed.is_set():
            current = await self._now()
            if self._clock.awaits_servers:
                await self._reach_servers()
                continue
            async with self._taking:  # tasks that read the same timetable must not both get a time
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
        """Wait for the servers, or until closed: no time is chosen by this machine's clock just as they come back."""
        retry = Retry(logger, f"job {self.name!r}", stop=self._closed)
        while not self._closed.is_set():
            try:
                await self._client.get(self._last)
            except ClientError as error:
                await retry.after(error)
            else:
                await self._clock.servers_reached()
                return

    def _due(self, current: datetime) -> datetime | None:
        """Return the latest time that has come, is not too long ago and was not considered yet."""
        if self._considered > current + AHEAD_MAX:
            self._considered = NEVER  # that was by a wrong clock, which has been set right
        if self._missed.checked > current + AHEAD_MAX:
            self._missed.checked = NEVER
        due = self._schedule.latest(max(self._considered, current - self._late), current)
        return None if due is None else due.astimezone(UTC)

    async def _report_missed(self, current: datetime) -> None:
        """Report the times that are too late to begin."""
        try:
            await self._missed.report(current - self._late, record=self._clock.is_told)
        except ClientError as error:
            self._postpone(error, "looking for missed runs")

    def _postpone(self, error: ClientError, what: str) -> None:
        """Log a transient error of a step that is repeated at the next wake-up; raise a permanent one."""
        if not is_transient(error):
            raise error
        logger.info("job %r: %s; %s later", self.name, error, what)

    # waiting

    async def _wait(self, current: datetime) -> None:
        """Wait until the next time after ``current``, or until there is something to look at before."""
        due = self._next_after(current)
        current = await self._now()  # servers that are away may have taken some seconds
        left = max(0.0, (due - current).total_seconds())
        if left > AHEAD_MAX.total_seconds() and due != self._looked_ahead:
            if left <= LOOK_AHEAD_SECONDS[1]:
                self._looked_ahead = due
                await self._free_future(current)
                return
            left -= random.uniform(*LOOK_AHEAD_SECONDS)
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

    # taking

    async def _take(self, due: datetime, overlap: _Overlap | None) -> Run | Fire | None:
        """Take a time, unless somebody has taken it or a later one. Outages are waited out while it is not too late."""
        text = time_text(due)
        retry = Retry(logger, f"job {self.name!r} at {text}", stop=self._closed)
        alone = overlap in ("skip", "wait")
        patience = min(due + self._late, self._next_after(due)) if overlap == "wait" else NEVER
        has_waited = False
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
                    await self._free_future(current)
                    await retry.backoff()  # a full store may have refused that
                    continue
                if taken is not None and is_missed(taken) and (last is None or last.text < text):
                    await self._client.txn(
                        when=[ModRevision(taken.key) == taken.mod_revision], then=[Delete(taken.key)]
                    )
                    has_waited = in_vain  # then it was skipped, not missed
                    continue
                # An earlier attempt may have taken it, whose answer was lost, or whose caller was cancelled.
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
                    # What failed goes first: where every time has to wait, it would never get its turn.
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
                await retry.after(error)
                if self._closed.is_set():
                    return None
        logger.warning("job %r at %s was not begun: the servers could not be asked in time", self.name, text)
        return None

    def _record(self, text: str, record: str, seen: TxnResult) -> tuple[list[Compare], list[Operation]]:
        """Return the txn that records a time as taken, unless another process was faster since :meth:`_take` looked."""
        key, history = self._prefix + text, seen.range(2)
        taken, last = seen.range(0).first, seen.range(1).first
        when = [
            CreateRevision(key) == (0 if taken is None else taken.create_revision),
            ModRevision(self._last) == (0 if last is None else last.mod_revision),
        ]
        then: list[Operation] = [Put(key, record), Put(self._last, text)]
        if len(history) == HISTORY_FIRES:
            then.insert(0, Delete(self._prefix, range_end=history[-1].raw_key))
        return when, then

    async def _skip(self, text: str, seen: TxnResult) -> bool:
        when, then = self._record(text, f"{self._name} {SKIPPED}", seen)
        if not await self._client.txn(when=when, then=then):
            return False
        logger.warning("job %r at %s is skipped: an earlier run is still under way", self.name, text)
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
        """Return whether a time may still be begun."""
        return not self._closed.is_set() and _moment(self._clock.estimate()) - due <= self._late

    async def _take_over(self, overlap: _Overlap | None) -> Run | None:
        """Begin a run again that failed or whose process died, if there is one."""
        try:
            return await self._runs.take_over(self._clock.estimate(), alone=overlap != "allow")
        except ClientError as error:
            self._postpone(error, "looking for runs without a process")
            return None

    def _fire(self, run: Run) -> Fire:
        guard = fence(self._client, run.claim, run.token)
        return Fire(self.name, datetime.fromisoformat(run.time), run.token, guard, run.tries)

    def _bare_fire(self, due: datetime, revision: int) -> Fire:
        return Fire(self.name, due, revision, fence(self._client, self._prefix + time_text(due), revision))

    # times taken by wrong clocks

    def _is_future(self, text: str, current: datetime) -> bool:
        """Return whether a time was taken that has not come yet, as far as the servers have said what time it is."""
        return self._clock.is_told and text > time_text(current + AHEAD_MAX)

    async def _free_future(self, current: datetime) -> None:
        """Delete the times that were taken before they came, so that they are taken when they come."""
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
            self._postpone(error, "looking for times taken too early")
            return
        if freed:
            logger.warning(
                "job %r: %s was taken before it came, by a process whose clock is ahead; it is free again",
                self.name,
                last.text,
            )

    # the rest

    async def history(self, *, timeout: float | timedelta | None = None) -> list[tuple[datetime, str]]:
        """Return the last times that were taken, the newest first, each with who took it."""
        records = await self._client.range(self._prefix, prefix=True, descending=True, timeout=timeout)
        taken = (item for item in records if not is_missed(item))
        return [(datetime.fromisoformat(item.key.rpartition("/")[2]), item.text.partition(" ")[0]) for item in taken]

    async def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the job's history, claims and pending retries, atomically; return the number of keys removed.

        A process that starts afterwards runs the latest time again if it is within ``late``.

        Args:
            force: Delete it even if a process is in :meth:`run`, or has a run with a claim. Processes keep running, but
                lose their current runs. Loops that only wait for the next time are not noticed.
            timeout: Deadline in seconds; defaults to the client's.

        Raises:
            InUseError: processes are running; nothing was deleted.
        """
        return await delete_job(self._client, self.name, force=force, timeout=timeout)

    def close(self) -> None:
        """End it; a waiting reader sees its end. May be called again."""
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
