"""Plays a script of the task scenario."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from functools import partial
from typing import Any

from recipes import Lock, Queue, Topic
from tests.campaigns.engine_model.fleet import TTL, Worker
from tests.campaigns.engine_model.request_faults import Change
from tests.campaigns.engine_model.script import ClockStep, Step
from tests.campaigns.engine_model.simulation import POLL_SECONDS, Simulation
from tests.campaigns.engine_model.tasks.application import LOCK, Application
from tests.campaigns.engine_model.tasks.checker import PERIOD_SECONDS, Checker
from tests.campaigns.engine_model.tasks.ledger import FAULT, Ledger, Work
from tests.campaigns.engine_model.tasks.script import (
    Cancel,
    HoldLock,
    Lane,
    Pause,
    RetryDead,
    Send,
    TaskScript,
    episode,
    generate,
)
from tests.campaigns.engine_model.world import Process

FINISH_SECONDS = 600.0
"""How long the work may take after the last step. A job that a wrong clock has delayed for longer is not awaited."""

IDLE_SECONDS = 2.5
"""Longer than an idle thread lives."""

JOB_KEYS = re.compile(r"queues/[^/]+/(ready|delayed)/")
OWNED_KEYS = re.compile(r"queues/[^/]+/claims/|topics\.groups/[^/]+/[^/]+/shards/|topics\.dead/")


class Tasks(Simulation):
    """Connects the fleet to the ledger and the checker, and sends work as another program would."""

    generate = staticmethod(generate)
    episode = staticmethod(episode)
    warm_up = TaskScript(
        0,
        (
            Lane("a", locked=True, timeout=5),
            Lane("b", "subscription", plain=True),
            Lane("c", "cron"),
            Lane("d", "schedule"),
        ),
        (Send(0, "a", outcome="raise once"), Send(0, "b"), Send(4, "a", delay=1), Cancel(4.5, "a")),
    )
    outages_reach_operator = True

    def __init__(self, script: TaskScript, trace: Callable[[str], None] | None) -> None:
        super().__init__(script, trace)
        self._ledger = Ledger(script.lanes, self.network.member)
        self._checker = Checker(script, self.world, self._ledger, self.report)
        self._lanes: dict[Worker, list[Lane]] = {}
        self.network.observe("queues/", self._ledger.on_queue_events)
        self.network.observe("topics/", self._ledger.on_message_events)
        self.network.observe("topics.dead/", self._ledger.on_letter_events)

    # the fleet

    def declare(self, worker: Worker) -> Any:
        application = self._application(worker, partial(self.fleet.kill, worker), is_worker=True)
        self._lanes[worker] = application.lanes
        return application.service

    def _application(self, process: Process, crash: Callable[[object], None], *, is_worker: bool) -> Application:
        return Application(self.script, process, self._ledger, self._checker, self.log, crash, is_worker=is_worker)

    def on_started(self, worker: Worker) -> None:
        if worker.is_serving:
            self._checker.workers[worker] = self._lanes[worker]

    def on_drain(self, worker: Worker) -> None:
        self._checker.workers.pop(worker, None)
        self._checker.note_drain(worker)

    def on_exit(self, worker: Worker, culprit: object) -> None:
        self._checker.note_exit(worker, culprit or FAULT)

    def on_outage(self, process: Process, seconds: float) -> None:
        self._checker.note_outage(process, seconds)

    def on_clock_step(self) -> None:
        self._checker.note_clock_step()

    def reserved_for_owners(self, changes: list[Change]) -> list[Change]:
        """Only the holder of a claim may finish a job, and only the owner of a shard may commit."""
        owned = [change for change in changes if OWNED_KEYS.match(change.key)]
        jobs = [change for change in changes if JOB_KEYS.match(change.key)]
        is_move = any(change.is_put for change in jobs)
        return owned if is_move else owned + jobs

    # the operator

    async def set_up(self) -> None:
        self._sender = self._application(self.operator, lambda _: None, is_worker=False)
        await self._sender.service.start()
        for lane in self.script.lanes:
            if lane.kind == "schedule":
                await self._sender.tasks[lane.name].schedule("periodic", PERIOD_SECONDS)
        self._polling = asyncio.create_task(self._poll())

    async def check_outcome(self) -> None:
        await self._wait_until_finished()
        self._polling.cancel()
        self._checker.check_finished()

    async def check_stopped(self) -> None:
        # An abandoned run of a periodic function can continue for this long after the stop.
        abandoned_seconds = max(lane.seconds for lane in self.script.lanes)
        await asyncio.sleep(abandoned_seconds + IDLE_SECONDS)
        for worker in self.fleet.running:
            self._checker.check_stopped(worker)

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            self._checker.poll()

    async def _wait_until_finished(self) -> None:
        world = self.world
        deadline = world.now + FINISH_SECONDS
        has_periodic = any(lane.kind in ("cron", "schedule") for lane in self.script.lanes)
        has_clock_step = any(isinstance(step, ClockStep) for step in self.script.steps)
        await asyncio.sleep(4 * PERIOD_SECONDS if has_periodic and has_clock_step else 0)
        busy_at = world.now
        while world.now < busy_at + IDLE_SECONDS:
            await asyncio.sleep(POLL_SECONDS)
            if (pending := self._pending(deadline)) is not None:
                busy_at = world.now
                if world.now > deadline:
                    self.report("progress/finish", f"{pending} never finishes")
                    return

    def _pending(self, deadline: float) -> object:
        """Return something that has yet to finish, or None. Periodic work never does."""
        ledger = self._ledger
        wall_clock = self.network.member.wall_clock() + deadline - self.world.now
        jobs = [attempt.job for attempt in ledger.attempts]
        for unfinished in ledger.unfinished.values():
            jobs += [job for job in unfinished if job.due < wall_clock + FINISH_SECONDS]
        for job in ledger.jobs.values():
            awaits_hook = job.state == "dead" and job.lane.has_hook and not job.history.has_called_hook
            if awaits_hook or (job.holder is not None and self.world.now < self._checker.calm_at):
                jobs.append(job)
        sent = [job for job in jobs if job.lane.kind in ("task", "subscription")]
        return sent[0] if sent else None

    async def take(self, step: Step) -> None:
        client = self._sender.service.client
        match step:
            case Send():
                await asyncio.gather(*(self.succeeds(self._send(step, index)) for index in range(step.count)))
            case Cancel():
                await self.succeeds(self._cancel(step))
            case Pause():
                await self.succeeds(Queue(client, step.lane).pause())
                await asyncio.sleep(step.seconds)
                is_resumed = False
                while not is_resumed:
                    is_resumed = await self.succeeds(Queue(client, step.lane).resume())
            case RetryDead() if self._ledger.lanes[step.lane].kind == "task":
                await self.succeeds(Queue(client, step.lane).retry())
            case RetryDead():
                await self.succeeds(Topic(client, step.lane).consume("model").retry())
            case HoldLock():
                await self.succeeds(self._hold_lock(step.seconds))
            case _:
                await super().take(step)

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
            self.log(f"cancel {job}: {await self._sender.tasks[step.lane].cancel(job.id)}")

    async def _hold_lock(self, seconds: float) -> None:
        async with Lock(self._sender.service.client, LOCK, ttl=TTL):
            await asyncio.sleep(seconds)
