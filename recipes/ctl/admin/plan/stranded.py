"""Finds the work that waits for a task or a group which the service no longer declares.

A task or a group belongs to the service if the deployed release declares it, or if it is named after the service.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from recipes._core.quantities import many
from recipes._runtime.denied_requests import if_permitted
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.ctl.admin.plan.findings import Finding, Plan
from recipes.ctl.admin.plan.groups import waiting_messages
from recipes.ctl.admin.plan.handlers import Deployed, HandlerId
from recipes.ctl.inventory.reading.access import read_permitted, relative
from recipes.ctl.inventory.reading.scanning import KeyRange, KeyScan
from recipes.jobs.schedules.keys import NAMED, schedules_base
from recipes.pubsub.consumer_group.layout import read_created_group
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import BEGIN, CONSUMER_GROUPS, TopicKeys
from recipes.service.runtime import Runtime
from recipes.service.tasks.unserved_tasks import TASK_ROOTS, read_leftovers, task_names
from recipes.service.worker_info import read_workers

SCHEDULES_SHOWN_MAX = 10


async def find_undeclared(runtime: Runtime, deployed: Deployed, names: Collection[str]) -> set[HandlerId]:
    """Return the handlers that belong to any of the service's names, and that it does not declare."""
    owned = set(deployed)
    for name in names:
        owned.update(await _named_after(runtime.client, name))
    return owned - {HandlerId.of(one.describe()) for one in runtime.declarations}


async def check_stranded(
    plan: Plan, client: Client, undeclared: set[HandlerId], deployed: Deployed, names: Collection[str]
) -> None:
    """Add the jobs, stored schedules and messages that nothing would handle."""
    if not undeclared:
        return
    workers = await if_permitted(read_workers(client), None)
    others = [one for one in workers or () if one.service not in names]
    moved = {HandlerId(one.kind, one.name, one.group or "") for worker in others for one in worker.handlers}
    for handler in sorted(undeclared - moved):
        # The argument `is_deployed` says whether the deploy will stop the handler's current consumers. If the handler
        # is not deployed, its consumers belong to another program, and keep running.
        with plan.checking(f"the work that waits for {handler}"):
            if handler.kind == "task":
                await _check_task(
                    plan, client, handler, is_deployed=handler in deployed, sees_others=workers is not None
                )
            elif handler.kind == "subscription":
                await _check_group(plan, client, handler, is_deployed=handler in deployed)


async def _named_after(client: Client, service: str) -> list[HandlerId]:
    """Return the tasks and groups named after the service, among the keys that the user may read, even old ones."""

    async def tasks(root: str, span: KeyRange) -> list[HandlerId]:
        return [HandlerId("task", name) for name in await task_names(client, root, service, *relative(client, span))]

    async def groups(span: KeyRange) -> list[HandlerId]:
        found = []
        async for batch in KeyScan(client, span).batches():
            for item in batch:
                _, topic, *rest = to_text(item.key.removeprefix(client.namespace)).split("/")
                if rest == [service, BEGIN]:
                    found.append(HandlerId("subscription", topic, service))
        return found

    named: list[HandlerId] = await if_permitted(read_permitted(client, CONSUMER_GROUPS, groups), [])
    for root in TASK_ROOTS:
        named += await if_permitted(read_permitted(client, f"{root}{service}.", partial(tasks, root)), [])
    return named


async def _check_task(plan: Plan, client: Client, task: HandlerId, *, is_deployed: bool, sees_others: bool) -> None:
    left = await read_leftovers(client, task.name)
    if not is_deployed and not left.is_stranded:
        return
    # Count the running jobs too, because the deploy may interrupt them.
    jobs = left.jobs + left.running
    if left.has_consumer and not sees_others and (jobs or left.schedules):
        plan.skip(str(task), "it has a consumer, and this user may not read whether another service declares it")
        if not is_deployed:
            return
    command = partial(kvctl_command, namespace=client.namespace)
    keep = (
        f"Keep declaring it; a renamed function needs @svc.task(name={task.name!r}), "
        "and a renamed service needs Service(formerly=)."
    )
    if jobs:
        effect = f"it is no longer declared, and has {many(jobs, 'unfinished job')}"
        remedy = f"{keep} Or delete its jobs, once its workers have stopped:"
        plan.add(Finding("jobs_stranded", str(task), effect, remedy, (command("queue delete", task.name),), jobs))
    if left.schedules:
        prefix = schedules_base(task.name) + NAMED
        first = await client.range(prefix, prefix=True, keys_only=True, limit=SCHEDULES_SHOWN_MAX)
        deletes = tuple(command("cron delete", f"{task.name}/{item.key.removeprefix(prefix)}") for item in first)
        effect = f"it is no longer declared, and has {many(left.schedules, 'stored schedule')}"
        remedy = f"{keep} Or delete its schedules{', starting with these' if first.more else ''}:"
        plan.add(Finding("schedules_stranded", str(task), effect, remedy, deletes, left.schedules))


async def _check_group(plan: Plan, client: Client, group: HandlerId, *, is_deployed: bool) -> None:
    keys = TopicKeys(group.name)
    layout = await read_created_group(client, keys, group.group)
    if layout is None or (layout.is_claimed and not is_deployed):
        return
    count = 0
    async for _ in waiting_messages(client, keys, layout.shards or [ShardProgress(layout.start)]):
        count += 1
    if count:
        effect = f"it is no longer declared, and has {many(count, 'waiting message')}"
        remedy = (
            f"Keep a subscription with group={group.group!r}; a renamed service needs Service(formerly=). "
            "Or delete the group once its members have stopped, before its backlog fills the topic:"
        )
        command = kvctl_command("topics delete", keys.name, flags=["--group", group.group], namespace=client.namespace)
        # A group without shards has never had a member, so this release cannot have removed its handler. A warning is
        # enough in that case.
        report = plan.add if layout.shards else plan.warn
        report(Finding("messages_stranded", str(group), effect, remedy, (command,), count))
