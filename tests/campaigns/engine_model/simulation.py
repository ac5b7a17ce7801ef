"""Plays one script: starts the workers, restarts those that end, and takes the steps as an operator would."""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from recipes import Lock, Queue, Topic
from recipes.errors import ClientError, SessionLostError
from tests.campaigns.engine_model import seams
from tests.campaigns.engine_model.application import LOCK, Application
from tests.campaigns.engine_model.checker import PERIOD_SECONDS, TTL, Checker, Violation
from tests.campaigns.engine_model.ledger import FAULT, Ledger, Work
from tests.campaigns.engine_model.script import (
    Cancel,
    ClockStep,
    Drain,
    HoldLock,
    Kill,
    Outage,
    Pause,
    RetryDead,
    Script,
    Send,
    Step,
)
from tests.campaigns.engine_model.world import LivelockError, Process, SimulatedThread, World

START_AT = 0.5
"""When the first step is taken."""

RESTART_SECONDS = 0.5
POLL_SECONDS = 0.25

FINISH_SECONDS = 600.0
"""How long the work may take after the last step. A job that a wrong clock has delayed for longer is not awaited."""

IDLE_SECONDS = 2.5
"""Longer than an idle thread lives."""

STOP_SECONDS = 15.0


@dataclass(frozen=True)
class Result:
    """The outcome of a run.

    Attributes:
        digest: A checksum of all that happened, and when.
    """

    violations: list[Violation]
    attempts: int
    seconds: float
    digest: int


class _ErrorLog(logging.Handler):
    """Passes on the library's log. A handler loop that fails is a bug, even though it is restarted."""

    def __init__(self, log: Callable[[str], None] | None, report: Callable[[str, str], None]) -> None:
        super().__init__()
        self._log = log
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if error is not None and "restarting" in record.getMessage():
            self._report("progress/error", f"{record.getMessage()}: {error!r}")
        if self._log is not None:
            self._log(f"log: {record.getMessage()}")


