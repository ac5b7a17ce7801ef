"""Scripts: a service's declarations and what happens to it. A seed generates one, and a failing one is shrunk.

The steps here happen to the fleet, and each scenario adds its own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import MISSING, dataclass, fields, replace
from random import Random
from typing import Any, Literal, Self

record = dataclass(frozen=True, repr=False)


class Record:
    """A part of a script. Its ``repr`` omits defaults, so the simplest script is also the shortest."""

    def __repr__(self) -> str:
        shown = []
        for field in fields(self):
            value = getattr(self, field.name)
            if field.default is MISSING:
                shown.append(repr(value))
            elif value != field.default:
                shown.append(f"{field.name}={value!r}")
        return f"{type(self).__name__}({', '.join(shown)})"

    def simpler(self) -> Iterator[Self]:
        """Yield copies with one simplification each."""
        for field in fields(self):
            value = getattr(self, field.name)
            if field.default not in (MISSING, value) and field.name != "kind":
                yield replace(self, **{field.name: field.default})
            if field.name in ("count", "workers") and value > 2:
                yield replace(self, **{field.name: (value + 1) // 2})
            for simpler in _simpler_parts(value):
                yield replace(self, **{field.name: simpler})


def _simpler_parts(value: object) -> Iterator[object]:
    if isinstance(value, Record):
        yield from value.simpler()
    elif isinstance(value, tuple):
        for index, part in enumerate(value):
            for simpler in _simpler_parts(part):
                yield (*value[:index], simpler, *value[index + 1 :])


@record
class Step(Record):
    """Something that happens ``at`` seconds after the start."""

    at: float


@record
class Kill(Step):
    worker: int = 0


@record
class Drain(Step):
    """Stop a worker gracefully, as a deploy does."""

    worker: int = 0


@record
class Outage(Step):
    """Cut one worker off, or with None every process."""

    worker: int | None = None
    seconds: float = 1
    resets: bool = False


@record
class CutOff(Step):
    """Cut one of two members off from the cluster, but not from its clients. By default it outlasts the run."""

    seconds: float = 3600


@record
class RequestFault(Step):
    """A fault that hits single requests or watches of one slot, or with None of all, in the next ``seconds``."""

    worker: int | None = None
    seconds: float = 1.5


@record
class FailRequests(RequestFault):
    """Let ``skip`` requests pass, and fail the next ``count``. Watches and lease renewals keep working.

    Attributes:
        outcome: A request is rejected, or else it times out, after it was dropped or applied.
    """

    outcome: Literal["rejected", "dropped", "applied"] = "rejected"
    skip: int = 0
    count: int = 1


class DelayResponses(RequestFault):
    """Execute requests, but respond only when the time is over, so that later events overtake the responses."""


class DelayWatches(RequestFault):
    """Create no watch until the time is over, so that changes fall between a read and its watch."""


@record
class DelayEvents(RequestFault):
    """Hold back the events of every second watch until the time is over, as a server does for an unsynced watcher.

    Attributes:
        parity: Whether it hits the watches with even or with odd ids.
    """

    parity: Literal[0, 1] = 0


@record
class LateWrite(RequestFault):
    """Let ``skip`` writes pass. Hold the next one back, and cut its sender off until the write has arrived.

    Attributes:
        lag: How long after the end of the sender's leases it arrives. With 0, no successor has written anything yet.
    """

    skip: int = 0
    lag: float = 0


@record
class ClockStep(Step):
    """Set one worker's wall clock wrong for a while, or with None every clock."""

    worker: int | None = None
    offset: float = 3600
    seconds: float = 5


@record
class Deploy(Step):
    """Replace the workers one by one, as a rollback does too. A later deploy supersedes one that is in progress.

    Attributes:
        first: The worker to begin with.
        every: Seconds between two replacements.
        surge: Whether a new process starts before the old one stops.
    """

    release: Any
    first: int = 0
    every: float = 0
    surge: bool = False


@record
class Script(Record):
    """A whole run. Workers that end are restarted.

    Attributes:
        seed: Decides latencies, jitter and ids.
        release: What the service declares at the start. Its type depends on the scenario.
        blocking: Whether the workers use ``recipes.sync``, and so only plain functions.
    """

    seed: int
    release: Any
    steps: tuple[Step, ...]
    workers: int = 1
    blocking: bool = False

    def simpler(self) -> Iterator[Self]:
        for index in reversed(range(len(self.steps))):
            yield replace(self, steps=self.steps[:index] + self.steps[index + 1 :])
        yield from super().simpler()


