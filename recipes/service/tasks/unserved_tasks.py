"""Warns about jobs that no worker will run: in a process that keeps enqueueing, and in a release that drops a task.

Both checks are advice, and are skipped if they fail. They read beyond a service's own role, so a client with a password
does not try: its denied requests would look like a misconfiguration. The tools report the same to its operators. A
client with only a certificate does try, because its cluster may use TLS without authentication.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from typing import NamedTuple

from recipes._runtime.kvctl_command import kvctl_command
from recipes._runtime.loggers import for_recipe, get_logger
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.errors import ClientError
from recipes.jobs.queue.keys import QUEUES, segment_end
from recipes.jobs.queue.status import read_counts
from recipes.jobs.queue.store import QueueStore
from recipes.jobs.schedules.keys import NAMED, STORED_SCHEDULES, schedules_base
from recipes.service.worker_info import read_workers

logger = for_recipe(get_logger(__name__), "jobs")

FIRST_CHECK_SECONDS = 10.0
"""How long after a task's first enqueue its workers may still be starting."""

CHECK_INTERVAL_SECONDS = 600.0

CHECK_SECONDS_MAX = 1.0
"""How long a check may delay the enqueue that it precedes."""

TASK_ROOTS = (QUEUES, STORED_SCHEDULES)


class Leftovers(NamedTuple):
    """The numbers of jobs and schedules left for a task.

    ``has_consumer`` is whether the task's queue has a consumer other than the listed workers.
    """

    jobs: int
    running: int
    schedules: int
    has_consumer: bool

    @property
    def is_stranded(self) -> bool:
        """Whether something is left undone if no service declares the task."""
        return bool(self.schedules or (self.jobs and not self.has_consumer))


class WorkerCheck:
    """Checks, before an occasional enqueue of a task, that its earlier jobs have a worker."""

    def __init__(self) -> None:
        self._due_at = math.inf

    def is_due(self) -> bool:
        """Note an enqueue, and return whether a check should precede it."""
        if self._due_at == math.inf:
            self._due_at = now() + FIRST_CHECK_SECONDS
            return False
        if now() < self._due_at:
            return False
        self._due_at = now() + CHECK_INTERVAL_SECONDS
        return True

    async def run(self, store: QueueStore) -> None:
        """Warn if the queue has queued jobs and no worker."""
        if store.client._core.config.user:
            return
        try:
            async with asyncio.timeout(CHECK_SECONDS_MAX):
                counts = await read_counts(store)
                if not counts.queued or counts.running or counts.idle_consumers or counts.pause:
                    return
                # Check the worker records too. A worker whose slots are all taken by other tasks appears in the queue's
                # counts neither as running nor as idle.
                workers = await read_workers(store.client)
        except (ClientError, TimeoutError) as error:
            logger.debug("task %r: could not check for a worker: %r", store.name, error)
            return
        if not any((one.kind, one.name) == ("task", store.name) for worker in workers for one in worker.handlers):
            logger.warning(
                "task %r has no worker, and its jobs are queueing up (%d so far): start the service with serve(), "
                "start() or its lifespan, or run 'kvctl serve MODULE:NAME' (for django.tasks, 'manage.py kvworker')",
                store.name,
                counts.queued,
                extra={"queue": store.name},
            )


async def report_stranded(client: Client, service: str, tasks: Collection[str]) -> None:
    """Warn about the jobs and schedules of tasks that are named after the service, but are not among its ``tasks``."""
    if client._core.config.user:
        return
    try:
        names: set[str] = set()
        for root in TASK_ROOTS:
            names.update(await task_names(client, root, service, f"{root}{service}.", f"{root}{service}/"))
        for name in sorted(names.difference(tasks)):
            await _report(client, service, name)
    except ClientError as error:
        logger.debug("service %s: could not check for renamed tasks: %r", service, error)


async def read_leftovers(client: Client, name: str) -> Leftovers:
    """Count the waiting jobs and the stored schedules of a task."""
    counts = await read_counts(QueueStore(client, name))
    schedules = await client.range(schedules_base(name) + NAMED, prefix=True, count_only=True)
    return Leftovers(counts.unclaimed, counts.running, schedules.count, bool(counts.running or counts.idle_consumers))


async def _report(client: Client, service: str, name: str) -> None:
    left = await read_leftovers(client, name)
    if left.is_stranded:
        logger.warning(
            "service %s does not declare the task %r, which still has waiting jobs (%d) or stored schedules (%d): if "
            "its function was renamed, write @svc.task(name=%r); otherwise delete the jobs with `%s`, and each "
            "schedule with `%s`",
            service,
            name,
            left.jobs,
            left.schedules,
            name,
            kvctl_command("queue delete", name, namespace=client.namespace),
            kvctl_command("cron delete", f"{name}/SCHEDULE", namespace=client.namespace),
            extra={"queue": name},
        )


async def task_names(client: Client, root: str, service: str, start: str | bytes, end: str | bytes) -> list[str]:
    """Return the names in a range below a root that consist of the service's name, a dot and a function's name."""
    names = []
    # Stop before the range becomes empty, because the server denies even an empty read at the very end of a role's
    # permitted range.
    while to_bytes(start) < to_bytes(end):
        first = (await client.range(start, range_end=end, keys_only=True, limit=1)).first
        if first is None:
            break
        name, slash, _ = first.key.removeprefix(root).partition("/")
        start = segment_end(f"{root}{name}/") if slash else first.key + "\0"
        if slash and name.removeprefix(f"{service}.").isidentifier():
            names.append(name)
    return names
