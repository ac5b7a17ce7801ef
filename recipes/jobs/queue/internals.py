"""The internal API of a queue and its jobs: what pools, services and tools need, and applications do not."""

from __future__ import annotations

from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.host import Host
from recipes.jobs.queue.consuming.worker_loop import RunOptions
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.queue import Queue


async def run_on_host(queue: Queue, host: Host, handler: Handler[Job], options: RunOptions) -> None:
    """Like :meth:`Queue.run`, until cancelled, with the session and the slots of ``host``."""
    await queue._run_on(host, handler, options)


async def fail_job(job: Job, error: Exception) -> None:
    """Dead-letter a job whose handler has raised, without further retries."""
    await job._exit(error, is_retried=False)


async def defer_job(job: Job, error: str, delay: float) -> None:
    """Return the job for redelivery after ``delay`` seconds, without counting this attempt."""
    await job._defer(error, delay)
