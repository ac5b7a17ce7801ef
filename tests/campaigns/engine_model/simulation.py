"""Plays one script: starts a fleet, takes the steps as an operator would, and collects the violations."""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import ClassVar

from recipes.errors import ClientError, SessionLostError
from tests.campaigns.engine_model import seams
from tests.campaigns.engine_model.fleet import Fleet, Program, Worker
from tests.campaigns.engine_model.follower import NOTICE_SECONDS
from tests.campaigns.engine_model.request_faults import Change, RequestFaults
from tests.campaigns.engine_model.script import (
    ClockStep,
    CutOff,
    Deploy,
    Drain,
    Kill,
    Outage,
    RequestFault,
    Script,
    Step,
    with_request_faults,
)
from tests.campaigns.engine_model.world import LivelockError, Process, World

START_AT = 0.5
"""When the first step is taken."""

POLL_SECONDS = 0.25

STOP_SECONDS = 15.0
"""How long a service may take to stop."""


@dataclass(frozen=True)
class Violation:
    """A broken rule. Its name starts with the property's."""

    rule: str
    at: float
    detail: str

    def __str__(self) -> str:
        return f"{self.rule}: at {self.at:.2f} s, {self.detail}"


@dataclass(frozen=True)
class Result:
    """The outcome of a run.

    Attributes:
        violations: The first violation of each rule.
        events: How many things happened.
        digest: A checksum of all that happened, and when.
    """

    violations: list[Violation]
    events: int
    seconds: float
    digest: int


class _LogHandler(logging.Handler):
    def __init__(self, receive: Callable[[logging.LogRecord], None]) -> None:
        super().__init__()
        self._receive = receive

    def emit(self, record: logging.LogRecord) -> None:
        self._receive(record)


