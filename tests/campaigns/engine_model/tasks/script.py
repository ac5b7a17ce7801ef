"""The handlers and steps of the task scenario, and its random scripts."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Literal, Self

from tests.campaigns.engine_model.script import (
    ClockStep,
    Drain,
    Kill,
    Outage,
    Record,
    Script,
    Step,
    random_fault,
    record,
    with_cut_off,
)

Outcome = Literal["ok", "raise", "raise once", "poison"]


@record
class Lane(Record):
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
class TaskScript(Script):
    """A script whose release is a tuple of lanes.

    Attributes:
        concurrency: The limit of each process.
        splits_pools: Whether only the first worker runs all pools.
    """

    concurrency: int | None = None
    splits_pools: bool = False

    @property
    def lanes(self) -> tuple[Lane, ...]:
        return self.release

    def simpler(self) -> Iterator[Self]:
        for lane in self.lanes if len(self.lanes) > 1 else ():
            steps = tuple(step for step in self.steps if getattr(step, "lane", None) != lane.name)
            yield replace(self, release=tuple(other for other in self.lanes if other is not lane), steps=steps)
        yield from super().simpler()


def generate(seed: int) -> TaskScript:
    """Return a random script."""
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
    return TaskScript(
        seed,
        lanes,
        with_cut_off(seed, steps),
        workers,
        concurrency=pick([None, None, None, 1, 2, 3]),
        blocking=rng.random() < 0.2,
        splits_pools=rng.random() < 0.2,
    )


def episode(rng: Random, script: TaskScript, at: float) -> list[Step]:
    """Return some work, or nothing."""
    lane = rng.choice([lane for lane in script.lanes if lane.kind in ("task", "subscription")])
    outcome = rng.choice(["ok", "ok", "raise once", "raise"])
    return rng.choice([[], [Send(at, lane.name, count=rng.choice([1, 2]), outcome=outcome)]])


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
    return random_fault(rng, kind, at, worker)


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
    else:
        # Send enough jobs to trigger adaptive prefetching, and sometimes enough to fill whole batches.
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
