"""Service discovery, through checks that fail or hang, deploys, and partitions that heal unevenly.

- Convergence: each view lists exactly the healthy instances with their latest updates, and an unhealthy one has a
  problem. A record that an operator deletes or overwrites is restored.
- Availability: a view keeps the healthy instances whose leases expire while it is cut off itself, until most
  instances are registered again.
- Promptness: without faults, a stopped instance leaves every view immediately.
- Ejection: an instance that has left a view is not ejected when it returns.
- No false alarm: a healthy instance has no problems.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Literal

from recipes import Ejection, InstanceChange
from recipes.discovery.keys import SERVICES
from tests.campaigns.engine_model.fleet import SERVICE, TTL, Worker, new_service
from tests.campaigns.engine_model.permissions import Permissions, Revoke
from tests.campaigns.engine_model.script import Deploy, Drain, Kill, Outage, Record, Script, Step, random_script, record
from tests.campaigns.engine_model.simulation import POLL_SECONDS, Simulation
from tests.campaigns.engine_model.world import current_thread

CONVERGE_SECONDS = 45.0

NOTICE_SECONDS = 0.2
"""How long a view may take to follow the store, and so the instances' drain period."""

EJECTION = Ejection(failures=1, seconds=3600, seconds_max=3600, share_max=1)
"""One failed call ejects an instance for longer than a run."""

Symptom = Literal["false", "raise", "hang"]


@record
class Release(Record):
    """What the service registers.

    Attributes:
        plain: Whether its check is a plain function.
        keeps_address: Whether a process has the address of its predecessor.
    """

    version: int = 1
    plain: bool = False
    keeps_address: bool = False


@record
class FailCheck(Step):
    """Make the checks in a slot fail for a while, or with None permanently. A call that hangs never returns."""

    worker: int = 0
    symptom: Symptom = "false"
    seconds: float | None = 4


@record
class Partition(Step):
    """Cut all workers off. Each reconnects ``stagger`` seconds after the previous one."""

    seconds: float = 6
    stagger: float = 0
    resets: bool = False


@record
class Update(Step):
    """Change the weight in a worker's record."""

    worker: int = 0
    weight: int = 2


@record
class Tamper(Step):
    """An operator deletes the records of all instances, or overwrites them with something invalid."""

    overwrites: bool = False


class FailCalls(Step):
    """Each worker reports a failed call to each instance."""


def generate(seed: int) -> Script:
    first = Partition if seed % 3 == 0 else FailCheck
    occasional = [FailCheck, Partition, Partition, Update, Revoke, Drain, Kill, Outage]
    return random_script(seed, _release, _step, usual=[first, Update, Deploy], occasional=occasional)


def episode(rng: Random, script: Script, at: float) -> list[Step]:
    """Return steps after which the workers must write their records, or nothing."""
    tamper = Tamper(at + 0.5, overwrites=rng.random() < 0.25)
    return rng.choice([[], [_step(rng, Update, at)], [tamper], [FailCalls(at), tamper]])


def _release(rng: Random, previous: Release | None) -> Release:
    if previous is None:
        return Release(plain=rng.random() < 0.4, keeps_address=rng.random() < 0.5)
    return replace(previous, version=previous.version + 1)


def _step(rng: Random, kind: type[Step], at: float) -> Step:
    pick = rng.choice
    if kind is FailCheck:
        return FailCheck(at, rng.randrange(3), pick(["false", "raise", "hang"]), pick([1, 2, 4, 4, 8, None]))
    if kind is Partition:
        return Partition(at, pick([1, 6, 6, 12]), pick([0, 1, 3]), resets=rng.random() < 0.5)
    if kind is Update:
        return Update(at, rng.randrange(3), rng.randrange(2, 100))
    return Revoke(at, pick([0.5, 3, 8]))


def _address(worker: Worker) -> str:
    return f"{f'w{worker.slot}' if worker.release.keeps_address else worker.name}.invalid:80"


