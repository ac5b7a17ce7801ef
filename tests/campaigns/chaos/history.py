"""What a chaos campaign recorded, and the checkers that judge it.

No checker reads a clock. A holder that was paused beyond its lease may still believe that it holds a lock, which is
no violation. So exclusion is judged by the *guarded* writes that the store accepted, in the order of their revisions.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.campaigns.chaos import limits, schedules, task_calls
from tests.campaigns.chaos.names import (
    EVENTS,
    EXCLUSIVE,
    FILES,
    HANDOFF,
    INTERRUPT_STYLES,
    MAX_TRIES,
    NEWS,
    NOTIFY,
    ORDERS,
    POISON,
    REVIVED,
    SERVICE_CRON,
    SERVICE_LEADER,
    SHIP,
    STYLES,
)
from tests.campaigns.chaos.proxy import DROPPED, LATE

WORK = (
    *(f"{activity}/{style}" for activity in ("lock", "nested", ORDERS, HANDOFF, SHIP) for style in STYLES),
    *("shared", "leader", "cron", SERVICE_LEADER, SERVICE_CRON),
    *(task_calls.INDEX, task_calls.EXPORT),
)
"""Each of these, an activity or an activity in one style, has to make progress in every round of faults."""

SERVICE_FAULTS = ("service killed", "service paused", "service terminated", "session revoked")
EXITED = "exit under a lock"
FAULTS = ("worker killed", "worker paused", "leader killed", "compaction", EXITED, DROPPED, LATE, *SERVICE_FAULTS)

FROZEN = "member frozen"
HELD_WRITE = "write executed after a freeze"
"""A fault of every second round, and the evidence that the member has executed what it held."""


@dataclass(frozen=True, slots=True)
class Write:
    """A write that the store accepted under a guard, or as part of an acknowledgement.

    Attributes:
        activity: One of :data:`EXCLUSIVE`, the name of a queue, :data:`HANDOFF` or :data:`REVIVED`.
        style: That of the worker.
        subject: The id of the critical section, or the item.
        token: The holder's fencing token.
        revision: When it was first applied.
        times: How often it was applied.
    """

    activity: str
    style: str
    subject: str
    token: int
    revision: int
    times: int = 1


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """An item that a queue gave up, after so many attempts."""

    queue: str
    item: str
    tries: int


@dataclass(slots=True)
class History:
    """The evidence of one campaign.

    Attributes:
        writes: From the store.
        dead_letters: From the store.
        published: The item of each event in the store, as often as it was written.
        put: The items whose ``put`` returned, or whose hand-off succeeded.
        rejected: The items whose ``put`` failed with an error that promises that it had no effect.
        sent: The calls of the service's plain task and the messages whose ``enqueue`` or ``publish`` returned.
        handled: Those whose handler returned, as often as it did.
        cron_runs: The scheduled time of each call of a cron handler, after the job's name in a service.
        scheduled_calls: Each run of a stored schedule's call, as a :class:`~tests.campaigns.chaos.schedules.Call`.
        crashes: For each time that a poison item killed its worker, the attempt numbers of the other running items.
        limit_events: What the processes noted about their limit and their creates.
        task_calls: What the debounced calls, the cancellations and their handlers were told, each with its subject.
        leftovers: Keys and leases that remained after the workers had stopped working.
        interrupts: The style and the activity of each interrupted call.
        findings: Violations that were observed during the campaign.
        errors: Unexpected exceptions and exits of workers, and stalls.
        faults: How many of each kind were injected.
        rounds: Completed rounds of faults.
    """

    writes: list[Write] = field(default_factory=list)
    dead_letters: list[DeadLetter] = field(default_factory=list)
    published: list[str] = field(default_factory=list)
    put: list[str] = field(default_factory=list)
    rejected: list[str] = field(default_factory=list)
    sent: list[str] = field(default_factory=list)
    handled: list[str] = field(default_factory=list)
    cron_runs: list[str] = field(default_factory=list)
    scheduled_calls: list[list[object]] = field(default_factory=list)
    crashes: list[dict[str, int]] = field(default_factory=list)
    limit_events: list[limits.Event] = field(default_factory=list)
    task_calls: list[list[str]] = field(default_factory=list)
    leftovers: list[str] = field(default_factory=list)
    interrupts: list[str] = field(default_factory=list)
    findings: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)
    rounds: int = 0

    def violations(self) -> list[str]:
        """Return every violation, each as ``check: details``."""
        return [
            *self._exclusion(),
            *self.findings,
            *self._items(),
            *(f"lost item: {item}" for item in self.unhandled()),
            *task_calls.violations(self.writes, self.task_calls),
            *self._handoffs(),
            *self._dead_letters(),
            *schedules.violations(self.scheduled_calls),
            *limits.violations(self.limit_events, self.faults[LATE]),
            *(f"cron: {time} ran {count} times" for time, count in Counter(self.cron_runs).items() if count > 1),
            *(
                f"leftover: lost lock {write.token} lives on another lock's lease at revision {write.revision}"
                for write in self.writes
                if write.activity == REVIVED
            ),
            *(f"leftover: {what}" for what in self.leftovers),
            *(f"error: {what}" for what in self.errors),
            *self._too_little(),
        ]

    def unhandled(self) -> list[str]:
        """Return the calls and messages that were accepted, but that no handler has completed."""
        return sorted(set(self.sent).difference(self.handled))

    def handled_counts(self) -> dict[str, int]:
        """Return how often the plain task and the subscription have completed."""
        return {kind: sum(item.startswith(kind) for item in self.handled) for kind in (NOTIFY, NEWS)}

    def _exclusion(self) -> Iterator[str]:
        """Critical sections must not interleave, and each has a larger fencing token than the one before."""
        last: dict[str, Write] = {}
        seen: set[str] = set()
        for write in sorted(self.writes, key=lambda write: write.revision):
            if write.activity not in EXCLUSIVE:
                continue
            before = last.get(write.activity)
            if before is not None and before.subject != write.subject:
                if write.subject in seen:
                    check = "one leader" if write.activity in ("leader", SERVICE_LEADER) else "exclusion"
                    yield f"{check}: {before} is inside {write}"
                elif write.token <= before.token:
                    yield f"fencing: {write} follows {before}"
            last[write.activity] = write
            seen.add(write.subject)

    def _items(self) -> Iterator[str]:
        """An item ends exactly once: acknowledged or dead-lettered. If its put did not return, at most once."""
        ends: defaultdict[str, list[object]] = defaultdict(list)
        for write in self.writes:
            if write.activity in MAX_TRIES:
                ends[write.subject] += [write] * write.times
        for letter in self.dead_letters:
            ends[letter.item].append(letter)
        yield from (f"exactly once: {item} ended as {found}" for item, found in ends.items() if len(found) > 1)
        yield from (f"lost item: {item}" for item in self.put if item not in ends)
        yield from (f"rejected item: {item} ended as {ends[item]}" for item in self.rejected if item in ends)

    def _handoffs(self) -> Iterator[str]:
        """A hand-off writes its state, enqueues its order and publishes its event: each exactly once, or none."""
        times: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for write in self.writes:
            if write.subject.startswith(HANDOFF):
                times[write.subject][write.activity] += write.times
        for item in self.published:
            times[item][EVENTS] += 1
        once = Counter((HANDOFF, ORDERS, EVENTS))
        yield from (f"hand-off: {item} had the effects {dict(found)}" for item, found in times.items() if found != once)

    def _dead_letters(self) -> Iterator[str]:
        """A healthy item may use up its attempts through kills and lost sessions, but not its last through poison."""
        for letter in self._healthy_dead_letters():
            poisoned = [neighbours[letter.item] for neighbours in self.crashes if letter.item in neighbours]
            if letter.tries < MAX_TRIES[letter.queue] or letter.queue != FILES or letter.tries in poisoned:
                yield f"healthy dead letter: {letter} was beside a poison item in attempts {poisoned}"

    def _healthy_dead_letters(self) -> list[DeadLetter]:
        return [letter for letter in self.dead_letters if not letter.item.startswith(POISON)]

    def _too_little(self) -> Iterator[str]:
        done = Counter(name for write in self.writes for name in (write.activity, f"{write.activity}/{write.style}"))
        done.update({"put": len(self.put), "cron run": len(self.cron_runs), "poison crash": len(self.crashes)})
        done["scheduled call"] = len(self.scheduled_calls)
        done.update(self.faults)
        done.update(self.handled_counts())
        done.update(f"interrupt under {interrupt.partition('/')[0]}" for interrupt in self.interrupts)
        least = dict.fromkeys((*WORK, "put", "cron run", "scheduled call", NOTIFY, NEWS, *FAULTS), self.rounds)
        # Require fewer of these, because a batch of files takes several rounds.
        least |= dict.fromkeys((FILES, "poison crash"), self.rounds // 10)
        least |= {f"interrupt under {style}": self.rounds for style in INTERRUPT_STYLES}
        for name, count in least.items():
            if done[name] < max(1, count):
                yield f"too little work: {name} {done[name]} times in {self.rounds} rounds"

    def __str__(self) -> str:
        subjects = Counter(activity for activity, _ in {(write.activity, write.subject) for write in self.writes})
        return "\n".join(
            [
                f"faults in {self.rounds} rounds: {_listed(self.faults)}, poison crash {len(self.crashes)}",
                f"critical sections and acknowledged items: {_listed(subjects)}",
                f"calls and messages of the service: {_listed(Counter(self.handled_counts()))}",
                f"calls of the limit, and creates: {_listed(Counter(kind for kind, _ in self.limit_events))}",
                f"debounced and cancelled calls: {_listed(Counter(event for event, _ in self.task_calls))}",
                f"interrupts: {_listed(Counter(self.interrupts))}",
                f"dead letters: {len(self.dead_letters)}, of which {len(self._healthy_dead_letters())} are no poison",
            ]
        )


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))