class Simulation(Program):
    """One run, and the base class of the scenarios. ``seams.install`` must have been called.

    Args:
        trace: Gets a line for each thing that happens.

    Attributes:
        generate: Returns a seed's script, without request faults.
        episode: Returns the steps that a request fault precedes; see ``with_request_faults``.
        warm_up: A script that makes the library load what it imports on first use.
        extra_slots: How many processes the fleet has besides the script's workers.
        outages_reach_operator: Whether an outage of every process includes the one that takes the steps.
    """

    generate: ClassVar[Callable[[int], Script]]
    episode: ClassVar[Callable[[Random, Script, float], list[Step]]]
    warm_up: ClassVar[Script]
    extra_slots = 0
    outages_reach_operator = False

    def __init__(self, script: Script, trace: Callable[[str], None] | None) -> None:
        self.script = script
        self.world = World(script.seed)
        self.network = seams.enter(self.world)
        self.operator = Process(self.world, "operator")
        size = script.workers + self.extra_slots
        self.fleet = Fleet(self, script, size, self.network, self.operator, self.log)
        if any(isinstance(step, RequestFault) for step in script.steps):
            self._request_faults = RequestFaults(self.network, self.fleet, self.log, self._check_late_write)
        if any(isinstance(step, CutOff) for step in script.steps):
            self._follower = self.network.add_follower()
        self._trace = trace
        self._violations: dict[str, Violation] = {}
        self._events = 0
        self._digest = 0

    @classmethod
    def script_of(cls, seed: int) -> Script:
        """Return a seed's whole script."""
        return with_request_faults(cls.generate(seed), cls.episode)

    def run(self) -> Result:
        logging.root.handlers = [_LogHandler(self.on_warning)]
        logging.root.setLevel(logging.WARNING)
        try:
            self.world.run(self.operator.spawn(self._play()))
        except LivelockError as error:
            self.report("progress/livelock", str(error))
        for error in self.world.errors:
            self.report("rest/errors", error)
        return Result(list(self._violations.values()), self._events, self.world.now, self._digest)

    async def _play(self) -> None:
        await self.set_up()
        self.fleet.start()
        await asyncio.gather(*map(self._take_on_time, self.script.steps))
        await self.check_outcome()
        self.fleet.stop()
        if await self.wait_until(lambda: all(worker.has_stopped for worker in self.fleet.running), STOP_SECONDS):
            await self.check_stopped()
        else:
            self.report("rest/stop", "a worker does not stop")

    async def _take_on_time(self, step: Step) -> None:
        await asyncio.sleep(START_AT + step.at - self.world.now)
        self.log(repr(step))
        await self.take(step)

    def _check_late_write(self, worker: Worker, changes: list[Change]) -> None:
        if forbidden := self.reserved_for_owners(changes):
            self.report("ownership/late write", f"{worker.name} has lost its leases, but writes {forbidden}")

    # A scenario overrides the following methods, in addition to those of `Program`.

    async def set_up(self) -> None:
        """Prepare the store and the operator, before the fleet starts."""

    async def take(self, step: Step) -> None:
        """Take a step. Steps may overlap."""
        fleet = self.fleet
        match step:
            case Kill():
                fleet.kill(fleet.worker(step.worker))
            case Drain():
                fleet.drain(fleet.worker(step.worker))
            case Deploy():
                await fleet.deploy(step)
            case Outage():
                everyone = [self.operator, *fleet.running] if self.outages_reach_operator else fleet.running
                for process in everyone if step.worker is None else [fleet.worker(step.worker)]:
                    fleet.cut(process, step.seconds, resets=step.resets)
            case CutOff():
                fleet.note_failover(NOTICE_SECONDS)
                self.network.member.spawn(self._follower.cut_off(step.seconds)).add_done_callback(asyncio.Task.result)
            case RequestFault():
                await self._request_faults.take(step)
            case ClockStep():
                fleet.set_clock(step.worker, step.offset)
                await asyncio.sleep(step.seconds)
                fleet.set_clock(step.worker, 0)
            case _:
                raise TypeError(f"{step} is not a step of this scenario")

    def reserved_for_owners(self, changes: list[Change]) -> list[Change]:
        """Return the changes of one txn that a process may make only while it has its leases."""
        return []

    async def check_outcome(self) -> None:
        """Check what must hold some time after the last step."""
        raise NotImplementedError

    async def check_stopped(self) -> None:
        """Check what must hold when the services have stopped."""

    def on_warning(self, record: logging.LogRecord) -> None:
        """Receive the library's log. A handler loop that fails is a bug, even though it is restarted."""
        error = record.exc_info[1] if record.exc_info else None
        if error is not None and "restarting" in record.getMessage():
            self.report("progress/error", f"{record.getMessage()}: {error!r}")
        self._print(f"log: {record.getMessage()}")

    # The following methods are helpers for scenarios.

    def report(self, rule: str, detail: str) -> None:
        if rule not in self._violations:
            self._violations[rule] = Violation(rule, self.world.now, detail)
            self.log(f"VIOLATION {rule}: {detail}")

    def log(self, text: str) -> None:
        self._events += 1
        self._digest = zlib.crc32(f"{self.world.now} {text}".encode(), self._digest)
        self._print(text)

    def _print(self, text: str) -> None:
        if self._trace is not None:
            self._trace(f"{self.world.now:8.3f} {self.world.process.name:<8} {text}")

    async def succeeds(self, request: Awaitable[object]) -> bool:
        """Return whether a request succeeded. Only an outage may make it fail."""
        began_at = self.world.now
        try:
            await request
        except (ClientError, SessionLostError) as error:
            self.log(f"the request fails with {type(error).__name__}")
            if not self.fleet.had_fault(self.world.process, began_at):
                self.report("progress/request", f"a request fails without an outage: {error!r}")
            return False
        return True

    async def wait_until(self, condition: Callable[[], object], seconds: float) -> bool:
        """Return whether a condition became true in time."""
        deadline = self.world.now + seconds
        while not condition():
            if self.world.now > deadline:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    async def wait_for_fleet(self) -> None:
        """Wait until the faults are over, and each slot has a worker of the latest release."""
        await asyncio.sleep(self.fleet.calm_at - self.world.now)
        if not await self.wait_until(lambda: self.fleet.is_complete, STOP_SECONDS):
            self.report("progress/fleet", "a worker does not start or stop")

    async def converge(self, differences: Callable[[], Awaitable[dict[str, str]]], seconds: float) -> None:
        """Require a state to be reached within a bound, and to be there still a second later.

        Args:
            differences: Returns what is not yet as it should be, by rule.
        """
        deadline = self.world.now + seconds
        was_right = False
        while (found := await differences()) or not was_right:
            if found and self.world.now > deadline:
                break
            was_right = not found
            await asyncio.sleep(1)
        for rule, detail in found.items():
            self.report(rule, detail)

    def problems(self, worker: Worker) -> dict[str, str]:
        """Return the causes of a worker's problems, by kind."""
        return {problem.kind: problem.cause for problem in worker.service.health().problems}
