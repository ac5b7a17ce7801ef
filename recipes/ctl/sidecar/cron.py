"""``cron run``: a distributed crontab. Each scheduled run executes on one machine."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Literal

from kvserver.system.bounded_input import InputTooLargeError, read_file, read_stream
from recipes._runtime.lifecycle import first_of
from recipes.client.client import Client
from recipes.ctl.core.application import show
from recipes.ctl.core.arguments import seconds_of
from recipes.ctl.core.exit_codes import CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.process.child import Child
from recipes.ctl.process.command import supervised
from recipes.ctl.process.supervisor import SIGQUIT, ProgramSupervisor
from recipes.ctl.process.system import through_shell
from recipes.ctl.sidecar.crontab import Crontab, CrontabEntry
from recipes.ctl.sidecar.serving import on_hangup
from recipes.jobs.cron.cron import LATE_SECONDS_MAX
from recipes.jobs.cron.held_run import HeldRun
from recipes.jobs.cron.program_cron import ProgramCron
from recipes.jobs.cron.run_report import RunReport

TAIL_BYTES = 2048
"""How much output is stored per run. The store keeps 100 runs per job."""

LATE_SECONDS_MIN = 5.0
"""Lateness allowed even with ``--catch-up 0``: no machine claims a run at the exact scheduled time."""

_OVERLAPS: dict[str, Literal["skip", "wait", "allow"]] = {"skip": "skip", "wait": "wait", "allow": "allow"}


def run(invocation: Invocation) -> None:
    """Run the jobs of a crontab until interrupted, or list them."""
    entries = _read(invocation)
    runner = CrontabRunner(invocation)
    if not invocation.flags.on("dry-run"):
        supervised(invocation, partial(runner.run, entries), drains=True)
        return
    now = datetime.now(UTC)
    jobs = [
        {"job": one.name, "next": one.times().next(now).astimezone(one.zone).isoformat(), "command": one.command}
        for one in entries
    ]
    show(invocation, jobs, ("job", "next", "command"))


def _read(invocation: Invocation) -> list[CrontabEntry]:
    (path,) = invocation.expect_words(1, "cron run takes one crontab file, or - for standard input")
    try:
        data = read_stream(invocation.stdin) if path == "-" else read_file(path)
        crontab = Crontab(data, invocation.flags.text("namespace"))
    except OSError as error:
        raise bad_args(f"{path}: {error.strerror}") from None
    except ValueError as error:
        raise bad_args(f"{path}: {error}") from None
    for note, line in crontab.notes.items():
        invocation.eprint(f"{path}: line {line}: {note}")
    return list(crontab.entries.values())


class CrontabRunner:
    """Runs the jobs of a crontab with the options from the command line.

    Raises:
        CommandError: A flag is invalid.
    """

    def __init__(self, invocation: Invocation) -> None:
        flags = invocation.flags
        if flags.text("overlap") not in _OVERLAPS:
            raise bad_args(f"--overlap {flags.text('overlap')}: expected skip, wait or allow")
        self._overlap = _OVERLAPS[flags.text("overlap")]
        late = max(seconds_of(invocation, "catch-up"), LATE_SECONDS_MIN)
        self._late = late if "catch-up" in flags.given else None
        if late > LATE_SECONDS_MAX:
            raise bad_args(f"--catch-up: must be at most {LATE_SECONDS_MAX / 3600:g}h")
        self._retry, self._ttl = flags.on("retry"), flags.number("ttl")
        self._retry_delay = seconds_of(invocation, "retry-delay")
        self._timeout = seconds_of(invocation, "timeout") or None
        self._drain = seconds_of(invocation, "drain")
        self._kill_after = seconds_of(invocation, "kill-after")
        self._invocation = invocation
        self._say = invocation.eprint
        self._entries: dict[str, CrontabEntry] = {}
        self._crons: dict[str, ProgramCron] = {}

    async def run(self, entries: list[CrontabEntry], client: Client, programs: ProgramSupervisor) -> None:
        """Run the jobs until shutdown, then wait for the runs in progress. SIGHUP reloads the file."""
        programs.stop_at(SIGQUIT)
        await first_of(programs.stopping.wait(), self._serve(entries, client, programs))

    async def _serve(self, entries: list[CrontabEntry], client: Client, programs: ProgramSupervisor) -> None:
        hangup = asyncio.Event()
        on_hangup(hangup.set)
        try:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    for cron in self._reschedule(entries, client):
                        tasks.create_task(self._keep(cron, self._entries[cron.name], programs))
                    await hangup.wait()
                    hangup.clear()
                    entries = await self._reload()
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _reload(self) -> list[CrontabEntry]:
        """Reread the file and return its jobs, or the current jobs if that fails."""
        try:
            if self._invocation.words == ["-"]:
                raise bad_args("the standard input cannot be read again")
            entries = await asyncio.to_thread(_read, self._invocation)
        except (CommandError, InputTooLargeError) as error:
            self._invocation.eprint(f"failed to reload the crontab; keeping the current jobs: {error}")
            return list(self._entries.values())
        self._say(f"reloaded {self._invocation.words[0]}")
        return entries

    def _reschedule(self, entries: list[CrontabEntry], client: Client) -> Iterator[ProgramCron]:
        """Close the schedules that were removed or changed, and yield the new ones. Runs in progress continue."""
        wanted = {entry.name: entry for entry in entries}
        for name, old in self._entries.items():
            new = wanted.get(name)
            if new is None or (new.schedule, new.zone) != (old.schedule, old.zone):
                self._crons.pop(name).close()
                self._say(f"job {name!r} is unscheduled")
        self._entries = wanted
        for name, entry in wanted.items():
            if name not in self._crons:
                # Suppress warnings about the schedule, which were already reported when the crontab was read.
                with warnings.catch_warnings(action="ignore", category=UserWarning):
                    self._crons[name] = ProgramCron(
                        client, name, entry.schedule, zone=entry.zone, late=self._late, retry=self._retry, ttl=self._ttl
                    )
                yield self._crons[name]

    async def _keep(self, cron: ProgramCron, first: CrontabEntry, programs: ProgramSupervisor) -> None:
        async def one_run(held: HeldRun) -> None:
            # Look the entry up again, because a reload may have changed its command.
            entry = self._entries.get(cron.name, first)
            began = cron.time_text()
            self._say(f"{held!r} begins")
            try:
                await self._follow(await self._start(entry, held, programs), held, began)
            except CommandError as error:
                held.report = RunReport(began, error.code, error.text or "")
                self._say(f"{held!r}: {error.text}")

        self._say(f"job {cron.name!r} is scheduled")
        await cron.run_programs(one_run, overlap=self._overlap, retry_delay=self._retry_delay, drain=self._drain)

    async def _start(self, entry: CrontabEntry, held: HeldRun, programs: ProgramSupervisor) -> Child:
        shell = entry.variables.get("SHELL")
        about = {"KVCTL_JOB": entry.name, "KVCTL_TIME": held.run.time, "KVCTL_TRY": str(held.run.tries)}
        return await programs.start(
            [shell, "-c", entry.command] if shell else through_shell(entry.command),
            environ=entry.variables | about,
            stdin=entry.stdin.encode(),
            held=held,
            tail_bytes=TAIL_BYTES,
            kill_after=self._kill_after,
            awaits_children=True,
        )

    async def _follow(self, child: Child, held: HeldRun, began: str) -> None:
        """Wait for a program to exit and report the result, even if cancelled."""
        try:
            # After a timeout, the program is stopped below and reported as interrupted.
            with suppress(TimeoutError):
                await asyncio.wait_for(child.gone.wait(), self._timeout)
        finally:
            await child.close()
            ended = await child.wait()
            interrupted = ended.lost or ended.stopped
            held.report = RunReport(began, ended.code, ended.tail.decode(errors="replace"), interrupted)
            how = "lost its claim" if ended.lost else "was stopped" if interrupted else "ended"
            self._say(f"{held!r} {how}: exit code {ended.code}")