class Discovery(Simulation):
    """Each worker registers, and has a view of them all."""

    generate = staticmethod(generate)
    episode = staticmethod(episode)
    warm_up = Script(0, Release(), (FailCheck(0, symptom="raise"), Revoke(1, 0.5)))

    def __init__(self, script: Script, trace: Callable[[str], None] | None) -> None:
        super().__init__(script, trace)
        self._permissions = Permissions(self)
        self._views: dict[Worker, Any] = {}
        self._handles: dict[Worker, Any] = {}
        self._weights: dict[Worker, float] = {}
        self._symptoms: dict[int, tuple[Symptom, float]] = {}
        self._failed_at: dict[tuple[Worker, str], float] = {}
        self._removed_at: dict[tuple[Worker, str], float] = {}

    # the application

    def declare(self, worker: Worker) -> Any:
        def plain() -> bool:
            if self._symptom(worker) == "hang":
                current_thread().block(None)
            return self._passes(worker)

        async def coroutine() -> bool:
            if self._symptom(worker) == "hang":
                await asyncio.Event().wait()
            return self._passes(worker)

        self._permissions.log_in()
        service = new_service(is_blocking=self.script.blocking, version=str(worker.release.version))
        check = plain if worker.release.plain or self.script.blocking else coroutine
        self._handles[worker] = service.register(address=_address(worker), check=check, drain=NOTICE_SECONDS)
        self._views[worker] = service.discover(SERVICE, ejection=EJECTION)

        @self._views[worker].on_change
        def changed(change: InstanceChange) -> None:
            if change.kind == "removed":
                self._removed_at[worker, change.instance.id] = self.world.now

        return service

    def _symptom(self, worker: Worker) -> Symptom | None:
        symptom, until = self._symptoms.get(worker.slot, (None, 0))
        return symptom if self.world.now < until else None

    def _passes(self, worker: Worker) -> bool:
        if self._symptom(worker) == "raise":
            raise ConnectionError("as the script says")
        return self._symptom(worker) is None

    async def _listings(self) -> dict[Worker, dict[str, tuple[int, float]]]:
        """Return the versions and weights by address that each serving worker would call."""
        listings = {}
        for worker in self.fleet.running:
            if worker.is_serving and (available := await worker.read(self._views[worker], "available")) is not None:
                listings[worker] = {one.address: (int(one.version), one.weight) for one in available}
        return listings

    # the steps

    async def set_up(self) -> None:
        self._client = await self._permissions.set_up()

    async def take(self, step: Step) -> None:
        match step:
            case FailCheck():
                until = self.world.now + (step.seconds or math.inf)
                self._symptoms[self.fleet.worker(step.worker).slot] = (step.symptom, until)
                await asyncio.sleep(step.seconds or 0)
            case Partition():
                await self._partition(step)
            case Update():
                await self._update(self.fleet.worker(step.worker), step.weight)
            case Tamper():
                await self._tamper(step)
            case FailCalls():
                for worker in self.fleet.running:
                    if worker.is_serving:
                        await worker.run(worker.call(partial(self._fail_calls, worker)))
            case Revoke():
                await self._permissions.revoke(step)
            case _:
                await super().take(step)

    async def _update(self, worker: Worker, weight: int) -> None:
        def update() -> None:
            self._handles[worker].update(weight=weight)
            self._weights[worker] = weight

        if worker in self._handles:
            await worker.run(worker.call(update))

    async def _tamper(self, step: Tamper) -> None:
        self.fleet.note_outage(None, 0)
        for item in await self._client.range(f"{SERVICES}{SERVICE}/", prefix=True):
            if step.overwrites:
                await self._client.put(item.key, "invalid")
            else:
                await self._client.delete(item.key)

    def _fail_calls(self, worker: Worker) -> None:
        view = self._views[worker]
        for instance in view.available:
            view.report(instance, failed=True)
            self._failed_at[worker, instance.id] = self.world.now

    async def _partition(self, step: Partition) -> None:
        """Watch the views until the partition's effects are over, or another fault interferes."""
        fleet = self.fleet
        before = await self._listings()
        was_calm = fleet.is_complete and fleet.calm_at < self.world.now
        outages = {worker: step.seconds + position * step.stagger for position, worker in enumerate(fleet.running)}
        for worker, seconds in outages.items():
            fleet.cut(worker, seconds, resets=step.resets)
        faults = len(fleet.faults)
        while was_calm and len(fleet.faults) == faults and self.world.now < fleet.calm_at:
            for caller, listing in (await self._listings()).items():
                if not step.resets and caller.slot in self._symptoms:
                    # A caller detects a short stall only through its overdue lease renewals. A caller whose health
                    # check fails has released its lease, so it cannot detect the stall.
                    continue
                # If a caller reconnects before its own lease expires, it may drop instances whose outage lasts longer.
                own = outages.get(caller, 0)
                covered = [one for one, seconds in outages.items() if own > TTL or seconds <= own]
                healthy = {_address(one) for one in covered if one.is_serving and one.slot not in self._symptoms}
                dropped = healthy.intersection(before.get(caller, ())).difference(listing)
                if dropped and len(dropped) >= len(listing):
                    self.report("availability/dropped", f"{caller.name} drops {sorted(dropped)} after a partition")
            await asyncio.sleep(POLL_SECONDS)

    def on_exit(self, worker: Worker, culprit: object) -> None:
        self.operator.spawn(self._check_deregistered(_address(worker))).add_done_callback(asyncio.Task.result)

    async def _check_deregistered(self, address: str) -> None:
        await asyncio.sleep(NOTICE_SECONDS)
        for caller, listing in (await self._listings()).items():
            is_reused = any(_address(worker) == address for worker in self.fleet.running)
            if address in listing and not is_reused and not self.fleet.faults:
                self.report("promptness/stopped", f"{caller.name} still lists {address}")

    # the outcome

    async def check_outcome(self) -> None:
        await self.wait_for_fleet()
        await self.converge(self._differences, CONVERGE_SECONDS)

    async def _differences(self) -> dict[str, str]:
        found = {}
        healthy = [worker for worker in self.fleet.running if self._symptom(worker) is None]
        expected = {_address(one): (one.release.version, self._weights.get(one, 1)) for one in healthy}
        for worker, listing in (await self._listings()).items():
            problems = self.problems(worker)
            if listing != expected:
                found["convergence/instances"] = f"{worker.name} lists {listing} instead of {expected}"
            if worker in healthy and problems:
                found["false alarm/problem"] = f"{worker.name} has {problems}"
            if worker not in healthy and not problems:
                found["convergence/silent"] = f"the check of {worker.name} fails, and it has no problem"
            for instance in await worker.read(self._views[worker], "ejected"):
                # Allow for a delay, because a blocking service calls its listeners shortly after the removal.
                removed_at = self._removed_at.get((worker, instance.id), 0) - NOTICE_SECONDS
                if removed_at > self._failed_at.get((worker, instance.id), -math.inf):
                    found["ejection/returned"] = f"{worker.name} ejects {instance.id} for failures before its removal"
        return found
