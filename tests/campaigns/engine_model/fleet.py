"""The worker processes of a service, and what an orchestrator or a fault does to them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from inspect import isawaitable
from typing import Any

import recipes
import recipes.sync
from kvserver.errors import Code
from recipes.errors import ClientError, ConfigInvalidError, is_transient
from tests.campaigns.engine_model import seams
from tests.campaigns.engine_model.network import HOST, Network
from tests.campaigns.engine_model.script import Deploy, Script
from tests.campaigns.engine_model.world import Process, SimulatedThread, World

SERVICE = "model"
ENDPOINT = f"{HOST}:2379"
TTL = 4
DRAIN_SECONDS = 1.0

RESTART_SECONDS = 0.5


def new_service(name: str = SERVICE, *, is_blocking: bool = False, **options: Any) -> Any:
    create = recipes.sync.Service if is_blocking else recipes.Service
    return create(name, endpoints=seams.endpoints(), ttl=TTL, drain=DRAIN_SECONDS, **options)


class Worker(Process):
    """A process that runs one release of the service.

    Attributes:
        slot: Its place in the fleet, which its successor inherits.
        drained_at: When its drain period ends.
    """

    uses_follower = True

    def __init__(self, world: World, slot: int, life: int, release: Any, *, is_blocking: bool) -> None:
        super().__init__(world, f"w{slot}.{life}")
        self.slot = slot
        self.release = release
        self.is_blocking = is_blocking
        self.service: Any = None
        self.has_started = False
        self.has_stopped = False
        self.stop_request = asyncio.Event()
        self.created_at = world.now
        self.drained_at = math.inf
        self.ended_at = math.inf

    @property
    def is_serving(self) -> bool:
        return self.is_alive and self.has_started and not self.stop_request.is_set()

    async def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine in this process for another one. Return None if this process ends first."""
        if not self.is_alive:
            work.close()
            return None
        done = asyncio.Event()
        self.at_exit.append(done.set)
        task = self.spawn(work)
        task.add_done_callback(lambda _: done.set())
        await done.wait()
        return task.result() if task.done() else None

    async def read(self, owner: object, name: str) -> Any:
        """Read a property in this process for another one, like :meth:`run`."""
        return await self.run(self.call(lambda: getattr(owner, name)))

    async def call(self, function: Callable[[], Any]) -> Any:
        """Call the library as this process's program would: on a thread if it is blocking, and otherwise awaited."""
        if self.is_blocking:
            return await self.on_thread(function)
        result = function()
        return await result if isawaitable(result) else result

    async def on_thread(self, function: Callable[[], Any]) -> Any:
        outcome: Future[Any] = Future()

        def run() -> None:
            try:
                outcome.set_result(function())
            except Exception as error:
                outcome.set_exception(error)

        SimulatedThread(self, run, "main")
        return await asyncio.wrap_future(outcome)


class Program:
    """What a fleet runs. It may follow the fleet's events."""

    def declare(self, worker: Worker) -> Any:
        """Return the service of a new worker."""
        raise NotImplementedError

    def on_started(self, worker: Worker) -> None:
        """Called when a worker's service has started."""

    def on_invalid_settings(self, worker: Worker, error: ConfigInvalidError) -> None:
        """Called when a worker's service rejects the stored settings and fails to start, before its restart."""
        raise error

    def on_drain(self, worker: Worker) -> None:
        """Called when a worker is asked to stop."""

    def on_exit(self, worker: Worker, culprit: object) -> None:
        """Called before a worker exits, gracefully or not."""

    def on_outage(self, process: Process, seconds: float) -> None:
        """Called before a process, or some of its requests or watches, is cut off from the store."""

    def on_clock_step(self) -> None:
        """A wall clock is about to change."""


