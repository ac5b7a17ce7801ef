"""Locks and leaders, through deploys that change a limit, resignations, and functions that ignore cancellation.

- Exclusion: the holders never exceed the largest limit that a running process declares.
- One leader: no two terms are valid at a time, their fencing tokens rise, and a deposed leader that runs is a problem.
- Ownership: a former holder's guarded write changes nothing, and the keys of a term's session end with the term.
- Convergence: every call finishes, the latest limit applies, there is a leader, and every worker is a candidate.
- No false alarm: a healthy fleet has no problems.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any, Literal

from recipes import HeldLock, Leadership, Put
from recipes.errors import RecipeError
from tests.campaigns.engine_model.fleet import SERVICE, Worker, new_service
from tests.campaigns.engine_model.request_faults import Change
from tests.campaigns.engine_model.script import Deploy, Drain, Kill, Outage, Record, Script, Step, random_script, record
from tests.campaigns.engine_model.simulation import POLL_SECONDS, Simulation
from tests.campaigns.engine_model.world import current_thread

LOCK = "exports"
ROLE = "planner"

CANDIDATES = f"leaders/{SERVICE}/{ROLE}/"

GUARDED = "guarded"
"""The key that holders and leaders write."""

TERM_KEYS = "terms/"
"""Where each leader attaches a key to its session, named after its fencing token."""

LONG_SECONDS = 12.0
"""Long enough for a waiter to read the queue again although no holder has left."""

FINISH_SECONDS = 180.0
"""More than the calls of the longest script need, one after the other."""

CONVERGE_SECONDS = 40.0
"""More than the longest backoff before a new campaign."""

NOTICE_SECONDS = 7.0
"""How long a deposed leader may run before that is a problem."""

Ending = Literal["resign", "raise", "delete"]


@record
class Release(Record):
    """What the service declares.

    Attributes:
        plain: Whether its functions are plain.
        overrun: How long the leader's function runs on after its term, in spite of cancellations.
    """

    limit: int = 1
    plain: bool = False
    overrun: float = 0


@record
class Call(Step):
    """Call the locked function ``count`` times, in each serving worker in turn."""

    count: int = 1
    every: float = 0
    seconds: float = 1


@record
class EndTerm(Step):
    """The leader resigns or raises an exception, or an operator deletes its key."""

    ending: Ending = "resign"


class Write(Step):
    """Each holder and each leader makes a guarded write, and each leader also proclaims."""


def generate(seed: int) -> Script:
    occasional = [EndTerm, EndTerm, EndTerm, Deploy, Drain, Kill, Outage]
    return random_script(seed, _release, _step, usual=[Call, Call, Deploy], occasional=occasional)


def episode(rng: Random, script: Script, at: float) -> list[Step]:
    """Return calls that must wait, guarded writes, the end of a term that has written, or nothing."""
    calls = [_step(rng, Call, at)]
    long_wait = [Call(at, 3, seconds=LONG_SECONDS), Call(at + 0.1)]
    writes = [Call(at), Write(at + 0.1)]
    term = [Write(at), _step(rng, EndTerm, at + 0.3)]
    return rng.choice([[], calls, long_wait, writes, term])


def _release(rng: Random, previous: Release | None) -> Release:
    release = previous or Release(plain=rng.random() < 0.3, overrun=rng.choice([0, 0, 0.5, 9]))
    return replace(release, limit=rng.choice([1, 1, 2, 3]))


def _step(rng: Random, kind: type[Step], at: float) -> Step:
    pick = rng.choice
    if kind is Call:
        return Call(at, pick([1, 4, 6]), pick([0, 0, 0.1, 0.5]), pick([0.01, 0.3, 1, 3]))
    return EndTerm(at, pick(["resign", "resign", "raise", "delete"]))


@dataclass(eq=False)
class _Term:
    """A call of the leader's function. ``ending`` is what the script has asked for."""

    worker: Worker
    leadership: Any
    ending: Ending | None = None
    revoked_at: float = math.inf

    @property
    def is_valid(self) -> bool:
        """A leader cannot know immediately that its key was deleted."""
        return self.worker.is_alive and self.ending != "delete" and not self.leadership.lost.is_set()


