"""The releases and steps of the pub/sub scenario, and its random scripts."""

from __future__ import annotations

from dataclasses import asdict, replace
from random import Random
from typing import Literal

from recipes.pubsub.consumer_group.offsets import LEFT_MAX
from tests.campaigns.engine_model.script import Deploy, Drain, Kill, Outage, Record, Script, Step, random_script, record

MAX_TRIES = 3

POISON = 1000
"""The failures or crashes of a message that never succeeds."""

TIMEOUT_SECONDS = 2
"""Longer than any call that does not hang."""

ISOLATION_SECONDS = 20
"""How long the healthy messages of a :class:`Burst` may take: more than all the calls that precede them."""

BUSY_ISOLATION_SECONDS = 150
"""The same in a script with other steps, whose slow calls, pauses and downtimes may come first."""

SMALL_LEFT_MAX = 10
"""The unfinished messages at which most scripts' shards are at their limit, so that a short burst parks its keys."""


@record
class Limits(Record):
    keep_messages: int | None = None
    keep_bytes: int | None = None
    keep_seconds: float | None = None

    @property
    def arguments(self) -> dict[str, float]:
        return {name: limit for name, limit in asdict(self).items() if limit is not None}


@record
class Release(Record):
    """What the service declares. A deploy changes only the shards, the limits, the kinds and the size of batches.

    Attributes:
        matches_kinds: Whether each group has a handler for two of the three kinds of message.
        adds_kind: Whether it then has one for the third kind too.
        timeout: That of the handlers, which are then plain functions.
        left_max: The library's limit of unfinished messages per shard.
    """

    shards: int = 2
    limits: Limits | None = None
    groups: tuple[str, ...] = ("billing",)
    concurrency: int = 1
    retry_delay: float = 0.1
    max_tries: int | None = MAX_TRIES
    matches_kinds: bool = False
    batch: int | None = None
    adds_kind: bool = False
    timeout: float | None = None
    left_max: int = LEFT_MAX


@record
class Publish(Step):
    """Publish ``count`` messages, one after the other.

    Attributes:
        keys: How many ordering keys they share, or 0 for none.
        seconds: How long each takes to handle.
        failures: How many attempts of one message fail, in the group "billing".
        failing: The place of that message, modulo ``count``.
        hangs: How long the first call with that message takes instead, if the handlers have a timeout.
        crashes: How many calls with that message kill their process.
        is_foreign: Whether the publisher is another service, which declares nothing about the topic.
        is_batch: Whether one txn publishes them all, so that they share an offset.
    """

    count: int = 1
    every: float = 0
    keys: int = 0
    size: int = 100
    seconds: float = 0.01
    failures: int = 0
    is_foreign: bool = False
    is_batch: bool = False
    failing: int = 0
    hangs: float = 0
    crashes: int = 0


@record
class Burst(Step):
    """Publish messages that cannot be handled yet, and healthy ones that must not wait for them, with different keys.

    Attributes:
        trouble: What happens to the first sort. They always fail, or have the kind that only some releases declare, or
            the handler releases or nacks them until it has had the healthy ones.
        count: How many keys they have.
        healthy: How many healthy ones there are.
        is_spread: Whether the two sorts are shuffled. Otherwise the healthy ones come last.
        backlog: How many messages each of those keys has.
        delay: That of a release or a nack.
        txn: How many messages share an offset.
    """

    trouble: Literal["fails", "new kind", "release", "nack"]
    count: int = 1
    healthy: int = 1
    is_spread: bool = False
    backlog: int = 1
    delay: float = 0
    txn: int = 20


@record
class Downtime(Step):
    """Stop all members of the groups for a while. The publishers stay.

    Attributes:
        seek: Where the operator moves the group "billing" meanwhile.
    """

    seconds: float = 3
    seek: Literal["oldest", "middle", "newest"] | None = None


@record
class Pause(Step):
    """Pause the group "billing" for a while."""

    seconds: float = 3


@record
class Skip(Step):
    """Skip the oldest message of the group "billing" that fails, or else its oldest waiting one."""


def generate(seed: int) -> Script:
    if seed % 10 == 9:
        return _burst_script(seed)
    occasional = [Deploy, Downtime, Downtime, Drain, Kill, Outage, Pause, Skip, Skip]
    script = random_script(seed, _release, _step, usual=[Publish, Publish, Publish, Deploy], occasional=occasional)
    rng = Random(f"variations {seed}")
    for vary in (_with_changing_kinds, _with_crashes, _with_hangs, _with_stuck_keys):
        script = vary(rng, script)
    return script


def _burst_script(seed: int) -> Script:
    """Return a script with enough messages to reach a shard's limits."""
    rng = Random(f"burst {seed}")
    pick = rng.choice
    release = Release(shards=pick([1, 2, 8]), concurrency=pick([1, 1, 3]), retry_delay=1)
    trouble = pick(["fails", "fails", "new kind", "release", "nack"])
    is_spread = rng.random() < 0.5
    if seed % 40 == 39:
        burst = Burst(0, pick(["release", "nack"]), 1, 40, backlog=LEFT_MAX + 100, delay=1)
        return Script(seed, replace(release, max_tries=None, batch=50), (burst,))
    if trouble == "fails":
        release = replace(release, batch=pick([50, 500]), max_tries=1)
        return Script(seed, release, (Burst(0, trouble, pick([40, 120]), 200, is_spread),))
    if trouble == "new kind":
        release = replace(release, shards=2, matches_kinds=True, max_tries=pick([MAX_TRIES, None]))
        canary = Deploy(0, replace(release, adds_kind=True), first=1, every=2 * ISOLATION_SECONDS)
        return Script(seed, release, (canary, Burst(3, trouble, pick([300] * 5 + [2200]), 40, is_spread)), workers=2)
    burst = Burst(0, trouble, pick([1, 3, 20]), 40, is_spread)
    return Script(seed, replace(release, max_tries=None), (burst,), workers=pick([1, 2]), blocking=rng.random() < 0.2)


