"""Debounced and cancelled calls in the chaos campaign: what the ``Service`` processes do, and the checkers.

Each process debounces numbered versions under a key of its own. Their handler writes to the journal when it starts,
under its claim, and in its acknowledgement. It also enqueues exports and cancels them around their claims.

The workload is written once, as generators that yield each call: an async process awaits what they yield.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any

import recipes
from recipes import CancelResult, sync

if TYPE_CHECKING:
    from tests.campaigns.chaos.history import Write
    from tests.campaigns.chaos.service_worker import ServiceWorker

INDEX = "index"
EXPORT = "export"
"""The tasks, and the activities of their writes."""

DEBOUNCED = "debounced"
ACKNOWLEDGED = "acknowledged"
"""The events of an ``enqueue`` and of an export's ``ack`` that returned. The other events are results of ``cancel``."""

STEP_SECONDS = 0.1
EXPORT_SECONDS_MAX = 2.0
"""Longer than the proxy delays a cancellation."""

STATUS_POLLS_MAX = 20
FAILURE_RATE = 0.2

Steps = Generator[Any, Any, None]


class IndexLockedError(Exception):
    """A failure on purpose, so that retries compete with newer calls."""


def _run_blocking(steps: Steps) -> None:
    result = None
    with suppress(StopIteration):
        while True:
            result = steps.send(result)


async def _run_async(steps: Steps) -> None:
    result = None
    with suppress(StopIteration):
        while True:
            result = await steps.send(result)


class TaskCalls:
    """Declares both tasks on a worker's service."""

    def __init__(self, worker: ServiceWorker) -> None:
        self._worker = worker
        self._key = secrets.token_hex(4)
        self._versions = itertools.count(1)
        is_async = isinstance(worker.svc, recipes.Service)
        self._run = _run_async if is_async else _run_blocking
        self._sleep = asyncio.sleep if is_async else time.sleep
        self._index = self._declare(INDEX, self._indexing, is_async)
        self._export = self._declare(EXPORT, self._exporting, is_async)

    def _declare(self, name: str, steps: Callable[[Any, str], Steps], is_async: bool) -> Any:
        async def handle(job: recipes.Job, subject: str) -> None:
            await _run_async(steps(job, subject))

        def handle_blocking(job: sync.Job, subject: str) -> None:
            _run_blocking(steps(job, subject))

        svc = self._worker.svc
        declare = svc.task(name=f"{svc.name}.{name}", max_tries=1000, retry_delay=0, concurrency=2)
        return declare(handle if is_async else handle_blocking)

    def senders(self) -> list[tuple[Callable[[], Any], Callable[[object], Any]]]:
        """Return entries for the worker's cycle of producers."""
        return [
            (nullcontext, lambda _: self._run(self._debouncing())),
            (nullcontext, lambda _: self._run(self._cancelling())),
        ]

    def _note(self, event: str, subject: str) -> None:
        self._worker.note("task_calls", [event, subject])

    def _jitter(self) -> float:
        return self._worker.rng.uniform(0, 2 * STEP_SECONDS)

    def _debouncing(self) -> Steps:
        for _ in range(4):
            subject = f"{self._key}.{next(self._versions)}"
            yield self._index.options(debounce=self._key, delay=STEP_SECONDS).enqueue(subject)
            self._note(DEBOUNCED, subject)
            yield self._sleep(self._jitter())

    def _indexing(self, job: Any, subject: str) -> Steps:
        yield self._worker.svc.client.txn([job.guard()], self._worker.record(INDEX + "ing", subject, job))
        yield self._sleep(self._jitter())
        if self._worker.rng.random() < FAILURE_RATE:
            raise IndexLockedError(subject)
        yield job.ack(then=self._worker.record(INDEX, subject, job))

    def _cancelling(self) -> Steps:
        """Enqueue a call that is spared, one whose cancellation races with the claim, and two that get claimed."""
        yield self._export.enqueue(f"{EXPORT}-{secrets.token_hex(6)}")
        for polls in (0, STATUS_POLLS_MAX, STATUS_POLLS_MAX):
            subject = f"{EXPORT}-{secrets.token_hex(6)}"
            job_id = yield self._export.enqueue(subject)
            for _ in range(polls):
                status = yield self._export.status(job_id)
                if status is None or status.state != "queued":
                    break
                yield self._sleep(STEP_SECONDS / 5)
            result = yield self._export.cancel(job_id)
            self._note(result.value, subject)

    def _exporting(self, job: Any, subject: str) -> Steps:
        yield self._sleep(self._worker.rng.uniform(0, EXPORT_SECONDS_MAX))
        yield job.ack(then=self._worker.record(EXPORT, subject, job))
        self._note(ACKNOWLEDGED, subject)


def violations(writes: Sequence[Write], events: Sequence[Sequence[str]]) -> Iterator[str]:
    """Judge the journal by what the calls returned."""
    yield from _debounce(writes, {subject for event, subject in events if event == DEBOUNCED})
    times: Counter[str] = Counter()
    for write in writes:
        if write.activity == EXPORT:
            times[write.subject] += write.times
    for event, subject in events:
        expected = 0 if event in (CancelResult.REMOVED, CancelResult.INTERRUPTED) else 1
        if event != DEBOUNCED and times[subject] != expected:
            yield f"cancel: {subject} was reported as {event}, and acknowledged {times[subject]} times"


def _debounce(writes: Sequence[Write], confirmed: set[str]) -> Iterator[str]:
    """A key's runs do not overlap or go back to older arguments, and the last one has the latest.

    A call whose ``enqueue`` raised may take effect at any later time, so its version says nothing about the order.
    """
    by_key: defaultdict[str, list[Write]] = defaultdict(list)
    for write in sorted(writes, key=lambda write: write.revision):
        if write.activity.startswith(INDEX):
            by_key[_key(write.subject)].append(write)
    for key, key_writes in by_key.items():
        runs = [run for run, _ in itertools.groupby((write.subject, write.token) for write in key_writes)]
        yield from (f"debounce: another run was inside {run}" for run, count in Counter(runs).items() if count > 1)
        versions = [_version(subject) for subject, _ in runs if subject in confirmed]
        for earlier, later in itertools.pairwise(versions):
            if later < earlier:
                yield f"debounce: {key}.{later} ran after {key}.{earlier}"
    latest = {_key(subject): subject for subject in sorted(confirmed, key=_version)}
    for key, subject in latest.items():
        completed = [write.subject for write in by_key[key] if write.activity == INDEX]
        if not completed or (completed[-1] != subject and completed[-1] in confirmed):
            yield f"debounce: the latest call was {subject}, but the last runs were {completed[-3:]}"


def _key(subject: str) -> str:
    return subject.partition(".")[0]


def _version(subject: str) -> int:
    return int(subject.partition(".")[2])
