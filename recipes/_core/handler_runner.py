"""Runs the handlers of jobs, messages and cron runs concurrently, and drains them on shutdown.

Each job has its own task (:func:`handle_one`), so a failure ends only that job. When its loop is cancelled, no new job
is received, and those in flight are drained (:func:`drain_jobs`). Every recipe that settles jobs uses these two.

Only the loop that receives the jobs varies. :func:`handle` takes them from an iterator, for cron jobs and ``kvctl``. A
queue's worker has its own loop, since it claims for all free slots in one txn. A consumer group has one, since it must
take a slot before a message, and withdraw from the group before it drains.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from typing import Any, Protocol, TypeVar

from recipes._base.arguments import duration, whole_number
from recipes._base.callables import DRAINED, cancel_handler, is_cancelled_by_recipe, self_cancellation_error
from recipes._base.loggers import get_logger
from recipes._core.telemetry import Attempt
from recipes.errors import SessionLostError

logger = get_logger("recipes._parts.handling")


class Handled(AbstractAsyncContextManager[Any], Protocol):
    """A job, a delivery or a cron run: leaving its context settles it."""

    _attempt: Attempt


J = TypeVar("J", bound=Handled)


class Stoppable:
    """Runs loops that :meth:`stop` ends gracefully, without raising CancelledError."""

    def __init__(self) -> None:
        self._stopped: dict[asyncio.Task[Any], bool] = {}
        self._stop_next = False

    async def run(self, loop: Coroutine[Any, Any, None]) -> None:
        """Run a loop until it ends, or until :meth:`stop`, which cancels it."""
        if self._stop_next:
            loop.close()
            try:
                await asyncio.sleep(0)  # the stop also applies to loops started together with this one
            finally:
                self._stop_next = False
            logger.info("run() returns immediately: stop() was already called")
            return
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        cancelling = task.cancelling()
        self._stopped[task] = False
        try:
            await loop
        except asyncio.CancelledError:
            if not self._stopped[task] or task.uncancel() > cancelling:
                raise
        finally:
            del self._stopped[task]

    def stop(self) -> None:
        """Stop the running loops. If there are none, stop the next one, since a signal may arrive just before it
        starts.
        """
        self._stop_next = not self._stopped
        for task, stopped in self._stopped.items():
            if not stopped:
                self._stopped[task] = True
                task.cancel()


async def handle(
    jobs: AsyncIterator[J],
    handler: Callable[[J], Awaitable[None]],
    *,
    concurrency: int,
    drain: float | timedelta,
    isolation: Callable[[J], float] = lambda _: 0,
) -> None:
    """Run ``handler(job)`` for each job until cancelled or until ``jobs`` is exhausted.

    Args:
        jobs: The job source. Each job is a context manager that is entered around its handler.
        handler: Handles one job; the user's function is wrapped in a :class:`~recipes._base.callables.Handler`.
        concurrency: The maximum number of concurrent handlers.
        drain: Seconds to wait for running handlers on shutdown before cancelling them. A second cancellation cancels
            them immediately.
        isolation: For a job that must run alone, returns how long it waits for other jobs, and they for it.

    Raises:
        Exception: any error from receiving the next job.
    """
    whole_number("concurrency", concurrency)
    drain = duration("drain", drain, zero=True)
    running: dict[asyncio.Task[None], J] = {}
    is_stopping = cancellation_check()
    try:
        async for job in jobs:
            if (alone := isolation(job)) and running:
                try:
                    await asyncio.wait(running, timeout=alone)
                except asyncio.CancelledError:
                    async with job:  # requeues the job
                        raise
            task = asyncio.create_task(handle_one(job, handler, is_stopping), name="recipes-job")
            running[task] = job
            task.add_done_callback(running.pop)
            if alone:
                await asyncio.wait({task}, timeout=alone)
            if len(running) >= concurrency:
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await drain_jobs(running, drain)


async def handle_one(job: J, handler: Callable[[J], Awaitable[None]], is_stopping: Callable[[], bool]) -> None:
    """Run a handler inside its job's context, and log any failure while the attempt's span is still current.

    A cancelled job is released without using an attempt. So if the application cancels the job's task while the loop
    is not stopping, that counts as a failure: the job would otherwise be repeated forever.
    """
    name = ""
    attempt = job._attempt
    with attempt.begin():
        try:
            async with job:
                try:
                    await handler(job)
                except Exception:
                    name = repr(job)  # afterwards it is no longer held
                    raise
                except asyncio.CancelledError as error:
                    if is_stopping() or not _undo_self_cancellation():
                        raise
                    name = repr(job)
                    raise self_cancellation_error() from error
        except SessionLostError as error:
            attempt.failed(error)
            logger.warning("%s", error, extra=attempt.fields)
        except Exception as error:
            attempt.failed(error)
            fields = attempt.fields
            logger.exception("%s failed on attempt %d", name or repr(job), fields["attempt"], extra=fields)


def cancellation_check() -> Callable[[], bool]:
    """Return a function that tells whether the calling task has been cancelled since this call."""
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    before = task.cancelling()
    return lambda: task.cancelling() > before


def _undo_self_cancellation() -> bool:
    """Uncancel the calling task and return True, unless a recipe has cancelled it."""
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    if is_cancelled_by_recipe(task):
        return False
    while task.cancelling():
        task.uncancel()
    return True


async def drain_jobs(running: Mapping[asyncio.Task[None], Handled], seconds: float) -> None:
    """Wait for running jobs, then cancel the remaining ones and wait for them to finish.

    A handler on a thread cannot be cancelled, so its outcome settles the job, however late.
    """
    if not running:
        return
    logger.info("waiting up to %g s for %d running jobs", seconds, len(running))
    try:
        await asyncio.wait(running, timeout=seconds)
    finally:
        late = {task for task in running if not task.done()}
        for task in late:
            logger.warning(
                "cancelling %r: the drain timeout expired", running[task], extra=running[task]._attempt.fields
            )
            cancel_handler(task, DRAINED)
        while left := {task for task in late if not task.done()}:
            await asyncio.wait(left)
