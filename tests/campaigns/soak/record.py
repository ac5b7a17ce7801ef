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

MISSED_SHARE_MAX = 0.2
"""The share of cron times outside outages that may be reported as missed.

Cron catches up only on the latest time, so a disk or a CPU that stalls for longer than a tick causes a miss.
"""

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
    memory_mib: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    exits: dict[str, int] = field(default_factory=dict)
    faults: list[str] = field(default_factory=list)

    def end_ticks(self) -> None:
        """Check the cron times up to the latest that has run. The shutdown may interrupt later ones."""
        if ran := [int(task.name) for task in self.runs if task.kind == "tick"]:
            self.ticks = range(min(ran), max(ran) + 1, TICK_SECONDS)

    def read_log(self, text: str) -> None:
        """Record the misses that a worker's log reports. The job's history keeps only the last few of an outage."""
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
        """More cron times missed outside the outages than a busy machine explains."""
        if not self.ticks:
            return ["the cron job never ran"]
        healthy = [due for due in self.ticks if not self._is_in_outage(due)]
        missed = [due for due in healthy if Task("tick", str(due)) not in self.runs]
        if len(missed) <= len(healthy) * MISSED_SHARE_MAX:
            return []
        return [f"{len(missed)} of {len(healthy)} cron times did not run: {missed}, outside the outages {self.outages}"]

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
            f"{unsure} of unknown outcome; MiB: {', '.join(f'{name} {top}' for name, top in sorted(tops.items()))}"
        )
