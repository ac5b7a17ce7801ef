"""Handling jobs as they come, several at a time: what the ``run`` methods of queues, work and groups share.

One loop takes jobs and gives each to a task of its own. A job that fails ends its task only. When the loop is cancelled
it takes no more jobs, and waits for those under way.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from typing import Any, TypeVar

from recipes._base.arguments import duration, whole_number
from recipes._base.callables import DRAINED
from recipes.errors import SessionLostError

logger = logging.getLogger("recipes._parts.handling")

J = TypeVar("J", bound=AbstractAsyncContextManager[Any])


class Stoppable:
    """Loops that end by themselves when they are told to stop, as if nothing had cancelled them."""

    def __init__(self) -> None:
        self._stopped: dict[asyncio.Task[Any], bool] = {}
        self._stop_next = False

    async def run(self, loop: Coroutine[Any, Any, None]) -> None:
        """Run a loop until it ends, or until :meth:`stop`, which cancels it."""
        if self._stop_next:
            loop.close()
            try:
                await asyncio.sleep(0)  # the stop is also for loops that were started together with this one
            finally:
                self._stop_next = False
            logger.info("run() returns at once: stop() was called before it")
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
        """End the loops that run now; if none does, the next one, since a signal may come just before it begins."""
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
    """Run ``handler(job)`` for each job until cancelled, or until there are no more.

    Args:
        jobs: Where jobs come from. Each is entered before its handler runs, and left after it.
        handler: Handles one job; the application's function is wrapped in a :class:`~recipes._base.callables.Handler`.
        concurrency: How many jobs are handled at a time.
        drain: Seconds that handlers under way are given at the end before they are cancelled; a second cancellation
            cancels them at once.
        isolation: For a job that has to run alone, returns how many seconds it waits for the others, and they for it.

    Raises:
        Exception: what taking the next job raised.
    """
    whole_number("concurrency", concurrency)
    drain = duration("drain", drain, zero=True)
    running: dict[asyncio.Task[None], J] = {}
    try:
        async for job in jobs:
            if (alone := isolation(job)) and running:
                try:
                    await asyncio.wait(running, timeout=alone)
                except asyncio.CancelledError:
                    async with job:  # gives it back
                        raise
            task = asyncio.create_task(handle_one(job, handler), name="recipes-job")
            running[task] = job
            task.add_done_callback(running.pop)
            if alone:
                await asyncio.wait({task}, timeout=alone)
            if len(running) >= concurrency:
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await drain_jobs(running, drain)


async def handle_one(job: J, handler: Callable[[J], Awaitable[None]]) -> None:
    """Enter a job, run its handler and leave it; a failure is logged."""
    name = ""
    try:
        async with job:
            try:
                await handler(job)
            except Exception:
                name = repr(job)  # afterwards it is no longer held
                raise
    except SessionLostError as error:
        logger.warning("%s", error)
    except Exception:
        logger.exception("%s failed", name or repr(job))


async def drain_jobs(running: Mapping[asyncio.Task[None], object], seconds: float) -> None:
    """Wait for the tasks of jobs, then cancel those that are left, and wait for their end.

    A handler on a thread cannot be cancelled: its job is settled by its outcome, however late.
    """
    if not running:
        return
    logger.info("waiting up to %g s for %d jobs under way", seconds, len(running))
    try:
        await asyncio.wait(running, timeout=seconds)
    finally:
        late = {task for task in running if not task.done()}
        for task in late:
            logger.warning("%r is cancelled: not finished in time", running[task])
            task.cancel(DRAINED)
        while left := {task for task in late if not task.done()}:
            await asyncio.wait(left)
