"""Runs every check for a service."""

from __future__ import annotations

from typing import Any

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.ctl.admin.plan.findings import Advice, Plan
from recipes.ctl.admin.plan.groups import GroupCheck
from recipes.ctl.admin.plan.handlers import Deployed, compare_handlers, read_deployed
from recipes.ctl.admin.plan.locks import check_locks
from recipes.ctl.admin.plan.newest_messages import check_newest
from recipes.ctl.admin.plan.prerequisites import check_config, check_discovered, check_permissions, check_tables
from recipes.ctl.admin.plan.retention import check_retention
from recipes.ctl.admin.plan.settings import SettingsCheck
from recipes.ctl.admin.plan.stranded import check_stranded, find_undeclared
from recipes.ctl.admin.plan.tasks import check_jobs, check_schedules
from recipes.ctl.admin.plan.worker_imports import check_worker_imports
from recipes.ctl.core.exit_codes import bad_args
from recipes.service.base import BaseService
from recipes.service.internals import recipe_uses, topics_of
from recipes.service.omitted_arguments import Argument, OmittedArguments
from recipes.service.topics.subscription_record import BroadcastSubscription, Subscription

_RISKS_AND_REMEDIES: dict[Argument, tuple[str, str]] = {
    "handler_timeout": ("a call that hangs is never stopped", "Pass timeout=, or timeout=None to accept that."),
    "lock_timeout": ("a call may wait for the lock forever", "Pass timeout=, or timeout=None to accept that."),
}


async def make_plan(service: BaseService[Any], target: str, old_name: str) -> Plan:
    """Return the plan of a service that is not running. ``target`` is how commands name it.

    ``old_name`` is empty unless the service was renamed.

    The checks run one after another, which bounds the memory here and the load on the cluster.
    """
    runtime = service._runtime
    client = runtime.client
    topics = topics_of(service)
    uses = recipe_uses(service)
    names = {service.name, runtime.first_name, old_name or service.name}
    plan = Plan(advice=_advice_on(runtime.omitted))

    deployed = await _read_renamed(plan, client, old_name) if old_name else {}
    with plan.checking("the deployed handlers"):
        deployed = {**deployed, **await read_deployed(plan, client, service.name)}
        # If nothing is deployed under the new name, this deploy renames the service, so compare with the old name.
        if not deployed and runtime.first_name != service.name:
            deployed = await if_permitted(read_deployed(plan, client, runtime.first_name), {})
        compare_handlers(plan, runtime.declarations, deployed)
    with plan.checking("the service's permissions"):
        await check_permissions(plan, client, names, uses, target)
    versions = {}
    for config in runtime.configs:
        with plan.checking(f"configuration {config.store.key}"):
            if (raws := await check_config(plan, client, config)) is not None:
                versions[config] = raws
    undeclared = await find_undeclared(runtime, deployed, names)
    for one in runtime.declarations:
        with plan.checking(one.description):
            if isinstance(one, Subscription):
                await GroupCheck(plan, client, one).run(deployed, topics.shards_of(one.name), undeclared)
            elif one.decode is not None:
                await check_jobs(plan, client, one.name, one.decode)
                await check_schedules(plan, client, one.name, one.decode)
            elif one.check_tables is not None:
                await check_tables(plan, f"the outbox in {one.group}", one.check_tables, plan.add)
    await check_stranded(plan, client, undeclared, deployed, names)
    await check_retention(plan, client, topics)
    await check_locks(plan, client, uses)

    # The remaining checks only warn.
    await SettingsCheck(plan, client, runtime.configs, names).run(versions)
    for one in runtime.declarations:
        if isinstance(one, Subscription | BroadcastSubscription):
            with plan.looking_for_warnings(f"the newest messages of topic {one.name!r}"):
                await check_newest(plan, client, one, deployed)
    for inbox, read_table in runtime.inbox_checks.items():
        await check_tables(plan, inbox, read_table, plan.warn)
    for name in sorted({use.name for use in uses if use.kind == "discovery"} - {service.name}):
        with plan.looking_for_warnings(f"service {name!r}"):
            await check_discovered(plan, client, name, service._views.all())
    await check_worker_imports(plan, service, target.partition(":")[0], deployed)
    return plan


async def _read_renamed(plan: Plan, client: Client, old_name: str) -> Deployed:
    """Return the handlers deployed under the old name. Raise if there are none, which suggests a mistyped name."""
    deployed = await if_permitted(read_deployed(plan, client, old_name), None)
    if deployed is None:
        raise bad_args(f"this user may not read service {old_name!r}: use --renamed-from as root")
    if not deployed:
        raise bad_args(f"no worker of a service {old_name!r} has run in this namespace: correct --renamed-from")
    return deployed


def _advice_on(omitted: OmittedArguments) -> list[Advice]:
    """Return one item for each argument that some declaration omits."""
    return [
        Advice(argument, sorted(omitted.subjects[argument]), risk, remedy)
        for argument, (risk, remedy) in _RISKS_AND_REMEDIES.items()
        if argument in omitted.subjects
    ]
