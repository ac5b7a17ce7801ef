"""The program that each simulated process runs: a service whose handlers record what they do."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import ref

import recipes
from tests.campaigns.engine_model.fleet import new_service
from tests.campaigns.engine_model.tasks.checker import PERIOD_SECONDS, RETRY_SECONDS, Checker
from tests.campaigns.engine_model.tasks.ledger import Attempt, Job, Ledger, Work
from tests.campaigns.engine_model.tasks.script import Lane, TaskScript
from tests.campaigns.engine_model.world import Process, current_thread

LOCK = "shared"

SHARDS = 2

_attempt: ContextVar[tuple[Attempt, Work]] = ContextVar("attempt")


class _Local:
    """Stands for a function's large local variable."""


class Application:
    """A script's service in one process.

    Args:
        crash: Ends the process; it takes the culprit.
        is_worker: Whether it runs handlers. Otherwise it only sends.

    Attributes:
        lanes: The handlers that it runs.
    """

    def __init__(
        self,
        script: TaskScript,
        process: Process,
        ledger: Ledger,
        checker: Checker,
        log: Callable[[str], None],
        crash: Callable[[object], None],
        *,
        is_worker: bool = True,
    ) -> None:
        self._process = process
        self._ledger = ledger
        self._checker = checker
        self._log = log
        self._crash = crash
        self.is_blocking = script.blocking and is_worker
        has_default_pool = any(lane.pool == "default" for lane in script.lanes)
        runs_all = not (script.splits_pools and is_worker) or process.name.startswith("w0.")
        self.lanes = [lane for lane in script.lanes if runs_all or lane.pool == "default"]
        self.service = new_service(
            is_blocking=self.is_blocking,
            workers=is_worker and (runs_all or has_default_pool),
            concurrency=script.concurrency,
            pools=None if runs_all else ["default"],
        )
        self.service.around(self._record)
        self.tasks = {lane.name: self._declare(lane) for lane in script.lanes}

    def _is_plain(self, lane: Lane) -> bool:
        return lane.plain or self.is_blocking

    def _declare(self, lane: Lane) -> Any:
        service = self.service
        function = self._function(lane)
        if lane.locked:
            function = service.locked(LOCK)(function)
        common = {"timeout": lane.timeout, "pool": lane.pool}
        if lane.kind == "cron":
            return service.cron(PERIOD_SECONDS, name=lane.name, retry=lane.retry, **common)(function)
        common |= {"concurrency": lane.concurrency, "max_tries": lane.max_tries, "retry_delay": RETRY_SECONDS}
        if lane.has_hook:
            common["on_dead_letter"] = lambda letter: self._on_dead_letter(lane, letter)
        if lane.kind == "subscription":
            service.topic(lane.name, shards=SHARDS)
            return service.subscribe(lane.name, **common)(function)
        return service.task(name=lane.name, prefetch=lane.prefetch, **common)(function)

    def _function(self, lane: Lane) -> Callable[..., object]:
        def plain(number: int) -> None:
            self._run_plain()

        def plain_periodic() -> None:
            self._run_plain()

        async def coroutine(number: int) -> None:
            await self._run_async()

        async def coroutine_periodic() -> None:
            await self._run_async()

        if lane.kind in ("cron", "schedule"):
            return plain_periodic if self._is_plain(lane) else coroutine_periodic
        return plain if self._is_plain(lane) else coroutine

    def _on_dead_letter(self, lane: Lane, letter: Any) -> None:
        ledger = self._ledger
        is_message = lane.kind == "subscription"
        job = ledger.message(lane, int(letter.message.value)) if is_message else ledger.job(lane, letter.id)
        self._log(f"on_dead_letter is called for {job}")
        job.history.has_called_hook = True

    def _record(self, call: recipes.HandlerCall) -> Iterator[None]:
        if call.kind == "dead_letter":
            yield
            return
        job, work = self._identify(call)
        now = self._process.world.now
        # Add one for a subscription, because a delivery's `tries` counts only the earlier attempts.
        tries = call.context.tries + (job.lane.kind == "subscription")
        attempt = Attempt(job, job.history, self._process, tries, now, job.suspicion, self._is_plain(job.lane))
        _attempt.set((attempt, work))
        self._checker.enter(attempt)
        if job.lane.locked:
            self._log(f"{attempt} waits for its lock")
        try:
            yield
        finally:
            self._checker.leave(attempt)

    def _identify(self, call: recipes.HandlerCall) -> tuple[Job, Work]:
        ledger = self._ledger
        lane = ledger.lanes[call.name]
        if lane.kind == "cron":
            is_first_time = ledger.first_times.setdefault(lane.name, call.context.time) == call.context.time
            return ledger.job(lane, ""), Work(lane.seconds, lane.outcome if is_first_time else "ok")
        if lane.kind == "schedule":
            return ledger.job(lane, call.context.id), Work(lane.seconds)
        number = call.arguments["number"]
        job = ledger.job(lane, call.context.id) if lane.kind == "task" else ledger.message(lane, number)
        return job, ledger.work[number]

    def _run_plain(self) -> None:
        attempt, work = _attempt.get()
        with self._running(attempt, work, _Local()):
            current_thread().block(work.seconds)
            if work.outcome == "poison":
                self._crash(attempt.history)
                current_thread().block(None)

    async def _run_async(self) -> None:
        attempt, work = _attempt.get()
        with self._running(attempt, work, _Local()):
            try:
                await asyncio.sleep(work.seconds)
            except asyncio.CancelledError:
                await asyncio.sleep(attempt.job.lane.cleanup)
                raise
            if work.outcome == "poison":
                self._crash(attempt.history)
                await asyncio.sleep(0)

    @contextmanager
    def _running(self, attempt: Attempt, work: Work, local: _Local) -> Iterator[None]:
        attempt.local = ref(local)
        self._log(f"{attempt} begins")
        self._checker.begin(attempt)
        try:
            yield
            if work.outcome == "raise" or (work.outcome == "raise once" and attempt.history.begun == 1):
                raise ValueError("as the script says")
        except BaseException as error:
            self._log(f"{attempt} ends with {type(error).__name__}")
            raise
        else:
            self._log(f"{attempt} returns")
            attempt.history.succeeded += 1
            if attempt.job.lane.kind == "subscription" and self._process.world.now < attempt.deadline:
                self._ledger.finish_message(attempt.job)
        finally:
            attempt.is_running = False
