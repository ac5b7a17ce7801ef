"""Scripts: a service's declarations and what happens to it. A seed generates one, and a failing one is shrunk.

A script's ``repr`` omits defaults, so the simplest script is also the shortest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import MISSING, dataclass, fields, replace
from random import Random
from typing import Any, Literal

Outcome = Literal["ok", "raise", "raise once", "poison"]


class _Terse:
    def __repr__(self) -> str:
        shown = []
        for field in fields(self):
            value = getattr(self, field.name)
            if field.default is MISSING:
                shown.append(repr(value))
            elif value != field.default:
                shown.append(f"{field.name}={value!r}")
        return f"{type(self).__name__}({', '.join(shown)})"


record = dataclass(frozen=True, repr=False)


@record
class Lane(_Terse):
    """A handler. A ``schedule`` is a task that a stored schedule enqueues.

    Attributes:
        cleanup: How long an async function needs to end after it was cancelled.
        has_hook: Whether it has an ``on_dead_letter`` function.
        seconds: How long a run of a cron job or a schedule takes.
        outcome: How the cron job's runs for one of its times end.
    """

    name: str
    kind: Literal["task", "subscription", "cron", "schedule"] = "task"
    plain: bool = False
    concurrency: int = 1
    max_tries: int = 5
    timeout: float | None = None
    locked: bool = False
    prefetch: int | None = None
    pool: str = "default"
    cleanup: float = 0
    has_hook: bool = False
    retry: bool = False
    seconds: float = 0.01
    outcome: Outcome = "ok"


@record
class Step(_Terse):
    """Something that happens ``at`` seconds after the start."""

    at: float


@record
class Send(Step):
    """Enqueue jobs or publish messages: ``count`` of them, at intervals of ``every``."""

    lane: str
    count: int = 1
    every: float = 0
    seconds: float = 0.01
    outcome: Outcome = "ok"
    delay: float | None = None
    priority: int | None = None
    debounce_keys: int = 0
    has_headers: bool = False


@record
class Cancel(Step):
    """Cancel one of a task's unfinished jobs, counted from the oldest."""

    lane: str
    position: int = 0


@record
class Pause(Step):
    lane: str
    seconds: float = 3


@record
class RetryDead(Step):
    lane: str


@record
class HoldLock(Step):
    """Another program holds the lock of the ``locked`` handlers."""

    seconds: float = 3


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
class ClockStep(Step):
    """Set one worker's wall clock wrong for a while, or with None every clock."""

    worker: int | None = None
    offset: float = 3600
    seconds: float = 5


@record
class Script(_Terse):
    """A whole run. Workers that end are restarted.

    Attributes:
        seed: Decides latencies, jitter and ids.
        concurrency: The limit of each process.
        blocking: Whether the workers use ``recipes.sync``, and so only plain functions.
        splits_pools: Whether only the first worker runs all pools.
    """

    seed: int
    lanes: tuple[Lane, ...]
    steps: tuple[Step, ...]
    workers: int = 1
    concurrency: int | None = None
    blocking: bool = False
    splits_pools: bool = False


def generate(seed: int) -> Script:
    """Return a random script. Each uses a few kinds of step often, which finds more than a little of everything."""
    rng = Random(seed)
    pick = rng.choice
    lanes = tuple(_lane(rng, name) for name in "abc"[: pick([1, 2, 2, 2, 3])])
    workers = pick([1, 1, 2, 2, 2, 3])
    kinds = [Send, *rng.sample([Cancel, Pause, RetryDead, HoldLock, Kill, Kill, Drain, Outage, ClockStep], 3)]
    shapes = rng.sample(["few"] * 6 + ["failing"] * 3 + ["poison", "poison", "stream", "stream", "backlog"], 3)
    steps = []
    at = 0.0
    for number in range(rng.randint(3, 9)):
        kind = Send if number < 2 or rng.random() < 0.2 else pick(kinds)
        if (step := _step(rng, kind, round(at, 3), lanes, workers, shapes)) is not None:
            steps.append(step)
            at += pick([0, 0.003, 0.01, 0.1, 0.5, 1, 1, 2, 3, 6])
    return Script(
        seed,
        lanes,
        tuple(steps),
        workers,
        concurrency=pick([None, None, None, 1, 2, 3]),
        blocking=rng.random() < 0.2,
        splits_pools=rng.random() < 0.2,
    )