class Locks(Simulation):
    """Each worker calls a locked function, and is a candidate in an election."""

    generate = staticmethod(generate)
    episode = staticmethod(episode)
    warm_up = Script(0, Release(limit=2), (Call(0, 3), EndTerm(0, "raise")))

    def __init__(self, script: Script, trace: Callable[[str], None] | None) -> None:
        super().__init__(script, trace)
        self._is_plain = script.blocking or script.release.plain
        self._functions: dict[Worker, Callable[[float], Any]] = {}
        self._calls: list[asyncio.Task[None]] = []
        self._holders: dict[HeldLock, Worker] = {}
        self._most_holders = 0
        self._terms: list[_Term] = []
        self._last_token = 0

    def declare(self, worker: Worker) -> Any:
        service = new_service(is_blocking=self.script.blocking)
        self._functions[worker] = service.locked(LOCK, limit=worker.release.limit)(self._locked_function(worker))
        service.leader(ROLE)(self._leader_function(worker))
        return service

    # the lock

    def _locked_function(self, worker: Worker) -> Callable[..., object]:
        def plain(held: HeldLock, seconds: float) -> None:
            with self._holding(worker, held):
                current_thread().block(seconds)

        async def coroutine(held: HeldLock, seconds: float) -> None:
            with self._holding(worker, held):
                await asyncio.sleep(seconds)

        return plain if self._is_plain else coroutine

    @contextmanager
    def _holding(self, worker: Worker, held: HeldLock) -> Iterator[None]:
        self.log(f"holds the lock with token {held.fencing_token} and limit {worker.release.limit}")
        self._holders[held] = worker
        holders = [owner.name for one, owner in self._holders.items() if owner.is_alive and not one.lost.is_set()]
        self._most_holders = max(self._most_holders, len(holders))
        if len(holders) > (limit := max(one.release.limit for one in self.fleet.running)):
            self.report("exclusion/holders", f"{holders} hold a lock whose largest limit is {limit}")
        try:
            yield
        finally:
            self.log(f"leaves the lock with token {held.fencing_token}")
            del self._holders[held]

    async def _call(self, worker: Worker, seconds: float) -> None:
        call = partial(self._functions[worker], seconds)
        try:
            await self.succeeds(worker.on_thread(call) if self._is_plain else call())
        except RecipeError as error:
            self.report("convergence/call", f"a call in {worker.name} fails with {error!r}")

    # the leader

    def _leader_function(self, worker: Worker) -> Callable[..., object]:
        def plain(leadership: Leadership) -> None:
            with self._leading(worker, leadership) as term:
                while self._keeps_running(term):
                    if term.ending == "resign":
                        leadership.resign()
                    current_thread().block(POLL_SECONDS)

        async def coroutine(leadership: Leadership) -> None:
            with self._leading(worker, leadership) as term:
                while self._keeps_running(term):
                    try:
                        if term.ending == "resign":
                            await leadership.resign()
                        await asyncio.sleep(POLL_SECONDS)
                    except asyncio.CancelledError:
                        if not worker.release.overrun:
                            raise

        return plain if self._is_plain else coroutine

    @contextmanager
    def _leading(self, worker: Worker, leadership: Leadership) -> Iterator[_Term]:
        self.log(f"leads with token {leadership.fencing_token}")
        term = _Term(worker, leadership)
        if any(other.worker is worker for other in self._terms):
            self.report("one leader/twice", f"{worker.name} runs its function twice")
        if term.is_valid:
            if others := self._leaders():
                self.report("one leader/overlap", f"{worker.name} leads beside {others[0].worker.name}")
            if leadership.fencing_token <= self._last_token:
                self.report("one leader/token", f"the token of {worker.name} is not above {self._last_token}")
            self._last_token = leadership.fencing_token
        self._terms.append(term)
        try:
            yield term
        finally:
            self.log("the leader's function ends")
            self._terms.remove(term)

    def _keeps_running(self, term: _Term) -> bool:
        worker = term.worker
        if term.ending == "raise":
            raise ValueError("as the script says")
        if term.leadership.revoked.is_set():
            term.revoked_at = min(term.revoked_at, self.world.now)
        if term.leadership.lost.is_set() and worker.service.is_leader(ROLE):
            self.report("one leader/is_leader", f"is_leader is true in {worker.name} after its term")
        overrun = self.world.now - term.revoked_at
        if overrun > NOTICE_SECONDS and worker.is_serving and not self.problems(worker):
            self.report("one leader/silent", f"{worker.name} runs on after its term, and has no problem")
        return overrun < worker.release.overrun

    def _leaders(self) -> list[_Term]:
        return [term for term in self._terms if term.is_valid]

    # the steps

    async def set_up(self) -> None:
        self._client = new_service("operator").client

    async def take(self, step: Step) -> None:
        match step:
            case Call():
                for _ in range(step.count):
                    if serving := [worker for worker in self.fleet.running if worker.is_serving]:
                        worker = serving[len(self._calls) % len(serving)]
                        self._calls.append(asyncio.create_task(worker.run(self._call(worker, step.seconds))))
                    await asyncio.sleep(step.every)
            case EndTerm():
                for term in self._leaders():
                    term.ending = step.ending
                    if step.ending == "delete":
                        await self._client.delete(term.leadership.key)
            case Write():
                writes = [worker.run(self._write(worker, held)) for held, worker in self._holders.items()]
                writes += [term.worker.run(self._write_as_leader(term)) for term in self._terms]
                await asyncio.gather(*writes)
            case _:
                await super().take(step)

    async def _write(self, worker: Worker, held: HeldLock | Leadership, *more: Put) -> None:
        if worker.is_serving:
            with suppress(RecipeError):
                puts = [Put(GUARDED, str(held.fencing_token)), *more]
                await worker.call(partial(worker.service.client.txn, when=[held.guard()], then=puts))

    async def _write_as_leader(self, term: _Term) -> None:
        worker = term.worker
        leadership = term.leadership
        with suppress(RecipeError):
            attached = Put(f"{TERM_KEYS}{leadership.fencing_token}", "", lease=leadership.session.lease_id)
            await self._write(worker, leadership, attached)
            proclaim = partial(leadership.proclaim, worker.name)
            await (worker.on_thread(proclaim) if self._is_plain else proclaim())

    def reserved_for_owners(self, changes: list[Change]) -> list[Change]:
        return [change for change in changes if change.is_put and change.key.startswith((GUARDED, CANDIDATES))]

    # the outcome

    async def check_outcome(self) -> None:
        await self.wait_for_fleet()
        await self._finish_calls()
        await self.converge(self._differences, CONVERGE_SECONDS)
        limit = self.fleet.release.limit
        self._most_holders = 0
        await self.take(Call(0, limit + 1, seconds=0.5))
        await self._finish_calls()
        if self._most_holders != limit:
            self.report("convergence/limit", f"the lock admits {self._most_holders} holders instead of {limit}")

    async def _finish_calls(self) -> None:
        if await self.wait_until(lambda: all(call.done() for call in self._calls), FINISH_SECONDS):
            await asyncio.gather(*self._calls)
        else:
            self.report("convergence/wait", "a call never gets the lock")

    async def _differences(self) -> dict[str, str]:
        found = {}
        running = self.fleet.running
        candidates = await self._client.range(CANDIDATES, prefix=True, count_only=True)
        if candidates.count != len(running):
            found["convergence/candidates"] = f"{len(running)} workers have {candidates.count} candidacies"
        if any(item.lease_id for item in await self._client.range(LOCK, prefix=True)):
            found["convergence/released"] = "the lock has a holder, although no call runs"
        current = {f"{TERM_KEYS}{term.leadership.fencing_token}" for term in self._leaders()}
        if left := {item.key for item in await self._client.range(TERM_KEYS, prefix=True)} - current:
            found["ownership/term"] = f"{sorted(left)} have outlasted their terms"
        leaders = [term.worker for term in self._leaders()]
        if len(leaders) != 1:
            found["convergence/leader"] = f"there are {len(leaders)} leaders"
        for worker in running:
            if worker.service.is_leader(ROLE) != (worker in leaders):
                found["one leader/is_leader"] = f"is_leader is wrong in {worker.name}"
            if problems := self.problems(worker):
                found["false alarm/problem"] = f"{worker.name} has {problems}"
        return found
