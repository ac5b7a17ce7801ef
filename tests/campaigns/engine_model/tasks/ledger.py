"""What is known about each job: from the handlers' own records, and from the keys that the member stores."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from weakref import ref

from kvserver.proto.kv_pb2 import Event
from tests.campaigns.engine_model.tasks.script import Lane, Outcome
from tests.campaigns.engine_model.world import Process

TOLERANCE_SECONDS = 0.1
"""Covers a thread switch and a few round trips."""

COMMIT_SECONDS = 0.1
"""How long after its handler a message may still be uncommitted."""

FAULT = "a fault"
"""The culprit of a crash that no poison job caused."""


@dataclass(frozen=True)
class Work:
    """What a handler does with one argument."""

    seconds: float
    outcome: Outcome = "ok"
    is_debounced: bool = False


@dataclass(eq=False)
class History:
    """A job's attempts since it was enqueued, replaced by a debounced call, or retried as a dead letter.

    Attributes:
        deliveries: At least the number of attempts that the engine may have counted.
        possible_crashes: At least the number of crashes that the engine may have counted.
        certain_crashes: How often its process died in the middle of its function.
        own_crashes: How often its function has ended its process.
        culprits: What ended the processes that held it.
    """

    begun: int = 0
    succeeded: int = 0
    deliveries: int = 0
    possible_crashes: int = 0
    certain_crashes: int = 0
    own_crashes: int = 0
    has_called_hook: bool = False
    culprits: set[object] = field(default_factory=set)


@dataclass(eq=False)
class Job:
    """A task's job, a message, or a cron job's runs.

    Attributes:
        number: Its argument.
        ready_at: When it became ready, or will.
        due: The wall-clock time in its key.
        free_at: When its last claim ended.
        changed_at: When it got its state.
    """

    lane: Lane
    id: str
    number: int | None = None
    state: str = "stored"  # One of "stored", "dead" and "gone".
    changed_at: float = 0.0
    key: str = ""
    priority: int = 0
    ready_at: float = 0.0
    due: float = 0.0
    holder: str | None = None
    free_at: float = 0.0
    is_cancelled: bool = False
    was_dead: bool = False
    history: History = field(default_factory=History)

    def __str__(self) -> str:
        return self.lane.name if self.number is None else f"{self.lane.name}({self.number})"

    @property
    def suspicion(self) -> int:
        """At least the engine's: 0 without a crash, 1 for a redelivery, and 2 for a suspect."""
        crashes = self.history.possible_crashes
        may_be_last = self.history.deliveries + 1 >= self.lane.max_tries or self.lane.kind in ("cron", "subscription")
        return 2 if crashes and may_be_last else min(2, crashes)

    def may_wait_for(self, attempt: Attempt) -> bool:
        """Return whether crash isolation may keep it out of a process: a suspect shares none with a crashed job."""
        return self.suspicion + attempt.suspicion > 2


@dataclass(eq=False)
class Attempt:
    """One execution, from the ``around`` hook's start to its end. The function begins once it has its lock.

    Attributes:
        local: A local variable of the function.
    """

    job: Job
    history: History
    process: Process
    tries: int
    entered_at: float
    suspicion: int
    is_plain: bool
    began_at: float | None = None
    left_at: float | None = None
    is_running: bool = False
    local: ref[object] | None = None

    def __str__(self) -> str:
        return f"attempt {self.tries} of {self.job} on {self.process.name}"

    @property
    def deadline(self) -> float:
        return self.entered_at + (self.job.lane.timeout or math.inf)

    def has_slot(self, now: float) -> bool:
        """Return whether it counts against the limits: all do but a plain function that outlives its timeout."""
        return not self.is_plain or now < self.deadline