def _with_changing_kinds(rng: Random, script: Script) -> Script:
    """Let each deploy add or remove a kind, and publish while it is in progress."""
    if not script.release.matches_kinds:
        return script
    steps: list[Step] = []
    adds_kind = False
    for step in script.steps:
        if isinstance(step, Deploy):
            adds_kind = not adds_kind
            steps.append(replace(step, release=replace(step.release, adds_kind=adds_kind)))
            steps.append(Publish(step.at, 12, rng.choice([0.05, 0.3]), rng.choice([0, 1, 5]), is_foreign=True))
        else:
            steps.append(step)
    return replace(script, steps=tuple(steps))


def _with_crashes(rng: Random, script: Script) -> Script:
    """In some scripts, replace one publish with a large one that has a message which kills its process."""
    if rng.random() >= 0.2:
        return script
    chosen = rng.choice([step for step in script.steps if isinstance(step, Publish)])
    crashes = rng.choice([1, 2, POISON])
    crashing = Publish(chosen.at, 16, keys=chosen.keys, is_batch=True, failing=rng.randrange(16), crashes=crashes)
    return replace(script, steps=tuple(crashing if step is chosen else step for step in script.steps))


def _with_hangs(rng: Random, script: Script) -> Script:
    """In some scripts, give the handlers a timeout, and let threads outlive it."""
    if rng.random() >= 0.3:
        return script

    def vary(step: Step) -> Step:
        if isinstance(step, Deploy):
            return replace(step, release=replace(step.release, timeout=TIMEOUT_SECONDS))
        return replace(step, hangs=rng.choice([0, 2.5, 5, 11])) if isinstance(step, Publish) else step

    release = replace(script.release, timeout=TIMEOUT_SECONDS)
    return replace(script, release=release, steps=tuple(map(vary, script.steps)))


def _with_stuck_keys(rng: Random, script: Script) -> Script:
    """In most scripts, add keys that fail or are released while their backlogs are beyond a shard's limit."""
    if rng.random() >= 0.8:
        return script
    pick = rng.choice
    trouble = pick(["release", "nack", "nack"]) if script.release.max_tries is None else "release"
    # Begin shortly before one of the steps, so that this step meets parked keys.
    at = max(0, pick(script.steps).at - pick([0.3, 1]))
    backlog = SMALL_LEFT_MAX + pick([2, 8])
    burst = Burst(at, trouble, pick([1, 1, 2]), 6, rng.random() < 0.3, backlog, pick([1, 3, 6]), pick([1, 3, 20]))
    steps = sorted([*script.steps, burst], key=lambda step: step.at)
    return replace(script, release=replace(script.release, left_max=SMALL_LEFT_MAX), steps=tuple(steps))


def episode(rng: Random, script: Script, at: float) -> list[Step]:
    """Return a few messages, or nothing."""
    pick = rng.choice
    failures = pick([0, 0, 1, MAX_TRIES])
    publish = Publish(at, count=pick([1, 3]), keys=pick([0, 1]), failures=failures, is_foreign=rng.random() < 0.7)
    return pick([[], [publish], [publish]])


def _release(rng: Random, previous: Release | None) -> Release:
    pick = rng.choice
    shards = pick([1, 2, 2, 3, 4])
    by_count = Limits(keep_messages=pick([3, 8]))
    by_time = Limits(keep_seconds=pick([4, 8]), keep_messages=pick([None, None, 8]))
    limits = pick([None, None, by_count, by_time, Limits(keep_bytes=800), Limits(keep_seconds=7 * 86400)])
    batch = pick([None, 3, 50])
    if previous is None:
        groups = pick([("billing",)] * 5 + [("billing", "audit")])
        retries = pick([0.1, 1, 3]), pick([MAX_TRIES, MAX_TRIES, None])
        matches_kinds = rng.random() < 0.25
        return Release(
            shards, limits, groups, pick([1, 1, 3]), *retries, matches_kinds, None if matches_kinds else batch
        )
    return replace(
        previous,
        shards=pick([shards, shards, previous.shards]),
        limits=pick([limits, previous.limits]),
        batch=None if previous.matches_kinds else pick([batch, previous.batch, previous.batch]),
    )


def _step(rng: Random, kind: type[Step], at: float) -> Step:
    pick = rng.choice
    if kind is Downtime:
        return Downtime(at, pick([1, 3, 10]), pick([None, None, None, "oldest", "middle", "newest"]))
    if kind is Pause:
        return Pause(at, pick([1, 3, 10]))
    if kind is Skip:
        return Skip(at)
    if rng.random() < 0.1:
        return Publish(at, size=1_000_000, is_foreign=True)
    return Publish(
        at,
        count=pick([1, 3, 6, 12]),
        every=pick([0, 0, 0.1, 0.4]),
        keys=pick([0, 1, 2, 5]),
        size=pick([100, 100, 300]),
        seconds=pick([0.01, 0.01, 0.01, 0.3, 0.3, 1.5]),
        failures=pick([0, 0, 0, 1, 2, MAX_TRIES, POISON]),
        is_foreign=rng.random() < 0.2,
        is_batch=rng.random() < 0.2,
        failing=pick([0, 1, 4]),
    )