def random_script(
    seed: int,
    release: Callable[[Random, Any], Record],
    step: Callable[[Random, type[Step], float], Step],
    *,
    usual: Sequence[type[Step]],
    occasional: Sequence[type[Step]],
) -> Script:
    """Return a script that uses a few kinds of step often, which finds more than a little of everything.

    Args:
        release: Returns the release after a given one, or after None the first.
        step: Returns one of the scenario's own steps, given its kind and time.
        usual: The kinds of step that every script may have. It begins with the first.
        occasional: The kinds of which it has up to three.
    """
    rng = Random(seed)
    pick = rng.choice
    workers = pick([1, 2, 2, 3])
    kinds = [*usual, *rng.sample(occasional, 3)]
    releases = [release(rng, None)]
    steps: list[Step] = []
    at = 0.0
    for kind in [usual[0], *rng.choices(kinds, k=rng.randint(2, 7))]:
        worker = rng.randrange(workers + 1)
        if kind is Deploy:
            is_rollback = len(releases) > 1 and rng.random() < 0.4
            releases.append(releases[-2] if is_rollback else release(rng, releases[-1]))
            steps.append(Deploy(at, releases[-1], worker, pick([0, 0.3, 2]), surge=rng.random() < 0.5))
        else:
            steps.append(random_fault(rng, kind, at, worker) or step(rng, kind, at))
        at = round(at + pick([0, 0.01, 0.1, 0.55, 1, 1, 2, 3, 6]), 3)
    return Script(seed, releases[0], with_cut_off(seed, steps), workers, blocking=rng.random() < 0.2)


def with_cut_off(seed: int, steps: Sequence[Step]) -> tuple[Step, ...]:
    """Add a :class:`CutOff` to every fifth script, shortly before one of its steps."""
    if seed % 5 != 2:
        return tuple(steps)
    rng = Random(f"cut-off {seed}")
    at = max(0.0, round(rng.choice(steps).at - rng.choice([0, 0.01, 1, 2.99]), 3))
    return tuple(sorted([CutOff(at, rng.choice([1, 3600, 3600])), *steps], key=lambda step: step.at))


def with_request_faults(script: Script, episode: Callable[[Random, Script, float], list[Step]]) -> Script:
    """Add two episodes to two of three scripts, each with a :class:`RequestFault` just before its last step.

    Args:
        episode: Returns steps that begin at a given time, and that make the workers react. If it returns none, the
            fault precedes one of the script's own steps.
    """
    if script.seed % 3 == 0:
        return script
    rng = Random(f"request faults {script.seed}")
    steps = list(script.steps)
    for _ in range(2):
        anchor = rng.choice(script.steps)
        added = episode(rng, script, anchor.at + rng.choice([0.05, 0.7, 2]))
        steps += [*added, *_request_fault(rng, (added or [anchor])[-1].at, script.workers)]
    steps = [replace(step, at=max(0.0, round(step.at, 3))) for step in steps]
    return replace(script, steps=tuple(sorted(steps, key=lambda step: step.at)))


def _request_fault(rng: Random, before: float, workers: int) -> list[Step]:
    pick = rng.choice
    kind = pick([FailRequests, DelayResponses, DelayWatches, DelayEvents, LateWrite, FailRequests])
    worker = rng.randrange(workers + 1)
    at = before - 0.001
    if kind is FailRequests:
        outcome = pick(["rejected", "dropped", "applied"])
        skip = pick([0, 0, 1, 1, 2, 3, 5, 8])
        return [FailRequests(at, pick([None, worker]), outcome=outcome, skip=skip, count=pick([1, 1, 2, 4]))]
    if kind is DelayWatches:
        # Most watches are created when a process starts, so also restart a worker.
        return [DelayWatches(before - 1), Drain(before - 1, worker)]
    if kind is DelayResponses:
        return [DelayResponses(before - pick([0.001, 0.6]), pick([None, worker]), seconds=0.9)]
    if kind is DelayEvents:
        return [DelayEvents(at, seconds=pick([0.3, 1.5]), parity=pick([0, 1]))]
    return [LateWrite(at, pick([None, None, worker]), skip=pick([0, 0, 0, 1, 3]), lag=pick([0, 0, 1]))]


def random_fault(rng: Random, kind: type[Step], at: float, worker: int) -> Step | None:
    """Return a step of this kind, or None if it is not a fault."""
    pick = rng.choice
    if kind in (Kill, Drain):
        return kind(at, worker)
    if kind is Outage:
        return Outage(at, pick([None, worker]), pick([0.01, 1, 4, 8]), resets=rng.random() < 0.5)
    if kind is ClockStep:
        return pick([ClockStep(at), ClockStep(at, worker, pick([-3600, -1.5, 1.5, 3600]))])
    return None


def shrink(script: Script, fails: Callable[[Script], bool]) -> Script:
    """Return a script that still fails, and that no single simplification leaves failing."""
    position = 0
    has_shrunk = False
    while True:
        candidates = list(script.simpler())
        if position >= len(candidates):
            if not has_shrunk:
                return script
            position = 0
            has_shrunk = False
        elif fails(candidates[position]):
            script = candidates[position]
            has_shrunk = True
        else:
            position += 1
