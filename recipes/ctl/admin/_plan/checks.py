"""Runs every check for a service."""

from __future__ import annotations

from typing import Any

from recipes.client.client import Client
from recipes.ctl.admin._plan.findings import Plan
from recipes.ctl.admin._plan.groups import GroupCheck
from recipes.ctl.admin._plan.handlers import Deployed, compare_handlers, read_deployed
from recipes.ctl.admin._plan.locks import check_locks
from recipes.ctl.admin._plan.prerequisites import check_config, check_outbox, check_permissions
from recipes.ctl.admin._plan.retention import check_retention
from recipes.ctl.admin._plan.stranded import check_stranded
from recipes.ctl.admin._plan.tasks import check_jobs, check_schedules
from recipes.ctl.core.exit_codes import bad_args
from recipes.inventory.access import if_permitted
from recipes.service.base import BaseService
from recipes.service.internals import recipe_uses, topics_of
from recipes.service.topics._subscription_record import Subscription


async def make_plan(service: BaseService[Any], target: str, old_name: str) -> Plan:
    """Return the plan of a service that is not running. ``target`` is how commands name it.

    ``old_name`` is empty unless the service was renamed.

    The checks run one after another, which bounds the memory here and the load on the cluster.
    """
    runtime = service._runtime
    client = runtime.client
    topics = topics_of(service)
    uses = recipe_uses(service)
    plan = Plan()

    deployed = await _read_renamed(plan, client, old_name) if old_name else {}
    with plan.checking("the deployed handlers"):
        deployed = {**deployed, **await read_deployed(plan, client, service.name)}
        compare_handlers(plan, runtime.declarations, deployed)
    with plan.checking("the service's permissions"):
        await check_permissions(plan, client, uses, target)
    for config in runtime.configs:
        with plan.checking(f"configuration {config.store.key}"):
            await check_config(plan, client, config)
    for one in runtime.declarations:
        with plan.checking(one.description):
            if isinstance(one, Subscription):
                await GroupCheck(plan, client, one).run(deployed, topics.shards_of(one.name))
            elif one.decode is not None:
                await check_jobs(plan, client, one.name, one.decode)
                await check_schedules(plan, client, one.name, one.decode)
            elif one.check_tables is not None:
                await check_outbox(plan, one.group, one.check_tables)
    await check_stranded(plan, runtime, deployed, {service.name, old_name or service.name})
    await check_retention(plan, client, topics)
    await check_locks(plan, client, uses)
    return plan


async def _read_renamed(plan: Plan, client: Client, old_name: str) -> Deployed:
    """Return the handlers of the old name. A mistake in it must not pass for a rename that leaves nothing behind."""
    deployed = await if_permitted(read_deployed(plan, client, old_name), None)
    if deployed is None:
        raise bad_args(f"this user may not read service {old_name!r}: use --renamed-from as root")
    if not deployed:
        raise bad_args(f"no worker of a service {old_name!r} has run in this namespace: correct --renamed-from")
    return deployed
