"""The six properties, judged on the ledger. Where it cannot know what the engine knew, the engine gets the benefit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from tests.campaigns.engine_model.fleet import TTL, Worker
from tests.campaigns.engine_model.tasks.ledger import FAULT, TOLERANCE_SECONDS, Attempt, Job, Ledger
from tests.campaigns.engine_model.tasks.script import Lane, TaskScript
from tests.campaigns.engine_model.world import Process, World

RETRY_SECONDS = 0.05
PERIOD_SECONDS = 4
"""The options of the simulated service. The period is that of its cron jobs and schedules."""

START_SECONDS = 3.0
"""How long an eligible job may wait beside a free slot."""

NOTICE_SECONDS = 1.0
"""How long a worker may take to notice a pause or a cancel."""

ORDER_SECONDS = 0.5
"""How long a worker may overlook a job that has become ready."""

RESCAN_SECONDS = 60.0
"""How long a worker may overlook a delayed job that a clock step has made due."""

OVERTAKES_MAX = 12
"""How many attempts of other handlers a process may start while one handler waits for a slot."""


@dataclass
class _Wait:
    """A handler has had work, and room under its own limit, in one process."""

    since: float
    free_since: float
    overtakes: int = 0


class Checker:
    """Is notified of what happens, and reports violations.

    Attributes:
        workers: The processes that take work, and their handlers.
        calm_at: When the effects of the faults so far are over.
    """

    def __init__(self, script: TaskScript, world: World, ledger: Ledger, report: Callable[[str, str], None]) -> None:
        self._script = script
        self._world = world
        self._ledger = ledger
        self.report = report
        self.workers: dict[Process, list[Lane]] = {}
        self._waits: dict[tuple[str, Process], _Wait] = {}
        self._entered_at: dict[str, float] = {}
        self._left_at: dict[str, float] = {}
        self._ended: list[Attempt] = []
        self.calm_at = 0.0
        self._connected_at = 0.0
        self._clocks_agree = True
        ledger.on_publish = self._note_publish
        ledger.on_claim = self._check_order
        ledger.on_dead_letter = self._check_dead_letter

    # faults

    def note_exit(self, process: Worker, culprit: object) -> None:
        """Others may wait for a dead process until its lease expires.

        An attempt that has outlasted its timeout or the drain period has already failed, and is no crash.
        """
        now = self._world.now
        self.workers.pop(process, None)
        for attempt in self._attempts(process):
            was_counted = attempt.is_running and attempt.began_at < now - NOTICE_SECONDS
            is_held = attempt.job.holder == process.name and now < attempt.deadline and now > self._connected_at
            attempt.history.certain_crashes += was_counted and is_held and now < process.drained_at
        self._ledger.note_crash(process, culprit)
        self._ledger.note_exit(process)
        self.calm_at = max(self.calm_at, now + TTL + 1)

    def note_outage(self, process: Process, seconds: float) -> None:
        """Clients back off for about as long as they have failed, and leases may have to expire."""
        self._ledger.note_crash(process, FAULT)
        self._connected_at = max(self._connected_at, self._world.now + 2 * seconds + TTL + 1)
        self.calm_at = max(self.calm_at, self._connected_at)

    def note_drain(self, process: Process) -> None:
        """The end of the drain period may interrupt what the process holds."""
        self._ledger.note_crash(process, FAULT)

    def _note_publish(self, message: Job) -> None:
        """A shard's next owner cannot tell that a message came after the crash."""
        message.history.possible_crashes += self._world.now < self.calm_at

    def note_clock_step(self) -> None:
        """Call it before the step. A worker's timer for a delayed job does not follow the wall clock."""
        self._clocks_agree = False
        for job in self._ledger.jobs.values():
            if job.state == "stored" and job.due:
                job.ready_at = max(job.ready_at, min(self._ledger.due_at(job), self._world.now + RESCAN_SECONDS))

    # attempts

    def _attempts(self, process: Process) -> list[Attempt]:
        return [attempt for attempt in self._ledger.attempts if attempt.process is process]

    def enter(self, attempt: Attempt) -> None:
        now = self._world.now
        lane = attempt.job.lane
        self._ledger.attempts.append(attempt)
        self._entered_at[lane.name] = now
        if now < self._connected_at:
            attempt.history.culprits.add(FAULT)
        if self._has_noticed(self._ledger.paused_at.get(lane.name, now)):
            self.report("finality/pause", f"{attempt} starts while its queue is paused")
        for (name, process), wait in list(self._waits.items()):
            if name == lane.name:
                del self._waits[name, process]
            elif process is attempt.process and self._script.concurrency and self._ledger.lanes[name].kind == "task":
                wait.overtakes += 1
                if wait.overtakes > OVERTAKES_MAX and now > wait.since + NOTICE_SECONDS:
                    self.report("fairness/handlers", f"{process.name} keeps giving its slots to others than {name}")

    def _has_noticed(self, changed_at: float) -> bool:
        return self._world.now > max(changed_at + NOTICE_SECONDS, self._connected_at)

    def begin(self, attempt: Attempt) -> None:
        now = self._world.now
        job = attempt.job
        attempt.began_at = now
        attempt.is_running = True
        attempt.history.begun += 1
        if now > attempt.deadline + TOLERANCE_SECONDS:
            self.report("finality/timeout", f"{attempt} begins after its timeout")
        elif job.lane.kind != "subscription" and job.state == "gone" and self._has_noticed(job.changed_at):
            self.report("finality/cancel", f"{attempt} begins after the job was removed")
        elif job.state == "dead" and self._has_noticed(job.changed_at - NOTICE_SECONDS):
            self.report("finality/dead-letter", f"{attempt} begins although the job is a dead letter")
        self._check_limits(attempt)
        if job.lane.kind != "cron" and attempt.history.begun > self._attempts_allowed(attempt):
            self.report("attempts/max-tries", f"{job} begins {attempt.history.begun} times")

    def _attempts_allowed(self, attempt: Attempt) -> int:
        """Return ``max_tries``, plus the attempts that are documented not to count."""
        lane = attempt.job.lane
        history = attempt.history
        if lane.kind == "subscription":
            # For a subscription, only failed attempts count toward `max_tries`. Crashes allow extra attempts, because a
            # crash may lose a commit, and a message's first crash is not attributed to that message.
            if self._ledger.work[attempt.job.number].outcome not in ("raise", "poison"):
                return history.begun
            return lane.max_tries + history.possible_crashes - max(0, history.own_crashes - 1)
        may_prefetch = lane.prefetch or (lane.prefetch is None and lane.max_tries > 1)
        return lane.max_tries + bool(may_prefetch and history.possible_crashes)

    def _check_limits(self, attempt: Attempt) -> None:
        soon = self._world.now + TOLERANCE_SECONDS
        lane = attempt.job.lane
        process = attempt.process
        running = [other for other in self._attempts(process) if other.is_running and other.has_slot(soon)]
        if sum(other.job.lane is lane for other in running) > lane.concurrency:
            self.report("limits/handler", f"{attempt} exceeds the concurrency of {lane.name}")
        if len(running) > (self._script.concurrency or len(running)):
            self.report("limits/process", f"{attempt} exceeds the concurrency of its process")
        if lane.pool != "default" and self._script.splits_pools and not process.name.startswith("w0."):
            self.report("limits/pool", f"{attempt} is not in a pool of its process")
        suspects = [other for other in running if _is_suspect(other)]
        if len(suspects) > 1:
            self.report("limits/suspects", f"{suspects[0]} and {suspects[1]} are both suspects")

    def leave(self, attempt: Attempt) -> None:
        attempt.left_at = self._world.now
        self._left_at[attempt.job.lane.name] = attempt.left_at
        self._ledger.attempts.remove(attempt)
        self._ended.append(attempt)

    def _check_dead_letter(self, job: Job) -> None:
        lane = job.lane
        culprits = job.history.culprits
        work = self._ledger.work[job.number] if job.number is not None else None
        may_time_out = lane.timeout is not None and (lane.locked or work is None or work.seconds >= lane.timeout - 0.5)
        if may_time_out or (work is not None and work.outcome != "ok"):
            return
        if FAULT in culprits or self._world.now < self._connected_at:
            return
        if not culprits:
            self.report("attempts/dead-letter", f"{job} is dead-lettered, although nothing has failed")
        elif len(culprits) == 1 and lane.max_tries > 1:
            self.report("attempts/neighbour", f"harmless {job} is dead-lettered for the crashes of one neighbour")

    # order and progress

    def _check_order(self, claimed: Job) -> None:
        """Priorities always hold. The order within one does for a single worker."""
        now = self._world.now
        if now < self._connected_at or not self._clocks_agree or claimed.lane.kind != "task":
            return
        for job in self._ledger.unfinished[claimed.lane.name]:
            if job is claimed or job.holder is not None or job.suspicion:
                continue
            since = self._ledger.eligible_since(job) + ORDER_SECONDS
            if job.priority < claimed.priority and since < now:
                self.report("fairness/priority", f"{claimed} is claimed before the more urgent {job}")
            # The ids of revived and debounced jobs contain no enqueue time. Relative to a delayed job, such a job
            # counts as ready from when a worker first sees it, so their order is not checked.
            is_untimed = job.was_dead or self._ledger.work[job.number].is_debounced
            is_comparable = job.due or not claimed.due or not is_untimed
            is_ordered = job.priority == claimed.priority and self._script.workers == 1 and is_comparable
            if is_ordered and since < claimed.ready_at:
                self.report("fairness/order", f"{claimed} is claimed before {job}, which was ready earlier")

    def poll(self) -> None:
        """Check that no process leaves a slot free beside work for it. Call it several times per second."""
        now = self._world.now
        waits = {}
        for process, lanes in self.workers.items() if now >= self.calm_at else ():
            for lane in lanes:
                if (job := self._startable(lane, process)) is None:
                    continue
                wait = self._waits.get((lane.name, process)) or _Wait(now, now)
                waits[lane.name, process] = wait
                if self._is_full(process, lane):
                    wait.free_since = now
                elif now - wait.free_since > self._start_seconds(lane):
                    self.report(f"progress/{lane.kind}", f"{process.name} has a free slot, but {job} does not start")
        self._waits = waits

    def _start_seconds(self, lane: Lane) -> float:
        if lane.kind == "subscription":
            # A subscription's retry backoff is not in the store, so allow for the longest possible one.
            return START_SECONDS + RETRY_SECONDS * 4 ** (lane.max_tries - 2)
        if lane.kind == "task":
            return START_SECONDS
        backoff = 60 if lane.retry and not (lane.outcome == "ok" and lane.timeout is None) else 0
        return START_SECONDS + 2 * PERIOD_SECONDS + backoff

    def _is_full(self, process: Process, lane: Lane) -> bool:
        """Messages and cron runs belong to a process that the ledger does not know, which may be the full one."""
        limit = self._script.concurrency
        candidates = [process] if lane.kind == "task" else self.workers
        return limit is not None and any(len(self._occupying(each)) >= limit for each in candidates)

    def _occupying(self, process: Process) -> list[Attempt]:
        return [attempt for attempt in self._attempts(process) if attempt.has_slot(self._world.now - NOTICE_SECONDS)]

    def _startable(self, lane: Lane, process: Process) -> Job | None:
        """Return a job that the process should start if it has a slot."""
        ledger = self._ledger
        jobs = ledger.unfinished[lane.name]
        if lane.kind in ("cron", "schedule"):
            jobs = [*jobs, ledger.job(lane, "")]
        if not jobs:
            return None
        if lane.kind != "task":
            is_running = any(attempt.job.lane is lane for attempt in ledger.attempts)
            if is_running or any(job.may_wait_for(attempt) for job in jobs for attempt in ledger.attempts):
                return None
            return next(iter(jobs))
        occupying = self._occupying(process)
        if sum(attempt.job.lane is lane for attempt in occupying) >= lane.concurrency:
            return None
        in_progress = {attempt.job for attempt in ledger.attempts}
        for job in jobs:
            if job in in_progress or ledger.eligible_since(job) > self._world.now:
                continue
            is_prefetched_elsewhere = lane.prefetch and job.holder not in (None, process.name)
            if not is_prefetched_elsewhere and not any(map(job.may_wait_for, self._attempts(process))):
                return job
        return None

    # checks after the work is done

    def check_finished(self) -> None:
        """Check what is left when the work is done."""
        for job in self._ledger.jobs.values():
            is_replaceable = job.number is not None and self._ledger.work[job.number].is_debounced
            if job.state == "gone" and not (job.history.succeeded or job.is_cancelled or is_replaceable):
                self.report("attempts/lost", f"{job} has left its queue without a successful attempt")
            if job.holder is not None and job.lane.kind == "task":
                self.report("rest/claims", f"{job.holder} still has a claim on {job}")
        for attempt in self._ended:
            is_old = attempt.left_at < self._world.now - NOTICE_SECONDS
            if is_old and attempt.process.is_alive and attempt.local is not None and attempt.local() is not None:
                self.report("rest/objects", f"the local variables of {attempt} are still in memory")

    def check_stopped(self, process: Process) -> None:
        """Check what is left in a process whose service has stopped."""
        busy = self._attempts(process)
        if len(process.threads) > sum(attempt.is_plain for attempt in busy):
            self.report("rest/threads", f"{process.name} still has {len(process.threads)} threads")
        tasks = sorted(task.get_coro().__qualname__ for loop in process.loops for task in asyncio.all_tasks(loop))
        # Ignore the client's own tasks, because the client stays connected.
        tasks = [name for name in tasks if not name.startswith(("KeepaliveHub.", "WatchHub.", "DeadLetterCount."))]
        if tasks and not busy:
            self.report("rest/tasks", f"{process.name} still runs {', '.join(tasks)}")


def _is_suspect(attempt: Attempt) -> bool:
    crashes = attempt.history.certain_crashes
    return crashes >= 2 or (crashes == 1 and attempt.tries >= attempt.job.lane.max_tries)