class Simulation:
    """One run. ``seams.install`` must have been called.

    Args:
        trace: Gets a line for each thing that happens.
    """

    def __init__(self, script: Script, trace: Callable[[str], None] | None = None) -> None:
        self._script = script
        self._trace = trace
        self._digest = 0
        self._world = World(script.seed)
        self._network = seams.enter(self._world)
        self._ledger = Ledger(script.lanes, self._network.member)
        self._checker = Checker(script, self._world, self._ledger, self._log)
        self._network.observe("queues/", self._ledger.on_queue_events)
        self._network.observe("topics/", self._ledger.on_message_events)
        self._network.observe("topics.dead/", self._ledger.on_letter_events)
        self._operator = Process(self._world, "operator")
        self._processes = [self._operator, self._network.member]
        self._workers: dict[int, Process] = {}
        self._stop_requests: dict[Process, asyncio.Event] = {}
        self._clock_offsets: dict[int | None, float] = {}
        self._is_ending = False
        self._stopped: list[Process] = []

    def run(self) -> Result:
        world = self._world
        logging.root.handlers = [_ErrorLog(self._trace and self._print, self._checker.report)]
        logging.root.setLevel(logging.ERROR if self._trace is None else logging.WARNING)
        try:
            world.run(self._operator.spawn(self._play()))
        except LivelockError as error:
            self._checker.report("progress/livelock", str(error))
        for error in world.errors:
            self._checker.report("rest/errors", error)
        attempts = sum(job.history.begun for job in self._ledger.jobs.values())
        return Result(list(self._checker.violations.values()), attempts, world.now, self._digest)

    def _log(self, text: str) -> None:
        self._digest = zlib.crc32(f"{self._world.now} {text}".encode(), self._digest)
        self._print(text)

    def _print(self, text: str) -> None:
        if self._trace is not None:
            self._trace(f"{self._world.now:8.3f} {self._world.process.name:<8} {text}")

    def _application(self, process: Process, crash: Callable[[object], None], *, is_worker: bool) -> Application:
        return Application(self._script, process, self._ledger, self._checker, self._log, crash, is_worker=is_worker)

    # the operator

    async def _play(self) -> None:
        self._sender = self._application(self._operator, lambda _: None, is_worker=False)
        await self._sender.service.start()
        for lane in self._script.lanes:
            if lane.kind == "schedule":
                await self._sender.tasks[lane.name].schedule("periodic", PERIOD_SECONDS)
        for index in range(self._script.workers):
            self._start_worker(index)
        polling = asyncio.create_task(self._poll())
        await asyncio.gather(*map(self._take, self._script.steps))
        await self._wait_until_finished()
        polling.cancel()
        self._checker.check_finished()
        await self._stop_workers()

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            self._checker.poll()

    async def _wait_until_finished(self) -> None:
        world = self._world
        deadline = world.now + FINISH_SECONDS
        has_periodic = any(lane.kind in ("cron", "schedule") for lane in self._script.lanes)
        has_clock_step = any(isinstance(step, ClockStep) for step in self._script.steps)
        await asyncio.sleep(4 * PERIOD_SECONDS if has_periodic and has_clock_step else 0)
        busy_at = world.now
        while world.now < busy_at + IDLE_SECONDS:
            await asyncio.sleep(POLL_SECONDS)
            if (pending := self._pending(deadline)) is not None:
                busy_at = world.now
                if world.now > deadline:
                    self._checker.report("progress/finish", f"{pending} never finishes")
                    return

    def _pending(self, deadline: float) -> object:
        """Return something that has yet to finish, or None. Periodic work never does."""
        ledger = self._ledger
        wall_clock = self._network.member.wall_clock() + deadline - self._world.now
        jobs = [attempt.job for attempt in ledger.attempts]
        for unfinished in ledger.unfinished.values():
            jobs += [job for job in unfinished if job.due < wall_clock + FINISH_SECONDS]
        for job in ledger.jobs.values():
            awaits_hook = job.state == "dead" and job.lane.has_hook and not job.history.has_called_hook
            if awaits_hook or (job.holder is not None and self._world.now < self._checker.calm_at):
                jobs.append(job)
        sent = [job for job in jobs if job.lane.kind in ("task", "subscription")]
        return sent[0] if sent else None

    async def _stop_workers(self) -> None:
        self._is_ending = True
        running = [process for process in self._workers.values() if process.is_alive]
        for process in running:
            self._drain(process)
        deadline = self._world.now + STOP_SECONDS
        while stopping := [process for process in running if process.is_alive and process not in self._stopped]:
            if self._world.now > deadline:
                self._checker.report("rest/stop", f"{stopping[0].name} does not stop")
                return
            await asyncio.sleep(POLL_SECONDS)
        abandoned_seconds = max(lane.seconds for lane in self._script.lanes)  # of a periodic function
        await asyncio.sleep(abandoned_seconds + IDLE_SECONDS)
        for process in self._stopped:
            if process.is_alive:
                self._checker.check_stopped(process)

    async def _take(self, step: Step) -> None:
        await asyncio.sleep(START_AT + step.at - self._world.now)
        self._log(repr(step))
        client = self._sender.service.client
        match step:
            case Send():
                await asyncio.gather(*(self._tolerant(self._send(step, index)) for index in range(step.count)))
            case Cancel():
                await self._tolerant(self._cancel(step))
            case Pause():
                await self._tolerant(Queue(client, step.lane).pause())
                await asyncio.sleep(step.seconds)
                is_resumed = False
                while not is_resumed:
                    is_resumed = await self._tolerant(Queue(client, step.lane).resume())
            case RetryDead() if self._ledger.lanes[step.lane].kind == "task":
                await self._tolerant(Queue(client, step.lane).retry())
            case RetryDead():
                await self._tolerant(Topic(client, step.lane).consume("model").retry())
            case HoldLock():
                await self._tolerant(self._hold_lock(step.seconds))
            case Kill():
                self._end(step.worker % self._script.workers, FAULT)
            case Drain():
                self._drain(self._workers[step.worker % self._script.workers])
            case Outage():
                self._cut(step)
            case ClockStep():
                worker = None if step.worker is None else step.worker % self._script.workers
                self._set_clock(worker, step.offset)
                await asyncio.sleep(step.seconds)
                self._set_clock(worker, 0)

    async def _tolerant(self, request: Coroutine[Any, Any, object]) -> bool:
        """Return whether a request succeeded. Only an outage may make it fail."""
        try:
            await request
        except (ClientError, SessionLostError) as error:
            self._log(f"the request fails with {type(error).__name__}")
            if self._world.now > self._checker.calm_at:
                self._checker.report("progress/request", f"a request fails without an outage: {error!r}")
            return False
        return True

    async def _send(self, step: Send, index: int) -> None:
        await asyncio.sleep(index * step.every)
        number = len(self._ledger.work)
        self._ledger.work.append(Work(step.seconds, step.outcome, is_debounced=step.debounce_keys > 0))
        if self._ledger.lanes[step.lane].kind == "subscription":
            await self._sender.service.publish(step.lane, str(number))
            return
        debounce = str(index % step.debounce_keys) if step.debounce_keys else None
        task = self._sender.tasks[step.lane].options(delay=step.delay, priority=step.priority, debounce=debounce)
        await task.options(headers={"tenant": "a"} if step.has_headers else None).enqueue(number)

    async def _cancel(self, step: Cancel) -> None:
        if jobs := list(self._ledger.unfinished[step.lane]):
            job = jobs[step.position % len(jobs)]
            job.is_cancelled = True
            self._log(f"cancel {job}: {await self._sender.tasks[step.lane].cancel(job.id)}")

    async def _hold_lock(self, seconds: float) -> None:
        async with Lock(self._sender.service.client, LOCK, ttl=TTL):
            await asyncio.sleep(seconds)

    def _cut(self, step: Outage) -> None:
        everyone = [self._operator, *self._workers.values()]
        for process in everyone if step.worker is None else [self._workers[step.worker % self._script.workers]]:
            self._checker.note_outage(process, step.seconds)
            self._network.cut(process, step.seconds, resets=step.resets)

    def _set_clock(self, worker: int | None, offset: float) -> None:
        self._checker.note_clock_step()
        self._clock_offsets[worker] = offset
        self._apply_clock_offsets()

    def _apply_clock_offsets(self) -> None:
        common = self._clock_offsets.get(None, 0)
        for process in self._processes:
            process.clock_offset = common
        for index, process in self._workers.items():
            process.clock_offset += self._clock_offsets.get(index, 0)

    # workers

    def _start_worker(self, index: int) -> None:
        if self._is_ending:
            return
        lives = sum(process.name.startswith(f"w{index}.") for process in self._processes)
        process = Process(self._world, f"w{index}.{lives}")
        self._processes.append(process)
        self._workers[index] = process
        self._stop_requests[process] = asyncio.Event()
        self._apply_clock_offsets()
        process.spawn(self._serve(index, process)).add_done_callback(asyncio.Task.result)

    async def _serve(self, index: int, process: Process) -> None:
        application = self._application(process, partial(self._end, index), is_worker=True)
        service = application.service
        self._log("starts")
        await (_on_thread(process, service.start) if application.is_blocking else service.start())
        self._checker.workers[process] = application.lanes
        await self._stop_requests[process].wait()
        del self._checker.workers[process]
        await (_on_thread(process, service.stop) if application.is_blocking else service.stop())
        self._log("has stopped")
        if self._is_ending:
            self._stopped.append(process)
        else:
            self._end(index, FAULT)

    def _drain(self, process: Process) -> None:
        self._checker.note_drain(process)
        self._stop_requests[process].set()

    def _end(self, index: int, culprit: object) -> None:
        process = self._workers[index]
        if process.is_alive:
            self._log(f"{process.name} ends")
            self._checker.note_exit(process, culprit)
            process.exit()
            self._operator.loop.call_later(RESTART_SECONDS, self._start_worker, index)


async def _on_thread(process: Process, function: Callable[[], None]) -> None:
    done = asyncio.Event()

    def run() -> None:
        function()
        process.loop.call_soon(done.set)

    SimulatedThread(process, run, "main")
    await done.wait()
