"""The internal API of a queue and its jobs: what pools, services and tools need, and applications do not."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from datetime import timedelta

from recipes._core.host import Host
from recipes.jobs.queue.consumer import Consumer
from recipes.jobs.queue.dead_letter_hook import DeadLetterHook
from recipes.jobs.queue.job import Job, QueueItem
from recipes.jobs.queue.queue import Queue
from recipes.jobs.queue.store import QueueStore


def store_of(queue: Queue | Consumer) -> QueueStore:
    """Return the queue's client, key layout and settings."""
    return queue._store


def hosted_on(queue: Queue, host: Host) -> Queue:
    """Return a copy of the queue whose ``run()`` uses the session and the slots of ``host``."""
    hosted = copy(queue)
    hosted._host = host
    return hosted


def hook_for(
    queue: Queue, function: Callable[[QueueItem], object] | None, timeout: float | timedelta | None
) -> DeadLetterHook[QueueItem] | None:
    """Return what calls an ``on_dead_letter`` function for the queue's dead letters, or None without a function."""
    return queue._hook(function, timeout)


def is_suspect(job: Job) -> bool:
    """Return whether a consumer died during the job's previous attempt."""
    return job._is_suspect


def set_retry_filter(job: Job, is_retryable: Callable[[Exception], bool] | None) -> None:
    """Dead-letter the job immediately if it fails with an error that ``is_retryable`` rejects."""
    job._is_retryable = is_retryable


async def defer_job(job: Job, error: str, delay: float) -> None:
    """Return the job for redelivery after ``delay`` seconds, without counting this attempt."""
    await job._defer(error, delay)
