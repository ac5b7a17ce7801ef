"""What happened in a soak, and the judgement over it. Pure: no clock, no process, no store.

Work is a *task*: its kind and its name. Who does a task writes a key ``done/<kind>/<name>/<run>`` under the guard of
the right to do it, in the txn that ends the task where the recipe allows that. So a task that was done twice has two
runs, and one that was lost has none.
"""

from __future__ import annotations

import re
import statistics
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

MEMORY_GROWTH_MAX = 1.2
MEMORY_SLACK_MIB = 8.0
"""Memory may come and go by a fifth and so many MiB: what a busy second needs."""

SAMPLES_MIN = 12
"""Fewer measurements of a process's memory say nothing about its course."""

TICK_SECONDS = 1

READY_TICKS = 3
"""For how many cron times in a row a worker must have been responsive, so that it is in no backoff or older request."""

RESPONSIVE = "responsive at cron time"
"""What a worker logs, with the time, if it could have claimed that time with half a tick to spare."""

MISSED_WARNING = re.compile(r"job 'tick' missed its (?:run at|runs from (?P<first>\S+) to) (?P<last>\S+): ")


class Task(NamedTuple):
    """Something that is to be done once."""

    kind: str
    name: str


class Run(NamedTuple):
    """One time that a task was done.

    Attributes:
        who: The process.
        tenure: What its right to do the task goes by, where that may pass to others meanwhile: a fencing token.
        revision: When it was done.
    """

    who: str
    tenure: str
    revision: int


@dataclass
class Record:
    """What happened.

    Attributes:
        given: Tasks that were given, each with whether that is certain. One whose giver got no answer may be done.
        runs: How often each task was done, by the unique names of the runs.
        broken: Promises that a process itself saw broken.
        outages: When the servers were down or recovering, or the whole fleet was paused, in Unix seconds.
        ticks: The cron times to check, in Unix seconds. See :meth:`end_ticks`.
        reported_missed: The cron times that a worker has logged as missed.
        responsive: By worker, the cron times at which it logged :data:`RESPONSIVE`.
        memory_mib: The memory of each process over time.
        exits: How each process ended that was told to: its exit code.
        faults: What was done to the processes, for the report.
    """

    given: dict[Task, bool] = field(default_factory=dict)
    runs: dict[Task, dict[str, Run]] = field(default_factory=lambda: defaultdict(dict))
    broken: list[str] = field(default_factory=list)
    outages: list[tuple[float, float]] = field(default_factory=list)
    ticks: range = range(0)
    reported_missed: set[int] = field(default_factory=set)
    responsive: dict[str, set[int]] = field(default_factory=dict)
    memory_mib: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    exits: dict[str, int] = field(default_factory=dict)
    faults: list[str] = field(default_factory=list)

    def end_ticks(self) -> None:
        """Check the cron times up to the latest that has run. The shutdown may interrupt later ones."""
        if ran := [int(task.name) for task in self.runs if task.kind == "tick"]:
            self.ticks = range(min(ran), max(ran) + 1, TICK_SECONDS)

    def read_log(self, worker: str, text: str) -> None:
        """Record when a worker was responsive, and the misses it reports. The job's history keeps only the last few."""
        self.responsive[worker] = {int(due) for due in re.findall(rf"{RESPONSIVE} (\d+)\n", text)}
        for warning in MISSED_WARNING.finditer(text):
            first = datetime.fromisoformat(warning["first"] or warning["last"])
            last = datetime.fromisoformat(warning["last"])
            self.reported_missed.update(range(int(first.timestamp()), int(last.timestamp()) + 1, TICK_SECONDS))

    def missing(self) -> list[Task]:
        """Return the tasks that are not done: those certainly given, and cron times not reported as missed."""
        expected = [task for task, certain in self.given.items() if certain]
        expected += [Task("tick", str(due)) for due in self.ticks if due not in self.reported_missed]
        return [task for task in expected if task not in self.runs]

    def check(self) -> list[str]:
        """Return every broken promise as a sentence."""
        return [
            *self.broken,
            *(f"{task.kind} {task.name} is lost" for task in self.missing()),
            *self._repeated(),
            *self._out_of_order(),
            *self._missed_ticks(),
            *self._grown(),
            *(f"{name} ended with {code}" for name, code in self.exits.items() if code),
        ]

    def _repeated(self) -> list[str]:
        """Tasks that were done twice, though nobody had lost the right to do them in between."""
        found = []
        for task, runs in self.runs.items():
            tenures = [run.tenure for run in runs.values()]
            if len(set(tenures)) < len(tenures):
                found.append(f"{task.kind} {task.name} was done {len(runs)} times: {sorted(runs.values())}")
        return found

    def _out_of_order(self) -> list[str]:
        """Messages about one customer that were handled before an earlier one about the same."""
        found = []
        newest: dict[str, tuple[int, int]] = {}
        firsts = (
            (min(run.revision for run in runs.values()), task.name)
            for task, runs in self.runs.items()
            if task.kind == "message"
        )
        for revision, name in sorted(firsts):
            customer, _, number = name.partition(":")
            before, at = newest.get(customer, (-1, 0))
            if int(number) < before:
                found.append(f"message {name} was handled at revision {revision}, after number {before} at {at}")
            newest[customer] = (int(number), revision)
        return found

    def _missed_ticks(self) -> list[str]:
        """Cron times that had to run, and did not."""
        if not self.ticks:
            return ["the cron job never ran"]
        missed = [due for due in self._required_ticks() if Task("tick", str(due)) not in self.runs]
        return [f"cron times were missed although a worker was ready: {missed}"] if missed else []

    def _required_ticks(self) -> list[int]:
        """Return the cron times that may not be missed.

        Cron catches up only on the latest time, so a time may be missed if no worker can claim it before the next is
        due: in an outage, or while every worker is stalled by its CPU or by the cluster's disks.
        """

        def has_ready_worker(due: int) -> bool:
            recent = {due - back * TICK_SECONDS for back in range(READY_TICKS)}
            return any(recent <= times for times in self.responsive.values())

        return [due for due in self.ticks if has_ready_worker(due) and not self._is_in_outage(due)]

    def _is_in_outage(self, due: int) -> bool:
        return any(began - TICK_SECONDS <= due <= ended for began, ended in self.outages)

    def _grown(self) -> list[str]:
        """Processes whose memory grew from the second quarter of the time to the last."""
        found = []
        for name, course in self.memory_mib.items():
            if len(course) < SAMPLES_MIN:
                continue
            quarter = len(course) // 4
            before, after = statistics.median(course[quarter : 2 * quarter]), statistics.median(course[-quarter:])
            if after > before * MEMORY_GROWTH_MAX + MEMORY_SLACK_MIB:
                found.append(f"the memory of {name} grew from {before:.0f} to {after:.0f} MiB")
        return found

    def __str__(self) -> str:
        done: dict[str, int] = defaultdict(int)
        again = 0
        for task, runs in self.runs.items():
            done[task.kind] += 1
            again += len(runs) - 1
        kinds = ", ".join(f"{count} {kind}s" for kind, count in sorted(done.items()))
        unsure = sum(not certain for certain in self.given.values())
        tops = {name: f"{course[len(course) // 4]:.0f}>{course[-1]:.0f}" for name, course in self.memory_mib.items()}
        return (
            f"{len(self.faults)} faults, {len(self.outages)} outages; {kinds}; {again} done again by a new holder, "
            f"{unsure} of unknown outcome; {len(self._required_ticks())} of {len(self.ticks)} cron times had to run; "
            f"MiB: {', '.join(f'{name} {top}' for name, top in sorted(tops.items()))}"
        )