class Fleet:
    """Keeps one worker in each slot.

    Attributes:
        workers: Every worker so far, oldest first.
        release: That of the latest deploy.
        faults: The process that each fault has hit, or None for all, and when its effects begin and end.
    """

    def __init__(
        self,
        program: Program,
        script: Script,
        size: int,
        network: Network,
        operator: Process,
        log: Callable[[str], None],
    ) -> None:
        self.workers: list[Worker] = []
        self.release = script.release
        self._is_blocking = script.blocking
        self._program = program
        self._size = size
        self._world = network.world
        self._network = network
        self._operator = operator
        self._log = log
        self._slots: dict[int, Worker] = {}
        self._releases = [script.release] * size
        self._down_until = [0.0] * size
        self._latest_deploy: Deploy | None = None
        self.faults: list[tuple[Process | None, float, float]] = []
        self._clock_offsets: dict[int | None, float] = {}
        self._is_ending = False

    def worker(self, number: int) -> Worker:
        """Return a slot's newest worker. Any number names a slot, so that a script survives shrinking."""
        return self._slots[number % self._size]

    @property
    def running(self) -> list[Worker]:
        return [worker for worker in self.workers if worker.is_alive]

    @property
    def is_complete(self) -> bool:
        """Whether no worker is starting, stopping or missing."""
        return len(self.running) == self._size and all(worker.is_serving for worker in self._slots.values())

    # the orchestrator

    def start(self) -> None:
        for slot in range(self._size):
            self._start(slot)

    def stop(self) -> None:
        """Stop the services. Their processes stay, to be inspected."""
        self._is_ending = True
        for worker in self.running:
            self.drain(worker)

    def drain(self, worker: Worker, down_seconds: float = 0) -> None:
        """Stop a worker gracefully, and leave its slot empty for a while."""
        self._down_until[worker.slot] = max(self._down_until[worker.slot], self._world.now + down_seconds)
        self._program.on_drain(worker)
        worker.drained_at = min(worker.drained_at, self._world.now + DRAIN_SECONDS)
        worker.stop_request.set()

    async def deploy(self, step: Deploy) -> None:
        self._latest_deploy = step
        self.release = step.release
        for number in range(step.first, step.first + self._size):
            if self._latest_deploy is not step:
                return
            old = self.worker(number)
            self._releases[old.slot] = step.release
            if step.surge and old.is_serving:
                self._start(old.slot)
                await asyncio.sleep(RESTART_SECONDS)
            self.drain(old)
            await asyncio.sleep(step.every)

    def _start(self, slot: int) -> None:
        if self._is_ending:
            return
        life = sum(worker.slot == slot for worker in self.workers)
        worker = Worker(self._world, slot, life, self._releases[slot], is_blocking=self._is_blocking)
        self.workers.append(worker)
        self._slots[slot] = worker
        self._apply_clock_offsets()
        worker.spawn(self._serve(worker)).add_done_callback(asyncio.Task.result)

    async def _serve(self, worker: Worker) -> None:
        worker.service = await worker.call(lambda: self._program.declare(worker))
        self._log("starts")
        try:
            await worker.call(worker.service.start)
        except ClientError as error:
            may_be_fault = error.code == Code.PERMISSION_DENIED or is_transient(error)
            if not may_be_fault or not self.had_fault(worker, worker.created_at):
                raise
            self._end(worker, None)
            return
        except ConfigInvalidError as error:
            self._program.on_invalid_settings(worker, error)
            self._end(worker, None)
            return
        worker.has_started = True
        self._program.on_started(worker)
        await worker.stop_request.wait()
        await worker.call(worker.service.stop)
        worker.has_stopped = True
        self._log("has stopped")
        if not self._is_ending:
            self._end(worker, None)

    def _end(self, worker: Worker, culprit: object) -> None:
        self._log(f"{worker.name} ends")
        self._program.on_exit(worker, culprit)
        worker.ended_at = self._world.now
        worker.exit()
        if self._slots[worker.slot] is worker:
            restart_at = max(self._world.now + RESTART_SECONDS, self._down_until[worker.slot])
            self._operator.loop.call_at(restart_at, self._start, worker.slot)

    # faults

    def kill(self, worker: Worker, culprit: object = None) -> None:
        """End a process. Others may wait for it until its lease expires."""
        if worker.is_alive:
            self._note_fault(worker, TTL + 1)
            self._end(worker, culprit)

    def cut(self, process: Process, seconds: float, *, resets: bool) -> None:
        self.note_disturbance(process, seconds)
        self._network.cut(process, seconds, resets=resets)

    def note_disturbance(self, process: Process, seconds: float) -> None:
        """Expect the requests or watches of a process to fail or stall for a while."""
        self._program.on_outage(process, seconds)
        self.note_outage(process, seconds)

    def note_failover(self, seconds: float) -> None:
        """Expect every worker to be without a server for a while, including those that start meanwhile."""
        for worker in self.running:
            self._program.on_outage(worker, seconds)
        self.note_outage(None, seconds)

    def note_outage(self, process: Process | None, seconds: float) -> None:
        """Clients back off for about as long as they have failed, and leases may have to expire."""
        self._note_fault(process, 2 * seconds + TTL + 1)

    def _note_fault(self, process: Process | None, seconds: float) -> None:
        self.faults.append((process, self._world.now, self._world.now + seconds))

    @property
    def calm_at(self) -> float:
        """When the effects of the kills and outages so far are over."""
        return max((end for _, _, end in self.faults), default=0.0)

    def had_fault(self, process: Process | None, since: float, until: float = math.inf) -> bool:
        """Return whether a kill or an outage affected a process, or with None any process, in an interval."""
        hits = [hit for hit, start, end in self.faults if start <= until and since <= end]
        return any(hit is None or process in (None, hit) for hit in hits)

    def set_clock(self, number: int | None, offset: float) -> None:
        """Set one slot's wall clock wrong, or with None every clock."""
        self._program.on_clock_step()
        self._clock_offsets[None if number is None else number % self._size] = offset
        self._apply_clock_offsets()

    def _apply_clock_offsets(self) -> None:
        common = self._clock_offsets.get(None, 0)
        self._operator.clock_offset = common
        self._network.member.clock_offset = common
        for worker in self.running:
            worker.clock_offset = common + self._clock_offsets.get(worker.slot, 0)