def _lane(rng: Random, name: str) -> Lane:
    pick = rng.choice
    kind = pick(["task"] * 5 + ["subscription"] * 2 + ([] if name == "a" else ["cron", "cron", "schedule"]))
    lane = Lane(
        name,
        kind,
        plain=rng.random() < 0.5,
        timeout=pick([None, None, None, 1, 3, 600]),
        locked=rng.random() < 0.2,
        pool=pick(["default", "default", "heavy"]),
        cleanup=pick([0, 0, 0.5]),
    )
    if kind == "cron":
        outcome = pick(["ok", "ok", "raise", "poison"])
        return replace(lane, retry=rng.random() < 0.5, seconds=pick([0.01, 0.3, 2]), outcome=outcome)
    lane = replace(lane, concurrency=pick([1, 1, 2, 4]), max_tries=pick([1, 2, 2, 3, 3, 5]))
    lane = replace(lane, has_hook=rng.random() < 0.15)
    return replace(lane, prefetch=pick([None, None, None, 0, 3])) if kind == "task" else lane


def _step(
    rng: Random, kind: type[Step], at: float, lanes: tuple[Lane, ...], workers: int, shapes: list[str]
) -> Step | None:
    pick = rng.choice
    lane = pick([lane for lane in lanes if lane.kind in ("task", "subscription")])
    worker = rng.randrange(workers)
    if kind is Send:
        return _send(rng, at, lane, pick(shapes))
    if kind is Cancel and lane.kind == "task":
        return Cancel(at, lane.name, pick([0, 0, 1, 2]))
    if kind is Pause and lane.kind == "task":
        return Pause(at, lane.name, pick([0.01, 3, 8]))
    if kind is RetryDead:
        return RetryDead(at, lane.name)
    if kind is HoldLock and any(lane.locked for lane in lanes):
        return HoldLock(at, pick([0.5, 3, 8]))
    if kind in (Kill, Drain):
        return kind(at, worker)
    if kind is Outage:
        return Outage(at, pick([None, worker]), pick([0.01, 1, 4, 8]), resets=rng.random() < 0.5)
    if kind is ClockStep:
        return pick([ClockStep(at), ClockStep(at, worker, pick([-3600, -1.5, 1.5, 3600]))])
    return None


def _send(rng: Random, at: float, lane: Lane, shape: str) -> Send:
    pick = rng.choice
    if shape == "few":
        send = Send(at, lane.name, count=pick([1, 1, 2, 4]), seconds=pick([0.01, 0.3, 2, 5, 12]))
    elif shape == "failing":
        outcome = pick(["raise", "raise once"])
        send = Send(at, lane.name, count=pick([1, 2]), seconds=pick([0.01, 0.3]), outcome=outcome)
    elif shape == "poison":
        send = Send(at, lane.name, seconds=pick([0, 0.01, 0.5]), outcome="poison")
    elif shape == "stream":
        send = Send(at, lane.name, count=pick([6, 14]), every=pick([0.1, 0.3]), seconds=pick([0.01, 0.5]))
    else:  # long enough for adaptive prefetching, and sometimes for full batches
        return Send(at, lane.name, count=pick([45] * 7 + [250]) if lane.kind == "task" else 10, seconds=0.001)
    if lane.kind != "task":
        return send
    return replace(
        send,
        delay=pick([None, None, None, 0.5, 3]),
        priority=pick([None] * 5 + [1, 200]),
        debounce_keys=pick([0] * 5 + [1, 3]),
        has_headers=rng.random() < 0.25,
    )


def shrink(script: Script, fails: Callable[[Script], bool]) -> Script:
    """Return a script that still fails, and that no single simplification leaves failing."""
    position = 0
    has_shrunk = False
    while True:
        candidates = list(_simpler(script))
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


def _simpler(script: Script) -> Iterator[Script]:
    for lane in script.lanes if len(script.lanes) > 1 else ():
        steps = tuple(step for step in script.steps if getattr(step, "lane", None) != lane.name)
        yield replace(script, lanes=tuple(other for other in script.lanes if other is not lane), steps=steps)
    for index in reversed(range(len(script.steps))):
        yield replace(script, steps=script.steps[:index] + script.steps[index + 1 :])
    yield from _with_simpler_field(script)
    for name in ("lanes", "steps"):
        parts = getattr(script, name)
        for index, part in enumerate(parts):
            for simpler in _with_simpler_field(part):
                yield replace(script, **{name: (*parts[:index], simpler, *parts[index + 1 :])})


def _with_simpler_field(part: Any) -> Iterator[Any]:
    for field in fields(part):
        value = getattr(part, field.name)
        if field.default not in (MISSING, value) and field.name != "kind":
            yield replace(part, **{field.name: field.default})
        if field.name in ("count", "workers") and value > 2:
            yield replace(part, **{field.name: (value + 1) // 2})