class Ledger:
    """The jobs, as the member's keys show them.

    Args:
        lanes: The handlers.
        member: The member's process, for its clocks.

    Attributes:
        jobs: By lane and id.
        unfinished: By lane, the jobs in the state ``stored``, oldest first.
        attempts: Those in progress, in live processes.
        paused_at: By lane, while it is paused.
        first_times: By cron job, the scheduled time of its first run.
    """

    def __init__(self, lanes: tuple[Lane, ...], member: Process) -> None:
        self.lanes = {lane.name: lane for lane in lanes}
        self._member = member
        self.work: list[Work] = []
        self.jobs: dict[tuple[str, str], Job] = {}
        self.unfinished: dict[str, dict[Job, None]] = {lane.name: {} for lane in lanes}
        self.attempts: list[Attempt] = []
        self.paused_at: dict[str, float] = {}
        self.resumed_at: dict[str, float] = {}
        self.first_times: dict[str, datetime] = {}
        self._letters: dict[bytes, Job] = {}
        self.on_publish: Callable[[Job], None] = lambda job: None
        self.on_claim: Callable[[Job], None] = lambda job: None
        self.on_dead_letter: Callable[[Job], None] = lambda job: None

    def job(self, lane: Lane, job_id: str) -> Job:
        if (lane.name, job_id) not in self.jobs:
            self.jobs[lane.name, job_id] = Job(lane, job_id)
        return self.jobs[lane.name, job_id]

    def message(self, lane: Lane, number: int) -> Job:
        job = self.job(lane, str(number))
        job.number = number
        return job

    def set_state(self, job: Job, state: str) -> None:
        if job.state == "dead" and state == "stored":
            job.history = History()
            job.was_dead = True
        job.state = state
        job.changed_at = self._member.world.now
        if state == "stored":
            self.unfinished[job.lane.name][job] = None
        else:
            self.unfinished[job.lane.name].pop(job, None)
        if state == "dead":
            self.on_dead_letter(job)

    def finish_message(self, job: Job) -> None:
        """Record that a message was handled. Its commit is not observed."""
        if job.state == "stored":
            self.set_state(job, "gone")

    def on_message_events(self, events: list[Event]) -> None:
        """Apply changes under ``topics/``."""
        for event in events:
            if event.type == Event.PUT:
                lane = self.lanes[event.kv.key.decode().split("/")[1]]
                job = self.message(lane, int(event.kv.value))
                self.set_state(job, "stored")
                self.on_publish(job)

    def on_letter_events(self, events: list[Event]) -> None:
        """Apply changes under ``topics.dead/``."""
        for event in events:
            if event.type == Event.PUT:
                lane = self.lanes[event.kv.key.decode().split("/")[1]]
                job = self.message(lane, int(json.loads(event.kv.value)["value"]))
                self._letters[event.kv.key] = job
                self.set_state(job, "dead")
            else:
                self.set_state(self._letters.pop(event.kv.key), "stored")

    def on_queue_events(self, events: list[Event]) -> None:
        """Apply changes under ``queues/``."""
        for _, revision in groupby(events, lambda event: event.kv.mod_revision):
            self._apply(sorted(revision, key=lambda event: event.type == Event.DELETE))

    def _apply(self, events: list[Event]) -> None:
        """Apply one txn, whose puts come first: an item that moves is never gone."""
        now = self._member.world.now
        rewritten = set()
        released = []
        for event in events:
            key = event.kv.key.decode()
            # Skip the sentinel key that a producer writes to find out whether a put with a lost response was applied.
            if key.endswith("/"):
                continue
            _, name, segment, *rest = key.split("/")
            is_put = event.type == Event.PUT
            if segment == "paused" and is_put:
                self.paused_at[name] = now
            elif segment == "paused":
                del self.paused_at[name]
                self.resumed_at[name] = now
            elif name in self.lanes and segment in ("ready", "delayed", "dead", "tries", "claims"):
                job = self.job(self.lanes[name], rest[-1])
                if segment == "claims" and is_put:
                    self._claim(job, event.kv.value.decode().partition(":")[0])
                elif segment == "claims":
                    released.append(job)
                else:
                    rewritten.add(job)
                    if segment != "tries" and is_put:
                        self._store(job, key, event.kv.value)
                    elif key == job.key:
                        self.set_state(job, "gone")
        for job in released:
            job.holder = None
            job.free_at = now
            job.history.possible_crashes += job not in rewritten

    def _claim(self, job: Job, holder: str) -> None:
        if job.holder is None:
            self.on_claim(job)
            job.history.deliveries += 1
        job.holder = holder

    def _store(self, job: Job, key: str, value: bytes) -> None:
        _, _, segment, *rest = key.split("/")
        number = json.loads(value).get("number")
        if number != job.number:
            job.number = number
            job.history = History()
        if key != job.key and segment != "dead":
            job.due = int(rest[0]) / 1000 if segment == "delayed" else 0.0
            job.priority = int(rest[1 if segment == "delayed" else 0])
            job.ready_at = self._member.world.now + max(0.0, job.due - self._member.wall_clock())
        job.key = key
        self.set_state(job, "dead" if segment == "dead" else "stored")

    def eligible_since(self, job: Job) -> float:
        """Return since when a task's job may start, apart from its claim. The time may be in the future."""
        if job.lane.name in self.paused_at:
            return math.inf
        return max(self.due_at(job), job.free_at, self.resumed_at.get(job.lane.name, 0.0))

    def due_at(self, job: Job) -> float:
        """Return when a job's delay ends, by the member's current wall clock."""
        return max(job.ready_at, self._member.world.now + job.due - self._member.wall_clock())

    def note_crash(self, process: Process, culprit: object) -> None:
        """Record that a process has ended or may have lost its lease, while it may have held jobs."""
        for lane in self.lanes.values():
            jobs = [self.job(lane, "")] if lane.kind == "cron" else self.unfinished[lane.name]
            for job in jobs:
                is_claimed_singly = lane.kind in ("task", "schedule")
                job.history.possible_crashes += not is_claimed_singly
                job.history.own_crashes += job.history is culprit
                if job.holder == process.name or not is_claimed_singly or culprit is FAULT:
                    job.history.culprits.add(culprit)
        for job in self.jobs.values():
            is_handled_message = job.lane.kind == "subscription" and job.state == "gone"
            if is_handled_message and job.changed_at > self._member.world.now - COMMIT_SECONDS:
                job.history.possible_crashes += 1
                job.history.culprits.add(culprit)

    def note_exit(self, process: Process) -> None:
        """Forget the attempts of a process that has ended."""
        self.attempts = [attempt for attempt in self.attempts if attempt.process is not process]
