"""Checks a task's waiting jobs and stored schedules against its signature."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

from recipes._core.live_scan import live_scan
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.client.types import KeyValue
from recipes.ctl.admin.plan.findings import Finding, Plan
from recipes.ctl.admin.plan.sample import check_sample
from recipes.jobs.queue.keys import DELAYED, READY, queue_base
from recipes.jobs.schedules.keys import NAMED, schedules_base
from recipes.jobs.schedules.record import ScheduleRecord

_ACCEPT = "Keep accepting the old calls, for example with a default for each new parameter"


async def check_jobs(plan: Plan, client: Client, task: str, decode: Callable[[bytes], object]) -> None:
    """Add the jobs that a worker could not pass to the task. A running one counts: the deploy may interrupt it."""
    jobs = _unfinished_jobs(client, task)
    sample = await check_sample(plan, client, f"the jobs of task {task!r}", jobs, lambda item: decode(item.value))
    if sample.invalid:
        share = f"{sample.invalid:,} of {sample.counted('unfinished job')}"
        effect = f"it cannot run {share} ({sample.error}), and would eventually dead-letter them"
        remedy = f"{_ACCEPT}, or let the old release finish them. To list the jobs:"
        command = kvctl_command("queue jobs", task, namespace=client.namespace)
        plan.add(Finding("jobs_invalid", f"task {task!r}", effect, remedy, (command,), sample.invalid))


async def check_schedules(plan: Plan, client: Client, task: str, decode: Callable[[bytes], object]) -> None:
    """Add the stored schedules whose calls a worker could not pass to the task."""

    def validate(item: KeyValue) -> None:
        decode(ScheduleRecord.decode(item.value).definition.item.encode())

    schedules = live_scan(client, schedules_base(task) + NAMED, None, keys_only=True)
    sample = await check_sample(plan, client, f"the schedules of task {task!r}", schedules, validate)
    if sample.invalid:
        share = f"{sample.invalid:,} of {sample.counted('stored schedule')}"
        effect = f"it would dead-letter every job of {share} ({sample.error})"
        remedy = f"{_ACCEPT}, or store the schedules again with new arguments. To list them:"
        command = kvctl_command("cron", namespace=client.namespace)
        plan.add(Finding("schedules_invalid", f"task {task!r}", effect, remedy, (command,), sample.invalid))


async def _unfinished_jobs(client: Client, task: str) -> AsyncIterator[KeyValue]:
    base = queue_base(task)
    for segment in (READY, DELAYED):
        async for item in live_scan(client, base + segment, None, keys_only=True):
            yield item
